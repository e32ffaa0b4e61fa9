"""The tokens of programs, in addition to the cluster's secret and the operator's token.

The controllers keep the list, and `shardkv token` changes it. Every peer asks for it every `TOKEN_POLL_INTERVAL_S`
seconds. So a new token works within seconds. A withdrawn one stops working within seconds, and its connections are
closed. If the controllers do not answer, a peer goes on with the last list, which it also keeps in its directory. After
`CONTROLLERS_SILENT_LIMIT_S` it says so. `shardkv.peer.standing` says which controllers it believes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.client.group_caller import BACKOFF_RANGE_S, initial_backoff_s
from shardkv.errors import Refused, Unavailable
from shardkv.peer.small_files import TOKEN_LIST_FILE as TOKEN_LIST_FILE
from shardkv.peer.small_files import SmallFiles
from shardkv.peer.status import CONTROLLERS_SILENT_LIMIT_S
from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads_stored
from shardkv.raftlog.net.access import TOKEN_BYTES, AcceptedTokens, Role
from shardkv.wire.limits import checked_int
from shardkv.wire.replies import Reply

if TYPE_CHECKING:
    from shardkv.peer.standing import ControllerCheckIn

TOKEN_POLL_INTERVAL_S = 2.0
"""How often a peer asks for the list, in seconds."""
TOKENS_MAX = 1000
MAX_TOKEN_NAME_CHARS = 64


class Grant(NamedTuple):
    """An access token as the controllers store it: its name, role and creation time, and its verifier in place of the
    secret (see `shardkv.raftlog.net.access`)."""

    name: str
    verifier: bytes
    role: Role
    made_ms: int

    def __repr__(self) -> str:
        return f"Grant(name={self.name!r}, role={self.role!r}, made_ms={self.made_ms})"


def checked_grant(value: Any) -> Grant:
    """Decode and check one stored token. Raises `CodecError`."""
    name, verifier, role, made_ms = checked_array(value, 4)
    if type(name) is not str or not 0 < len(name) <= MAX_TOKEN_NAME_CHARS or not name.isprintable():
        raise CodecError(f"the name of a token is 1 to {MAX_TOKEN_NAME_CHARS} printable characters")
    if type(verifier) is not bytes or len(verifier) != TOKEN_BYTES:
        raise CodecError(f"the verifier of a token is {TOKEN_BYTES} bytes")
    return Grant(
        name,
        verifier,
        Role(checked_int(role, Role.READ, Role.ADMIN, "the role of a token")),
        checked_int(made_ms, 0, 1 << 62, "a time"),
    )


def checked_grants(value: Any) -> tuple[Grant, ...]:
    """Decode and check a list of stored tokens. Raises `CodecError`."""
    rows = checked_array(value)
    if len(rows) > TOKENS_MAX:
        raise CodecError(f"{len(rows)} tokens; at most {TOKENS_MAX}")
    return tuple(checked_grant(row) for row in rows)


def decode_grants_reply(reply: Reply) -> tuple[Grant, ...]:
    """Decode the OK reply to TOKENS. Raises `CodecError`."""
    return checked_grants(reply.fields[0])


def hash_grants(grants: Iterable[Grant]) -> str:
    """Return a hash that is equal for two lists exactly if they accept the same tokens. It reveals none of them."""
    return sha256(b"tokens" + b"".join(sorted(grant.verifier for grant in grants))).hexdigest()[:16]


class TokenListRefresher:
    """The task that keeps one peer's list of tokens up to date. It calls `changed` after each change."""

    def __init__(
        self, access: AcceptedTokens, standing: ControllerCheckIn, files: SmallFiles, changed: Callable[[], None]
    ) -> None:
        self._access = access
        self._standing = standing
        self._files = files
        self._changed = changed
        self._grants: tuple[Grant, ...] = ()
        self.hash = hash_grants(())
        """The `hash_grants` of the tokens that the peer accepts now."""
        self._is_file_unread = False
        self._heard = trio.current_time()

    def unheard_s(self) -> float:
        """Return how old the list may be: the time since the controllers last sent it, or since the start."""
        return trio.current_time() - self._heard

    async def run(self, trouble: Callable[[str], None], task_status: trio.TaskStatus[None] | None = None) -> None:
        """Fetch the list of tokens periodically, forever. Raises `Retired`.

        `trouble` is called when the list gets too old, and when it is fresh again. The task counts as started once all
        controllers were asked.
        """
        self._load()
        why = await self._fetch_grants(0.0)
        if task_status is not None:  # the usual default, TASK_STATUS_IGNORED, would load Trio with this module
            task_status.started()
        await trio.sleep(0.0 if why else TOKEN_POLL_INTERVAL_S)
        initial_backoff_s.set(BACKOFF_RANGE_S[1])  # nobody waits for the list, and all peers of a cluster ask for it
        has_warned = False
        while True:
            why = await self._fetch_grants(TOKEN_POLL_INTERVAL_S)
            if has_warned and not why:
                has_warned = False
                trouble("hears the controllers again: its tokens are up to date")
            elif not has_warned and self.unheard_s() >= CONTROLLERS_SILENT_LIMIT_S:
                has_warned = True
                trouble(
                    f"has not heard the controllers for {CONTROLLERS_SILENT_LIMIT_S:g} s, "
                    f"so removed tokens may still work here: {why}"
                )
            await trio.sleep(TOKEN_POLL_INTERVAL_S)

    def _load(self) -> None:
        """Use the stored list, and have it and its epoch synced, which the last process may not have done. Without a
        list, nobody but the operator and the peers gets in."""
        try:
            self._apply_grants(checked_grants(loads_stored(self._files.read(TOKEN_LIST_FILE))))
        except FileNotFoundError:
            self._standing.store_epoch()
        except OSError, CodecError:
            self._is_file_unread = True
        else:
            self.store_again()

    async def _fetch_grants(self, deadline_s: float) -> str:
        """Get the list. Returns why that has failed, or "". Raises `Retired`."""
        try:
            if self._standing.is_outdated:
                self._apply_grants(())
            await self._standing.ask(lambda tokens: self._apply_grants(checked_grants(tokens)), deadline_s)
        except (Unavailable, Refused, CodecError) as error:
            return str(error) or type(error).__name__
        self._heard = trio.current_time()
        return ""

    def _apply_grants(self, grants: tuple[Grant, ...]) -> None:
        # A later start may be able to read that file, so even an empty list must replace it.
        if grants == self._grants and not self._is_file_unread:
            return
        self._grants, self._is_file_unread = grants, False
        self.hash = hash_grants(grants)
        self._access.grant({grant.verifier: grant.role for grant in grants})
        self._changed()
        self._store()

    def store_again(self) -> None:
        """Store the list and its epoch, whose files may have been deleted, or replaced by old ones."""
        self._store()
        self._standing.store_epoch()

    def _store(self) -> None:
        self._files.store(TOKEN_LIST_FILE, dumps([list(grant) for grant in self._grants]))
