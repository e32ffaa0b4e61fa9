"""The controllers' service on the fakes: a test sends it requests without Raft or a network."""

import trio

from shardkv.ctrler.methods import METHODS, ControllerMethod
from shardkv.ctrler.service import ControllerService
from shardkv.peer.calls import ArgumentChecker
from shardkv.raftlog.net.access import Role
from shardkv.wire.codes import Code, error


class Request:
    """`body` is None until it has its reply."""

    def __init__(self, method, args, role):
        self.method, self.args, self.role, self.token = method, list(args), role, role.name.encode()
        self.body, self.gone, self.resting = None, False, False

    def rest(self, *, resting):
        self.resting = resting

    def reply(self, body):
        assert self.body is None
        self.body = body


class Peer:
    """A controller that runs."""

    def __init__(self, rig, **options):
        self.events = []
        self.service = ControllerService(
            rig.solo,
            rig.solo.box.machine,
            rig.group_of,
            lambda leader: error(Code.NOT_LEADER, leader, None),
            author_of=lambda request: request.token,
            nonce=b"peer",
            shards=rig.shards,
            wall_ms=lambda: 7,
            level=rig.solo,
            on_event=self.events.append,
            **options,
        )
        rig.nursery.start_soon(self.service.run)

    def send(self, method, *args, role=Role.ADMIN, token=None):
        request = Request(method, args, role)
        request.token = token or request.token
        ArgumentChecker(self.service.on_request, METHODS).on_requests([request])
        return request

    async def ask(self, method, *args):
        """The reply, if it comes at once."""
        request = self.send(method, *args)
        await trio.sleep(0.1)
        return request.body

    async def status(self):
        return (await self.ask(ControllerMethod.STATUS))[1]


async def started(rig, *gids, **options):
    if gids:
        await rig.cluster(*gids)
    peer = Peer(rig, **options)
    await trio.sleep(0.1)
    return peer


async def blocked(rig):
    """Change 2 waits for group 3. Returns the controller and that request."""
    peer = await started(rig, 1, 2)
    rig[3].down = True
    join = peer.send(ControllerMethod.JOIN, b"join", [[3, ["at-3"]]])
    await trio.sleep(1)
    return peer, join
