"""Bugs that show only on links and disks that half work."""

from __future__ import annotations

from tests.mutants.planting import Edit, Mutant

LINKS = (
    Mutant(
        "slow-counts-as-dead",
        "peers do not notice the bytes of a long message, so it costs the leader its place",
        (Edit("shardkv.raftlog.node", "        self.core.on_partial_message(peer, self.clock())", "        pass"),),
    ),
    Mutant(
        "slow-counts-as-lost",
        "a chunk of a snapshot is sent again while its bytes still arrive",
        (Edit("shardkv.raftlog.snapshot", "node.clock() - progress.moved > node.limits.snapshot_retry_s", "True"),),
    ),
    Mutant(
        "silent-counts-as-alive",
        "a peer keeps a connection that gives no sign of life",
        (
            Edit(
                "shardkv.raftlog.net.tcp_transport",
                "await silence.wait()",
                "await trio.sleep_forever()",
            ),
        ),
    ),
    Mutant(
        "client-keeps-a-silent-connection",
        "a client waits for ever on a connection that gives no sign of life",
        (
            Edit(
                "shardkv.raftlog.net.tcp_client",
                "await self.silence.wait(lambda: self.calls)",
                "await trio.sleep_forever()",
            ),
        ),
    ),
    Mutant(
        "voter-waits-for-a-learner",
        "a leader sends one snapshot at a time, so a voter that the majority needs waits for a slow learner",
        (
            Edit(
                "shardkv.raftlog.node_snapshots",
                "if state.membership.is_voter(peer) else self._to_learner",
                "if True else None",
            ),
        ),
    ),
    Mutant(
        "dead-peer-has-room",
        "a leader counts a dead peer as one with room, and fills the disk of a peer that the majority needs",
        (
            Edit(
                "shardkv.raftlog.leadership",
                "not p.no_space and p.may_lead(since) and p.send_mode",
                "not p.no_space and p.send_mode",
            ),
        ),
    ),
    Mutant(
        "slow-state-leads-on",
        "a leader whose state/ is too slow for any write does not hand over",
        (
            Edit(
                "shardkv.raftlog.node",
                "                    self._hand_over_to_next_voter(now)",
                "                    pass",
            ),
        ),
    ),
)
