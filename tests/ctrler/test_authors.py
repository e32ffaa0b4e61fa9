"""The log names a request's caller for the records that the request writes, and the leader for its own steps."""

import pytest
import trio

from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.move_calls import SILENT_TARGET_TIMEOUT_S
from shardkv.ctrler.record_table import decode_record
from shardkv.raftlog.authors import LEADER_AUTHOR
from shardkv.raftlog.net.access import Role
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Freeze, decode_command
from tests.ctrler.fakes import on_fakes, peers
from tests.ctrler.served import blocked, started

pytestmark = pytest.mark.virtual


class Writes:
    """The records that are written from now on, as (kind, number of the change, author)."""

    def __init__(self, rig):
        self.all = []
        submit = rig.solo.submit

        def note_and_submit(operation, done):
            put = decode_command(operation.command)
            record = decode_record(put.key, put.value)
            self.all.append((record.kind, record.num, operation.token))
            submit(operation, done)

        rig.solo.submit = note_and_submit

    def of_callers(self):
        return [write for write in self.all if write[2] != LEADER_AUTHOR]


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ([ControllerMethod.JOIN, b"r", [[3, ["at-3"]]]], [("addresses", None), ("next", 2)]),
        ([ControllerMethod.LEAVE, b"r", [2]], [("next", 2)]),
        ([ControllerMethod.MOVE, b"r", 0, 2], [("next", 2)]),
        ([ControllerMethod.MOVE, b"refused", 0, 9], [("request", None)]),
        ([ControllerMethod.GRANT, "bob", bytes(32), int(Role.READ)], [("tokens", None)]),
        ([ControllerMethod.RETIRE, [2], []], [("repairs", None)]),
        ([ControllerMethod.REPORT, 3, {"server-3-0": "at-3"}], [("addresses", None)]),
    ],
)
@on_fakes
async def test_a_caller_is_the_author_of_what_its_request_writes_and_of_no_later_step(rig, call, expected):
    peer = await started(rig, 1, 2)
    writes = Writes(rig)
    request = peer.send(*call, token=b"ann")
    await trio.sleep(5)
    assert request.body is not None
    assert writes.of_callers() == [(*write, b"ann") for write in expected]
    if ("next", 2) in expected:
        later = {kind for kind, num, author in writes.all if (num, author) == (2, LEADER_AUTHOR)}
        assert later == {"next", "config", "request", "current", "cleaned"}


@on_fakes
async def test_each_waiting_change_has_its_first_caller_and_a_cancel_has_its_own(rig):
    peer, _ = await blocked(rig)
    writes = Writes(rig)
    for token in (b"ann", b"bob"):
        peer.send(ControllerMethod.MOVE, b"twice", 0, 2, token=token)
    peer.send(ControllerMethod.MOVE, b"dropped", 1, 1, token=b"ann")
    peer.send(ControllerMethod.MOVE, b"last", 0, 1, token=b"cy")
    peer.send(ControllerMethod.CANCEL, b"dropped", False, token=b"di")
    await trio.sleep(0.1)
    peer.send(ControllerMethod.CANCEL, b"join", False, token=b"ed")
    await trio.sleep(20)
    repeat = peer.send(ControllerMethod.MOVE, b"twice", 0, 2, token=b"bob")
    await trio.sleep(1)
    assert repeat.body == [Code.OK, 3]
    assert writes.of_callers() == [
        ("request", None, b"di"),
        ("next", 2, b"ed"),
        ("next", 3, b"ann"),
        ("next", 4, b"cy"),
    ]


@on_fakes
async def test_a_request_is_not_the_author_of_an_earlier_change_that_it_finishes(rig):
    peer = await started(rig, 1, 2)
    await rig.post((await rig.config()).move(0, 2))
    writes = Writes(rig)
    peer.send(ControllerMethod.MOVE, b"r", 0, 1, token=b"ann")
    await trio.sleep(5)
    assert ("current", 2, LEADER_AUTHOR) in writes.all
    assert writes.of_callers() == [("next", 3, b"ann")]


@on_fakes
async def test_a_cancel_that_the_controller_decides_is_its_own(rig):
    peer = await started(rig, 1, 2)
    rig[1].after(Freeze, trio.sleep_forever)
    await (await rig.begin(rig.controller().move, 0, 2)).kill()
    rig[2].down = True
    writes = Writes(rig)
    peer.send(ControllerMethod.MOVE, b"r", 2, 1, token=b"ann")  # it finds change 2 unfinished
    await trio.sleep(2 * SILENT_TARGET_TIMEOUT_S)
    assert (await rig.config()).shards[0] == 1 and writes.all[0] == ("next", 2, LEADER_AUTHOR)


@on_fakes
async def test_a_recovery_is_posted_by_its_caller(rig):
    peer = await started(rig, 1, 2)
    assert await peer.ask(ControllerMethod.RETIRE, [2], []) == [Code.OK]
    writes = Writes(rig)
    peer.send(ControllerMethod.RECOVER, b"r", [2], [], 0, [], "", token=b"ann")
    await trio.sleep(1)
    assert writes.of_callers() == [("repairs", None, b"ann"), ("next", 2, b"ann")]


@on_fakes
async def test_a_rebuild_is_posted_by_its_caller_and_put_in_force_by_the_leader(rig):
    await rig.cluster(1)
    rig.lose_controllers()
    peer = await started(rig)
    writes = Writes(rig)
    request = peer.send(ControllerMethod.REBUILD, b"r", [[1, peers(1)[1]]], [], token=b"ann")
    await trio.sleep(5)
    _, num = request.body
    assert writes.of_callers()[-1] == ("next", num, b"ann")
    assert ("current", num, LEADER_AUTHOR) in writes.all
