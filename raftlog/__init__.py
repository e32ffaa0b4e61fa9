"""Raft: a core without I/O, its log on disk, its network, and the replicated state machine.

Begin with `core`, which has the rules. `node` connects it to clock, disk and network. `rsm` applies committed
entries.

**The rule of this package**: the core and its parts (`types`, `messages`, `config`, `log`, `state`, `election`,
`follower`, `leadership`, `codec`, `invariants`) have no clock and do no I/O. This package imports only `store` from
the rest of shardkv.
"""
