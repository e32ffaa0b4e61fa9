"""Calls to one group: find its leader, and try again until the deadline.

`GroupCaller.attempt` sends a request to the peer that probably leads. If that peer names another leader, the next
attempt goes there. If it does not answer, the next attempt goes to the next peer. `GroupCaller.call` makes attempts
until the deadline.

**Lost frames.** On a bad network a lost request or reply looks like silence. So a small request that may be repeated is
sent again when its reply is late, while the first one is still waiting. The first reply counts. Earlier replies tell
when a reply is late (`RttEstimator`). Nothing is sent again while bytes move on a connection that has the request,
unless the caller has set `late_s`. A page is asked for only once on each connection: it may wait behind others on a
slow link.

**The rule**: a group that is slow must not get more work because it is slow. That limits all repeated requests
(`MAX_RESEND_BUDGET`), and makes the client more patient after each timeout (`MAX_ATTEMPT_TIMEOUT_S`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from random import Random
from typing import Any, NamedTuple

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.base import CallFailed, Denied, ReplyPending, RpcClient, TooLong, TurnedAway, WrongServer
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import code_in, decode_reply_array, leader_in, reason_in

ATTEMPT_TIMEOUT_S = 1.0
"""How long the first attempt may take."""
MAX_ATTEMPT_TIMEOUT_S = 8.0
"""After a timeout the next attempt may take twice as long, up to this. If a client repeats requests faster than a
slow group can commit them, the group stays slow."""
BACKOFF_RANGE_S = (0.01, 0.2)
"""The first and the longest pause after all peers were asked and none of them leads. The actual pause is random, at
least half as long."""
BACKOFF_FACTOR = 1.2
"""How much longer each pause is than the last. So a new leader is found at most a fifth of the election's time
later."""
BUSY_LEADER_PAUSE_S = 0.1
"""The longest pause before a busy leader is asked again."""
INITIAL_RESEND_DELAY_S = 0.1
"""The time after which a reply counts as late, until the first round trip has been measured."""
MIN_RESEND_DELAY_S = 0.05
"""No reply is late before this time. A healthy peer may be busy, or wait for its disk, for some tens of
milliseconds."""
MAX_RESENT_REQUEST_BYTES = 64 << 10
"""A request with a larger command is not repeated during an attempt: it may take long only because it is large."""
MAX_RESEND_BUDGET = 64.0
"""The retry budget: how many late requests may be resent without any reply. Calls that are made together are lost
together, because they are in one frame. This is enough to repeat the steps of 16 shards four times."""
RESENDS_EARNED_PER_REPLY = 0.5
"""How much each reply adds to the retry budget. A network that loses one frame in ten needs 0.3. A busy group gets at
most 50% more requests. Each full attempt without a reply also adds one. Otherwise a client that has used up its budget
could only wait, longer and longer, if it lost more frames."""
MAX_CONCURRENT_ATTEMPTS = 1024
"""The number of attempts in progress at which a group counts as crowded. A server reads no more requests than this from
one client, so further ones would only time out and be sent again."""
_PAGE_READ_METHODS = (Method.SCAN, Method.GET_MANY, Method.READ_SHARD, Method.READ_LIVE, Method.BACKUP_PAGE)
_SHARD_MOVE_METHODS = (Method.MOVE, Method.READ_SHARD, Method.READ_LIVE)


@dataclass(frozen=True, slots=True)
class AttemptOutcome:
    """The outcome of one attempt.

    * `reply`: None if there was no usable reply, or if the peer does not lead, is busy, or cannot tell the outcome.
    * `uncertain`: the request may have taken effect, or may still do so.
    * `timed_out`: the time was used up.
    * `unreachable`: the call failed before its time was used up, for example because the connection was refused or
      lost.
    * `denied`: the peer did not accept the token.
    """

    reply: list[Any] | None
    uncertain: bool
    why: str
    timed_out: bool = False
    unreachable: bool = False
    denied: bool = False


def next_attempt_timeout_s(attempt_s: float, attempt: AttemptOutcome) -> float:
    """Return how long the attempt after this one may take."""
    return min(2 * attempt_s, MAX_ATTEMPT_TIMEOUT_S) if attempt.timed_out else attempt_s


def error_after_lost_reply(refused: Refused) -> Maybe:
    """Return the `Maybe` for a write whose retry was refused (say, for a revoked token) after an attempt with an
    unknown outcome."""
    return Maybe(f"an earlier attempt may have taken effect; this one was refused: {refused}")


def undecodable_reply_error(error: CodecError) -> Refused:
    """Make the error of a read whose reply cannot be decoded."""
    return Refused(f"the server replied in another format: {error}")


class RttEstimator:
    """How long replies take, estimated as in TCP (RFC 6298): a smoothed time, and the mean deviation from it."""

    __slots__ = ("deviation_s", "smoothed_s")

    def __init__(self) -> None:
        self.smoothed_s = 0.0
        self.deviation_s = 0.0

    def add(self, seconds: float) -> None:
        """Update the estimate with the time that a reply took."""
        if self.smoothed_s:
            self.deviation_s += (abs(seconds - self.smoothed_s) - self.deviation_s) / 4
            self.smoothed_s += (seconds - self.smoothed_s) / 8
        else:
            self.smoothed_s, self.deviation_s = seconds, seconds / 2

    @property
    def late_s(self) -> float:
        """The time after which a reply is late: four deviations above the smoothed time, but at least 1.5 times the
        smoothed time, and at least `MIN_RESEND_DELAY_S`."""
        if not self.smoothed_s:
            return INITIAL_RESEND_DELAY_S
        return max(self.smoothed_s + max(4 * self.deviation_s, self.smoothed_s / 2), MIN_RESEND_DELAY_S)


@dataclass(slots=True)
class _AttemptRequest:
    """The request of one attempt, which ends at the time `until`. A reply counts as late after `late_s`. If `free` is
    set, resending it does not use the retry budget."""

    method: int
    args: list[Any]
    late_s: float
    free: bool
    until: float


class StartedAttempt(NamedTuple):
    """An attempt that `shardkv.client.first_attempt` has started: the request was sent to `server` at the time `began`.

    `reply(timeout_s, keep)` continues to wait for the reply, as `RpcClient.call` would.
    """

    group: GroupCaller
    server: str
    began: float
    reply: Callable[[float, bool], Awaitable[Any]]


WARN_AFTER_WAIT_S = 5.0
"""How long a wait without a deadline must last before it is logged. A shorter one may be just an election."""
MIN_WARNING_INTERVAL_S = 60.0
"""The least time between two warnings of a client."""

task_retries_forever = ContextVar("task_retries_forever", default=False)
"""True in a task that retries its calls forever, even though each call has a deadline."""
initial_backoff_s = ContextVar("initial_backoff_s", default=BACKOFF_RANGE_S[0])
"""The first backoff pause of a task's calls. A task that is in no hurry sets a longer one, to spare a group during its
election."""


def has_no_deadline() -> bool:
    """Return whether this task waits without a deadline."""
    return task_retries_forever.get() or trio.current_effective_deadline() == inf


class LongWaitWarnings:
    """A rate-limited logger for waits without a deadline, which never raise an error that would reveal the cause.

    Callers warn at the points where they retry anyway, because a timer or a task would change the course of a
    simulation.
    """

    def __init__(self) -> None:
        self._warned_at = -inf

    def warn(self, why: str, refusal: str, since: float = -inf) -> None:
        """Log a warning, if one is due, for a task that has been failing since the time `since` and is about to retry.

        The message gives `refusal` as the reason, or `why` if that is empty.
        """
        now = trio.current_time()
        if now >= since + WARN_AFTER_WAIT_S and now >= self._warned_at + MIN_WARNING_INTERVAL_S and has_no_deadline():
            import logging  # slow to load, and hardly ever needed

            self._warned_at, logger = now, logging.getLogger("shardkv")
            # Outages are the usual case in a simulation, so it does not fall back on standard error.
            if logger.hasHandlers() or not getattr(trio.lowlevel.current_clock(), "is_virtual", False):
                logger.warning("shardkv: %s, and trying again: %s", "refused" if refusal else "waiting", refusal or why)


class GroupCaller:
    """A client of one group, which finds its leader and retries. Any number of tasks may share it, and cancelling a
    task ends only that task's call."""

    def __init__(self, rpc: RpcClient, gid: int, addresses: Sequence[str], *, rng: Random) -> None:
        if not addresses:
            raise ValueError(f"group {gid} has no addresses")
        self.rpc = rpc
        self.is_moving: Callable[[str, int], bool] | None = getattr(rpc, "is_moving", None)
        """See `RpcClient`. None on a simulated network of messages."""
        self.gid = gid
        self.addresses = tuple(addresses)
        self._rng = rng
        self.likely_leader = addresses[0]
        """The peer that probably leads."""
        self._trips: defaultdict[int, RttEstimator] = defaultdict(RttEstimator)
        """The round trips by method: a page of a shard takes longer than a get."""
        self._repeats = MAX_RESEND_BUDGET
        """The remaining retry budget: how many late requests may be resent."""
        self.why = "no reply yet"
        """Why the last attempt got no reply."""
        self.wrong_servers: dict[str, str] = {}
        """Addresses where a peer of another group or cluster replied last, and what it said."""
        self.denied: dict[str, str] = {}
        """Peers that did not accept this client's token since the group's last reply, and what they said. If all refuse
        it, calls raise `Refused`. A single peer may not know a new token yet."""
        self._forget_at = float("inf")
        """When to clear `denied`, after all peers have refused the token. They may have been restarted with other
        settings."""
        self._turned_away: dict[str, TurnedAway] = {}
        """Peers whose last handshake was refused by either side, since the group's last reply."""
        self.given_up = 0
        """How many attempts were cancelled with their reply overdue, since the group's last reply."""
        self._replied_at = float("-inf")
        self._attempts = 0
        """The number of attempts in progress, without those that may take any time."""
        self._line, self._session_line = trio.lowlevel.ParkingLot(), trio.lowlevel.ParkingLot()
        self._lines = (self._line, self._session_line)
        self.waits: LongWaitWarnings | None = None
        """The source of warnings if a `call` has no deadline.

        Not for a router's query, whose callers have their own deadlines."""
        self.is_crowded = False
        """Whether a caller with many calls should `wait_turn` before its next attempt."""

    def refusal(self) -> str:
        """Return why the group does not reply, if a refusal is among the reasons; otherwise ""."""
        refusals = [str(failed) for failed in self._turned_away.copy().values()]  # other threads clear it
        return self.why if self.why in refusals else "".join(f"{one}; last: {self.why}" for one in refusals[:1])

    async def wait_turn(self, *, in_session: bool = False) -> None:
        """Queue until another attempt ends. The caller must then make its attempt at once, because its end wakes the
        next waiter.

        Writes with `in_session` have a separate queue, and the two queues alternate: such a write holds a slot in its
        session, which a lock may be waiting for.
        """
        await (self._session_line if in_session else self._line).park()

    def _wake_next(self) -> bool:
        """Wake one waiting call, from the two lines in turn. Return False if nobody waits."""
        self._lines = self._lines[1], self._lines[0]
        return any(line.unpark() for line in self._lines)

    async def attempt(
        self,
        method: int,
        args: list[Any],
        timeout_s: float = ATTEMPT_TIMEOUT_S,
        *,
        repeatable: bool = False,
        late_s: float | None = None,
        begun: StartedAttempt | None = None,
    ) -> AttemptOutcome:
        """Send a request to the peer that probably leads. If it does not, `likely_leader` changes.

        Only a `repeatable` request may be sent more than once during the attempt, and then also to other peers.
        `late_s` says when to repeat a request that may take any time and costs nothing to repeat, for example a
        change of the configuration. With `begun`, the request was sent already.

        Raises `Refused` if no peer accepts the token. This attempt has no effect then, but an earlier one may have.
        """
        if begun is None:
            server = self.likely_leader
            began = trio.current_time()
        else:
            server = begun.server
            began = begun.began
        if began >= self._forget_at:  # the peers that denied the token may have been restarted since
            self.denied = {}
            self._forget_at = inf
        may_take_any_time = late_s is not None
        if late_s is None:
            late_s = self._trips[method].late_s
        # Leave time for the reply to a repeat, which is sent only after `late_s`.
        timeout_s = max(timeout_s, 2 * late_s)
        request = _AttemptRequest(method, args, late_s, may_take_any_time, began + timeout_s)
        attempt = None
        # A request that waits on purpose, such as a watch, is no sign of a crowded group.
        if not may_take_any_time:
            self._attempts += 1
            if self._attempts >= MAX_CONCURRENT_ATTEMPTS:
                self.is_crowded = True
        try:
            # A write's last argument is its command. A large one is sent once: it may be late only because of its size.
            if not repeatable or (args and type(args[-1]) is bytes and len(args[-1]) > MAX_RESENT_REQUEST_BYTES):
                attempt = await self.answer(
                    request, server, began, self._send_or_resume(request, server, timeout_s, begun)
                )
            else:
                attempt = await self._attempt_with_repeats(request, server, began, begun)
        finally:
            if not may_take_any_time:
                self._attempts -= 1
                if self.is_crowded:  # it stays so until the line is empty, so no new call overtakes one that waits
                    self.is_crowded = self._wake_next()
            waited_s = trio.current_time() - began
            if attempt is None:  # cancelled
                self.record_cancelled(server, began, waited_s)
            # A wait in vain earns a repeat. Otherwise a client that has used all its repeats could only wait. It must
            # be as long as a whole attempt (but for rounding), or calls with short deadlines would undo the limit.
            waited_in_vain = attempt is None or attempt.timed_out
            if waited_in_vain and waited_s > ATTEMPT_TIMEOUT_S - 1e-6:
                self._repeats = min(self._repeats + 1, MAX_RESEND_BUDGET)
        if attempt.reply is None:
            self.why = attempt.why
            # One peer may not know a new token yet, so all must deny it. And `Refused` promises that nothing was done.
            if attempt.denied and not attempt.uncertain and len(self.denied) >= len(self.addresses):
                # Keep an earlier time, or a program that goes on calling would postpone it forever.
                self._forget_at = min(self._forget_at, trio.current_time() + ATTEMPT_TIMEOUT_S)
                raise Refused(attempt.why)
        return attempt

    def wait_s(self, method: int, deadline_s: float | None) -> float:
        """Return how long a first attempt waits for its reply: until it counts as late, but at most `deadline_s`."""
        late_s = self._trips[method].late_s
        return late_s if deadline_s is None or late_s < deadline_s else deadline_s

    def record_reply(self, server: str, method: int, now: float, seconds: float | None) -> None:
        """Record that `server` has answered, with a round trip of `seconds`; None if the caller noticed the reply too
        late to measure it."""
        if self.wrong_servers or self.denied or self._turned_away:
            self._turned_away.clear()
            self.denied.clear()
            self.wrong_servers.pop(server, None)
        self.given_up, self._replied_at = 0, now
        if seconds is not None:
            self._trips[method].add(seconds)
        if self._repeats < MAX_RESEND_BUDGET:
            self._repeats = min(self._repeats + RESENDS_EARNED_PER_REPLY, MAX_RESEND_BUDGET)

    def record_cancelled(self, server: str, began: float, waited_s: float) -> None:
        """Count a cancelled attempt against its peer, because the caller's deadlines may always end before an attempt's
        timeout.

        It does not count within `MIN_RESEND_DELAY_S`, or if others were answered meanwhile: then it may be this process
        that is slow.
        """
        if waited_s > MIN_RESEND_DELAY_S and self._replied_at <= began:
            self.given_up += 1
            self._skip_peer(server)

    def _send_or_resume(
        self,
        request: _AttemptRequest,
        server: str,
        timeout_s: float,
        begun: StartedAttempt | None,
        *,
        keep: bool = False,
    ) -> Awaitable[Any]:
        if begun is None:
            return self.send(request, server, timeout_s, keep=keep)
        return begun.reply(max(begun.began + timeout_s - trio.current_time(), 0.0), keep)

    async def _attempt_with_repeats(
        self, request: _AttemptRequest, server: str, began: float, begun: StartedAttempt | None
    ) -> AttemptOutcome:
        try:
            reply = self._send_or_resume(request, server, request.late_s, begun, keep=True)
            return await self.answer(request, server, began, reply)
        except ReplyPending as first:
            attempt = await _HedgedRequest(self, request).run(server, began, first)
            if attempt.timed_out:
                why = f"no answer from {server} in {request.until - began:.1f} s, nor from the other peers"
                attempt = replace(attempt, why=why)
            return attempt

    def send(self, request: _AttemptRequest, server: str, timeout_s: float, *, keep: bool = False) -> Awaitable[Any]:
        """Send the request to one peer. Await the result for the reply."""
        return self.rpc.call(server, request.method, request.args, gid=self.gid, timeout_s=timeout_s, keep=keep)

    async def answer(
        self, request: _AttemptRequest, server: str, began: float, reply: Awaitable[Any]
    ) -> AttemptOutcome:
        """Await `reply` from `server`, update the likely leader, and return the outcome. Raises `ReplyPending` if it is
        only late."""
        try:
            answer = decode_reply_array(await reply)
            self.wrong_servers.pop(server, None)
            self.denied.pop(server, None)
            self._turned_away.pop(server, None)
        except ReplyPending:  # only late, not failed: `_attempt_with_repeats` goes on waiting
            raise
        # The request is longer than the server allows, and was not sent. Another attempt would not help, so this is
        # final.
        except TooLong as failed:
            return AttemptOutcome([int(Code.REFUSED), str(failed)], uncertain=False, why="")
        except CallFailed as failed:
            return self._note_failure(request, server, failed)
        except CodecError as error:
            self._skip_peer(server)
            return AttemptOutcome(None, uncertain=True, why=f"{server} replied in another format: {error}")
        code = code_in(answer)
        if code is Code.NOT_LEADER:
            self._redirect(server, leader_in(answer))
            return AttemptOutcome(None, uncertain=False, why=f"{server} does not lead group {self.gid}")
        if code is Code.LATER:  # it leads, so there is no use in asking another peer
            await trio.sleep(BUSY_LEADER_PAUSE_S * self._rng.uniform(0.5, 1.0))
            return AttemptOutcome(None, uncertain=False, why=f"{server} has too much to do")
        # The peer cannot tell the outcome, for example because it has lost the lead after it took the request.
        if code is Code.MAYBE:
            self._skip_peer(server)
            return AttemptOutcome(None, uncertain=True, why=f"{server}: {reason_in(answer)}")
        now = trio.current_time()
        self.record_reply(server, request.method, now, now - began)
        if code is Code.NOT_YET:
            # This peer has not applied the freeze yet, and may be cut off for long. Any that has can serve the page.
            self._skip_peer(server)
        return AttemptOutcome(answer, False, "")

    def _note_failure(self, request: _AttemptRequest, server: str, failed: CallFailed) -> AttemptOutcome:
        """Record why a peer has not replied, turn to the next peer, and return the outcome."""
        self._turned_away.pop(server, None)
        if isinstance(failed, TurnedAway):
            self._turned_away[server] = failed
        if isinstance(failed, WrongServer):
            self.wrong_servers[server] = str(failed)
        if denied := isinstance(failed, Denied):
            self.denied[server] = str(failed)
        self._skip_peer(server)
        # The microsecond allows for rounding in the sums of times.
        timed_out = trio.current_time() >= request.until - 1e-6
        return AttemptOutcome(
            None, uncertain=failed.sent, why=str(failed), timed_out=timed_out, unreachable=not timed_out, denied=denied
        )

    def _redirect(self, server: str, leader: str | None) -> None:
        """Turn to the leader that `server` has named, or to the next peer if it knows no other leader."""
        if leader is None or leader == server:  # to follow its own address would only ask it again
            self._skip_peer(server)
            return
        self.likely_leader = leader
        if leader not in self.addresses:
            self.addresses = (*self.addresses, leader)

    def may_repeat(self) -> bool:
        """Take one retry from the budget and return True, or return False if none is left."""
        allowed = self._repeats >= 1
        self._repeats -= allowed
        return allowed

    def _skip_peer(self, server: str) -> None:
        # A late failure must not undo what another call has learned meanwhile.
        if self.likely_leader == server:
            self.likely_leader = self.peer_after(server)

    def peer_after(self, server: str) -> str:
        """Return the next peer after this one."""
        at = self.addresses.index(server) if server in self.addresses else -1
        return self.addresses[(at + 1) % len(self.addresses)]

    def pause(self, failures: int) -> float:
        """Return the backoff in seconds after `failures` attempts without a reply. It is 0 except after each full round
        of the peers."""
        rounds, within = divmod(failures, len(self.addresses))
        if within or not rounds:
            return 0.0
        low, high = initial_backoff_s.get(), BACKOFF_RANGE_S[1]
        # After 20 rounds the pause is above `high` anyway, and a far greater power would overflow.
        grown: float = low * BACKOFF_FACTOR ** min(rounds - 1, 20)
        return min(high, grown) * self._rng.uniform(0.5, 1.0)

    async def call(
        self,
        method: int,
        args: list[Any],
        *,
        deadline_s: float | None,
        attempt_s: float = ATTEMPT_TIMEOUT_S,
        late_s: float | None = None,
        effect: bool = False,
    ) -> list[Any]:
        """Call the leader. Returns the decoded reply array.

        Only for calls that may be repeated, even if an earlier attempt may have taken effect. Raises `Unavailable` at
        the deadline; with None there is no deadline. If the call has an `effect`, it raises `Maybe` instead if an
        attempt may have reached a leader. `late_s` as in `attempt`.

        A step of a shard move would be retried after its deadline anyway, so the deadline does not end its attempt
        while data is still being transferred.
        """
        failures = 0
        uncertain = False
        silent_since = trio.current_time()
        until = inf if deadline_s is None else trio.current_time() + deadline_s
        with trio.move_on_at(until) as scope:
            while True:
                # `is_moving` is not called: it exists only on a network that can tell whether bytes move.
                if self.is_moving and method in _SHARD_MOVE_METHODS:
                    # Leave the deadline to the attempt's timeout, which does not end it while its bytes move.
                    attempt_s = min(attempt_s, until - trio.current_time())
                    scope.deadline = inf
                was_uncertain = uncertain
                uncertain = True  # if the deadline ends this attempt, the request may still be on its way
                try:
                    attempt = await self.attempt(method, args, attempt_s, repeatable=True, late_s=late_s)
                except Refused as refused:
                    if effect and was_uncertain:
                        raise error_after_lost_reply(refused) from refused
                    raise
                if attempt.reply is not None:
                    return attempt.reply
                uncertain = was_uncertain or attempt.uncertain
                scope.deadline = until
                failures += 1
                if late_s is not None and attempt.timed_out:  # the request may take any time, so that is no silence
                    silent_since = trio.current_time()
                elif self.waits is not None:
                    self.waits.warn(f"group {self.gid} is silent: {self.why}", self.refusal(), silent_since)
                attempt_s = next_attempt_timeout_s(attempt_s, attempt)
                await trio.sleep(self.pause(failures))
        raise self._timed_out(
            Maybe if effect and uncertain else Unavailable, deadline_s, may_take_any_time=late_s is not None
        )

    def _timed_out(
        self, kind: type[Maybe | Unavailable], deadline_s: float | None, *, may_take_any_time: bool = False
    ) -> Maybe | Unavailable:
        """Return the error of type `kind` for a call that has reached its deadline.

        If a peer refused the handshake, that becomes the error's cause, because it does not show that the group is
        down.
        """
        for failed in self._turned_away.copy().values():
            error = kind(f"calls to group {self.gid} were refused for {deadline_s:g} s: {self.refusal()}")
            error.__cause__ = failed
            return error
        if may_take_any_time and kind is Maybe:  # a healthy leader may be working on it
            return kind(f"no outcome in {deadline_s:g} s, and a leader replies only when it has one; last: {self.why}")
        return kind(f"group {self.gid} did not answer in {deadline_s:g} s; last: {self.why}")

    async def command(
        self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S
    ) -> list[Any]:
        """Commit a step of a shard move, and return the decoded reply array. It needs no session: the command carries
        the number of its configuration change, so it is safe to repeat."""
        return await self.call(Method.MOVE, [0, 0, 0, 0, command], deadline_s=deadline_s, attempt_s=attempt_s)


class _HedgedRequest:
    """A request whose first reply is late. It is sent again to the peer that probably leads, with longer and longer
    pauses. From the second time on, the other peers get it too, one after another. If a peer names the leader, the
    request goes there at once, unless it was just sent there."""

    def __init__(self, caller: GroupCaller, request: _AttemptRequest) -> None:
        self._caller = caller
        self._request = request
        self._out = 0
        """How many requests have no reply yet."""
        self._sent: dict[str, float] = {}
        """When each peer was last sent a request."""
        self._holding: set[str] = set()
        """The peers that were asked for a page on a connection, and have not answered."""
        self._gone: set[str] = set()
        """The peers that cannot be reached."""
        self._ended, self._next = trio.open_memory_channel[tuple[str, AttemptOutcome]](float("inf"))

    async def run(self, server: str, began: float, first: ReplyPending) -> AttemptOutcome:
        """Return the outcome of the first request that got a useful reply.

        It is `uncertain` if another one may have taken effect."""
        async with trio.open_nursery() as nursery:
            self._wait(nursery, server, began, partial(first.reply, self._request.until - trio.current_time()))
            attempt = await self._first_answer(nursery, server)
            nursery.cancel_scope.cancel()
        return attempt

    def _send(self, nursery: trio.Nursery, server: str) -> None:
        if server not in self._holding:
            now = trio.current_time()
            send = partial(self._caller.send, self._request, server, self._request.until - now)
            self._wait(nursery, server, now, send)

    def _is_moving(self) -> bool:
        is_moving = self._caller.is_moving
        return is_moving is not None and any(is_moving(server, self._caller.gid) for server in self._sent)

    def _wait(self, nursery: trio.Nursery, server: str, began: float, reply: Callable[[], Awaitable[Any]]) -> None:
        self._out += 1
        self._sent[server] = began
        # `is_moving` exists only on a network of connections. On one of messages, a page may be lost and is asked for
        # again.
        if self._caller.is_moving and self._request.method in _PAGE_READ_METHODS:
            self._holding.add(server)

        async def wait() -> None:
            # The coroutine is made only here, because a simulated crash can end this task before its first turn.
            self._ended.send_nowait((server, await self._caller.answer(self._request, server, began, reply())))

        nursery.start_soon(wait)

    def _repeat(self, nursery: trio.Nursery, server: str) -> str:
        """Resend the request to `server` and to the likely leader, if a retry is allowed. Return the peer to try
        next."""
        caller = self._caller
        if not self._request.free:
            if self._is_moving():  # the link is slow, but has lost nothing
                return server
            # A peer that holds the request for a page does not get it again, so its turn uses up no repeat.
            if server not in self._holding and not caller.may_repeat():
                return server
        self._send(nursery, server)
        if caller.likely_leader != server and caller.likely_leader not in self._gone:
            self._send(nursery, caller.likely_leader)
        return caller.peer_after(server)

    async def _first_answer(self, nursery: trio.Nursery, server: str) -> AttemptOutcome:
        """Repeat the request until a leader replies, no peer can be reached, or all requests have failed."""
        caller = self._caller
        request = self._request
        repeat_at = trio.current_time()
        gap_s = request.late_s
        uncertain = False
        while True:
            if repeat_at >= request.until:
                repeat_at = inf  # send no more; the requests that are waiting end by themselves
            elif repeat_at <= trio.current_time():
                server = self._repeat(nursery, server)
                repeat_at += gap_s
                gap_s *= 1.25  # a greater factor would spare a slow group more, and make up for a lost frame later
            with trio.move_on_at(repeat_at):
                peer, attempt = await self._next.receive()
                self._out -= 1
                self._holding.discard(peer)
                if attempt.reply is not None:
                    caller.likely_leader = peer
                    # A request that is still out may take effect, whatever this reply says.
                    return replace(attempt, uncertain=uncertain or self._out > 0)
                uncertain |= attempt.uncertain
                if attempt.unreachable:
                    self._gone.add(peer)
                    if self._gone >= set(caller.addresses):  # more requests would only delay the end of this attempt
                        # A denial becomes `Refused` only if no request may have taken effect, so wait for the others.
                        if attempt.denied and self._out:
                            repeat_at = inf
                            continue
                        return replace(attempt, uncertain=uncertain or self._out > 0)
                # The failure may have changed the likely leader. Ask that peer at once, unless the attempt's time is
                # over, or its reply to the last request is not late yet.
                leader_asked_at = self._sent.get(caller.likely_leader, -inf)
                if not attempt.timed_out and trio.current_time() - leader_asked_at > request.late_s:
                    self._send(nursery, caller.likely_leader)
                elif not self._out:
                    return replace(attempt, uncertain=uncertain)
