"""The last phases of a seed: scripted scenarios, or *drills*, that random faults hardly ever produce.

`order` says in which order the phases come, and which worlds have them. Some use the seed's cluster:

    drills                rare events happen in a change of the configuration
    catch_up              a peer comes back while clients write
    downtime              clocks are corrected, and a group is down or suspended
    outage                controllers are gone, or a shard has forgotten sessions
    controller_rebuild    the controllers are lost and rebuilt, and the old ones come back
    members               an operator adds and removes peers, while clients work

Others start groups or a small cluster of their own:

    lost_leader           connections to a leader break, and then the leader is lost
    gray_failures         links are narrow or silent, a state/ is slow, or a peer is short of space
    races                 a cancel, a late controller or a snapshot comes at the worst moment
    expiry_and_lock_load  many keys expire, or many clients wait for a lock
    live_move             a shard of many pages moves under writes, while leaders and controllers crash
    two_operators         two operators recover, add and remove a group at once
    member_race           two operators overlap, interrupt and repeat `peer add` and `peer remove`
    peer_recovery         an old disk returns, peers crash during a repair or a snapshot, or files are deleted
    operator_procedures   an operator's procedures meet each other
    long_absence          peers are paused or cut off for minutes, and the group's time must stay right

Phases with real peers build on two modules:

    deployment            has a cluster's machines: those in use, and old ones that may boot again
    counter_clients       has long-running clients that know what their keys must hold
"""
