"""How a leader names the caller that asks for a change. tests/tools/inspect/test_reasons.py has real callers."""

from types import SimpleNamespace

import pytest

from shardkv.peer.askers import Askers
from shardkv.peer.tokens import Grant
from shardkv.protocol import Method
from shardkv.raftlog.authors import OPERATOR, PEER
from shardkv.raftlog.net.access import Role, token_id
from tests.raftlog.lone_node import LoneNode

GRANT = Grant("ops", bytes(32), Role.ADMIN, 0)
AUTHORS = {b"a": OPERATOR, b"p": PEER}


def call(method, token, *args):
    return SimpleNamespace(method=method, args=list(args), request=SimpleNamespace(token=token, args=list(args)))


@pytest.mark.parametrize(
    ("authors", "token", "name"),
    [
        (None, b"", "a caller without a token"),
        (AUTHORS, b"a", "the operator"),
        (AUTHORS, b"p", "a peer"),
        (AUTHORS, token_id(GRANT.verifier), "token ops"),
        (AUTHORS, b"\x12", "a token with the id 12"),
    ],
)
async def test_only_a_leader_records_a_request_and_only_once_and_without_a_commit(autojump_clock, authors, token, name):
    peer = LoneNode()
    askers = Askers(peer.node, authors, lambda: [GRANT])
    askers.record(call(Method.PEER_REMOVE, token, 1))
    await peer.leading()
    commits = len(peer.log.steps)
    for asked in [call(Method.PEER_REMOVE, token, 2)] * 2 + [
        call(Method.PEER_INFO, token),
        call(Method.PEER_TRANSFER, token, None),
    ]:
        askers.record(asked)
    await peer.wait()
    assert len(peer.log.steps) == commits
    await peer.write(b"next")
    assert [line for line in peer.journal if line.startswith("asked")] == [f"asked by {name} to remove peer 2"]
