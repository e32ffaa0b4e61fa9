"""The last phases of a seed: scripted situations that random faults hardly ever bring about.

order          the order of the phases, and which worlds have them
drills         rare events in a change of the configuration
members        an operator adds and removes peers, while clients work
returning      a last phase of some worlds: a peer comes back while clients write
downtime       another one: clocks are corrected, and a group is down or suspended
outage         three more: controllers are gone, or a shard has forgotten sessions
rebuilding     a late one: the controllers are lost and rebuilt, and the old ones come back
lost_leader    a group of its own, at the end: connections to its leader break, and then the leader is lost
operations     the very last one, on a `site` of real peers: procedures meet each other, beside `programs`
half_working   more such groups: links are narrow or silent, a state/ is slow, or a peer is short of space
everyday       a small cluster of its own: many keys expire, or many clients wait for a lock
bad_moments    a small cluster of its own: a cancel, a late controller or a snapshot comes at the worst moment
comebacks      a group of its own: an old disk returns, voters crash while a peer heals, or files are deleted
member_race    a group of its own: two operators overlap, interrupt and repeat `peer add` and `peer remove`
live_move      two groups of its own: a shard of many pages moves under writes, while leaders and controllers crash
two_operators  a small cluster of its own: two operators recover, add and remove a group at once
"""
