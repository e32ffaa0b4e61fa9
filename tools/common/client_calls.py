"""The calls of a test's own clients, and what the Raft logs made of them. Passing tests import this module too."""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import sha256

TOOK_EFFECT, NO_EFFECT, NO_ENTRY, NOT_KNOWN = "took effect", "no effect", "no entry", "not known"
"""What the logs say about a write: a committed entry changed something, its committed entries changed nothing, the logs
are whole and have no entry for it, or they cannot tell."""
CONFIGURATION_KEY = "configuration"
"""What stands for a key in the calls that read or change the configuration."""


@dataclass(frozen=True)
class SentWrite:
    """What identifies a write in a log: its `session` (in hex), its `shard` and its `number` there, or the `request_digest`
    of a change of the configuration. If nothing does, `untraceable` says why."""

    session: str = ""
    shard: int = 0
    number: int = 0
    request: str = ""
    is_answered: bool = False
    is_shared: bool = False
    """Whether another call has sent the same request, even one that the record has dropped."""
    untraceable: str = ""


def request_digest(request_id: bytes) -> str:
    """Return what stands for a request id in a record. A long id in hex would be taken for a token, and hidden."""
    return sha256(request_id).hexdigest()[:24]


@dataclass(frozen=True)
class ClientCall:
    """One call of a client, such as "client 1". Its texts are ready to show: without secrets, escaped and short.

    `source` is the user's innermost line, such as "jobs.py:17", and `text` is the call, such as "add(balance, 5)".
    `keys` are the keys that it names, and `is_read` says that its method changes nothing. A call that has returned has
    an `answer`, and one that has raised has the class of its `error`, such as "Maybe" or "Cancelled". `end_ms` is None
    if it has done neither.
    """

    client: str
    source: str
    text: str
    begin_ms: float
    end_ms: float | None = None
    answer: str = ""
    error: str = ""
    keys: list[str] = field(default_factory=list)
    is_read: bool = False
    writes: list[SentWrite] = field(default_factory=list)
    next_call: int = 0
    """The position in the record of the first call that began after this one had ended."""


@dataclass(frozen=True)
class RecordedCalls:
    """The newest `calls` of a test in the order in which they began, and the number of older ones that were dropped.
    `excerpts` has the code around each call's `source`. `elsewhere` counts the test's calls to other clusters."""

    calls: list[ClientCall] = field(default_factory=list)
    dropped: int = 0
    excerpts: dict[str, str] = field(default_factory=dict)
    elsewhere: int = 0


@dataclass(frozen=True)
class Change:
    """The old and the new value of a key, or of a part of the configuration, ready to show."""

    key: str
    old: str
    new: str


@dataclass(frozen=True)
class WriteEffect:
    """What the logs say about one write. `verdict` is `TOOK_EFFECT`, `NO_EFFECT`, `NO_ENTRY` or `NOT_KNOWN`, and `why`
    is the reason for `NO_EFFECT` or `NOT_KNOWN`.

    With the first two, the entry that decided it has this `index` and `term` in the log of the group `gid`, and
    `repeats` further entries of the same write changed nothing.
    """

    verdict: str
    why: str = ""
    gid: int = 0
    index: int = 0
    term: int = 0
    changes: list[Change] = field(default_factory=list)
    repeats: int = 0


@dataclass(frozen=True)
class CallEffects:
    """The effect of each write of each recorded call, in the order of the calls. If the logs could not be read in time,
    `of_calls` is empty, and `problem` says why."""

    of_calls: list[list[WriteEffect]] = field(default_factory=list)
    problem: str = ""
