"""The model of the controllers, and the log of answers that it judges with the linearizability checker.

Each answer makes *claims* about *subjects*, such as the outcome of one request. There are three kinds of subjects: a
fact never changes once it is known, a stage only rises, and a token is present from its grant to its withdrawal. The
subjects are checked one by one, like the keys of a store.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable
from enum import StrEnum
from math import inf
from typing import Any, NamedTuple

from shardkv.tools.testkit.history.history import FOREVER, Op
from shardkv.tools.testkit.history.linearizability import judge
from shardkv.tools.testkit.history.search import KeyVerdict, Model

MAX_ANSWERS_SHOWN = 4


class ControllersBroken(AssertionError):
    """The controllers have broken a promise. The text names it, and the answers that contradict each other."""


class Answer(NamedTuple):
    """What one controller has told one operator.

    `start` and `end` count the events of all operators, because a simulated clock can give two of them the same time.
    """

    operator: str
    question: str
    controller: str
    start: float
    end: float
    time: str
    """The time of the answer, for a report."""
    reply: str = ""

    def __str__(self) -> str:
        return f"at {self.time}, {self.operator} asked for {self.question}, and {self.controller} said: {self.reply}"


def format_broken_promise(promise: str, answers: Iterable[Answer | str]) -> str:
    """Return the text of a `ControllersBroken`."""
    return "\n  ".join([f"the controllers have broken a promise: {promise}", *map(str, answers)])


class Subject(NamedTuple):
    """Something that answers make claims about, and the promise that two contradicting claims would break."""

    name: str
    promise: str


class Claim(StrEnum):
    """The operations of `ControllerModel`."""

    FACT = "is"
    STAGE = "is between"
    LISTED = "is listed"
    GRANTED = "is granted"
    WITHDRAWN = "is withdrawn"
    FOUND_MISSING = "cannot be withdrawn"


class ControllerModel(Model):
    """One subject. Its state is 0 at first, and later the fact, the lowest possible stage, or whether the token is
    present."""

    initial = 0
    reads = (Claim.FACT, Claim.STAGE, Claim.LISTED)
    any_client = True

    def apply(self, state: Any, op: Op) -> tuple[Any, None] | None:
        """Return the state after a claim, or None if the claim cannot be true in this state."""
        match op.op:
            case Claim.FACT:
                return ((op.value,), None) if state in (0, (op.value,)) else None
            case Claim.STAGE:
                lowest, highest = op.value
                return (max(state, lowest), None) if state <= highest else None
            case Claim.LISTED:
                return (state, None) if state == op.value else None
            case Claim.GRANTED:
                return True, None
            case Claim.WITHDRAWN:
                return (False, None) if state else None
            case _:  # a leader that had to repeat its write refuses the withdrawal that it has just made
                return False, None


class AnswerLog:
    """The claims of all answers so far."""

    def __init__(self) -> None:
        self._ops: defaultdict[Subject, list[Op]] = defaultdict(list)
        self._answers: dict[str, Answer] = {}
        """The answers, by the `client` of their operations."""
        self._facts: set[tuple[Subject, Hashable]] = set()
        self._unjudged: dict[Subject, None] = {}
        self._broken: list[str] = []

    def claim(self, answer: Answer, subject: Subject, claim: Claim, value: Hashable = None) -> None:
        """Add a claim. If its answer never came, the call may have taken effect at any later time."""
        client = str(len(self._answers))
        self._answers[client] = answer
        result = "maybe" if answer.end == FOREVER else "ok"
        self._ops[subject].append(Op(client, claim, b"", value, start=answer.start, end=answer.end, result=result))
        self._unjudged[subject] = None

    def claim_fact(self, answer: Answer, subject: Subject, value: Hashable) -> None:
        """Claim that the subject has this value for good."""
        if (subject, value) not in self._facts:
            self._facts.add((subject, value))
            self.claim(answer, subject, Claim.FACT, value)

    def claim_stage(self, answer: Answer, subject: Subject, lowest: int, highest: float = inf) -> None:
        """Claim that the subject was between these stages at some moment of the call."""
        self.claim(answer, subject, Claim.STAGE, (lowest, highest))

    def reject(self, promise: str, *answers: Answer | str) -> None:
        """Note that these answers break a promise, whatever the other answers say."""
        self._broken.append(format_broken_promise(promise, answers))

    def check(self) -> None:
        """Raise `ControllersBroken` for the first promise that is broken."""
        __tracebackhide__ = True
        for subject in self._unjudged:
            for verdict in judge(self._ops[subject], ControllerModel()).failed:
                self._reject_subject(subject, verdict)
        self._unjudged.clear()
        if self._broken:
            raise ControllersBroken(self._broken[0])

    def _reject_subject(self, subject: Subject, verdict: KeyVerdict) -> None:
        if verdict.verdict != "illegal":
            raise AssertionError(f"the answers about {subject.name} are too hard to check")
        ops = verdict.conflict or (*verdict.order[-1:], *verdict.stuck)
        answers = sorted({self._answers[op.client] for op in ops}, key=lambda answer: answer.end)
        self.reject(
            f"{subject.promise}. The answers about {subject.name} cannot be true:", *answers[-MAX_ANSWERS_SHOWN:]
        )
