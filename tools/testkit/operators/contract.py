"""What each answer of the controllers promises, as the manual says. Nothing here uses the controllers' own code.

The configuration has two stages for each change: it has begun, and it is in force.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NoReturn

import trio

from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.ctrler.api import Overview, PastConfig, Repair, RequestState
from shardkv.errors import KvError, NoKey, Refused
from shardkv.peer.tokens import Grant
from shardkv.tools.testkit.operators.changes import Change
from shardkv.tools.testkit.operators.model import (
    Answer,
    AnswerLog,
    Claim,
    ControllersBroken,
    Subject,
    format_broken_promise,
)

CONFIGURATION = Subject("the configuration", "a change that has begun or is in force stays so")
CLEANUP = Subject("the cleanup", "a cleanup that is done stays done")
REPAIRS = Subject("the repairs", "only an operator's command repairs a cluster")
HISTORY_PROMISE = "the history never changes"
REQUEST_PROMISE = "a request is carried out at most once, and keeps its outcome"
TOKEN_PROMISE = "a token is listed from its grant until its withdrawal, and never after it"
_CANCELLED_CHANGE = re.compile(r"change (\d+) was cancelled")


class _RequestStage(IntEnum):
    NOT_BEGUN = 0
    RUNS = 1
    ENDED = 2


def _begun(num: int) -> int:
    return 2 * num - 1


def _in_force(num: int) -> int:
    return 2 * num


def _describe(config: ShardConfig) -> str:
    owners = ", ".join(f"group {gid} has {list(config.shards_of(gid))}" for gid in config.groups)
    return f"configuration {config.num} ({owners[:100] or 'no groups'})"


def _describe_grants(grants: Sequence[Grant]) -> str:
    return ", ".join(grant.name for grant in grants)[:200] or "there is none"


class Contract:
    """The translation of answers into the claims of `log`. It also remembers what the operators have learnt."""

    def __init__(self, first: ShardConfig) -> None:
        self.log = AnswerLog()
        self.first = first.num
        """The number of the configuration that was in force when the operators began."""
        self.newest = first
        """The newest configuration that an answer has shown in force."""
        self.configs: dict[int, tuple[ShardConfig, Answer]] = {}
        """The configurations that answers have shown, each with the first such answer."""
        self.changes: dict[bytes, Change] = {}
        """The operators' changes, by request id."""
        self.tokens: dict[str, float | None] = {}
        """The names of the operators' tokens, each with the moment at which its withdrawal was answered."""

    def reject_error(self, answer: Answer, error: KvError) -> NoReturn:
        """Raise `ControllersBroken`, because a call was refused that the controllers must always answer."""
        __tracebackhide__ = True
        promise = "a leader can read all that was stored"
        raise ControllersBroken(format_broken_promise(promise, [answer._replace(reply=str(error))]))

    # --- the configuration and its history ---------------------------------------------------------------------------

    def _claim_config(self, answer: Answer, config: ShardConfig) -> None:
        self.configs.setdefault(config.num, (config, answer))
        self.log.claim_fact(answer, Subject(f"configuration {config.num}", HISTORY_PROMISE), config.to_json())

    def _claim_progress(self, answer: Answer, current: int, following: int) -> None:
        stage = _in_force(current) if following == current else _begun(following)
        self.log.claim_stage(answer, CONFIGURATION, stage, stage)

    def read_routing(self, answer: Answer, routing: Routing) -> None:
        """Note the answer to a QUERY for the current configuration."""
        current = routing.current
        runs = "no change runs" if routing.next is None else f"the next is {_describe(routing.next)}"
        answer = answer._replace(reply=f"{_describe(current)}, and {runs}")
        self._claim_config(answer, current)
        self._claim_progress(answer, current.num, (routing.next or current).num)
        if routing.next is not None:
            plan = Subject(f"the goal of change {routing.next.num}", "a change that has begun keeps its goal")
            self.log.claim_fact(answer, plan, routing.next.to_json())
        if unknown := [gid for gid in current.groups if not routing.addresses.get(gid)]:
            self.log.reject(f"each member has addresses, but group {unknown[0]} has none", answer)
        if current.num > self.newest.num:
            self.newest = current

    def read_config(self, answer: Answer, num: int, config: ShardConfig | NoKey) -> None:
        """Note the answer to a QUERY for the configuration `num`. The history has it just before it comes into force."""
        if isinstance(config, NoKey):
            self.log.claim_stage(answer._replace(reply="there is none"), CONFIGURATION, 0, _begun(num))
            return
        answer = answer._replace(reply=_describe(config))
        self._claim_config(answer, config)
        self.log.claim_stage(answer, CONFIGURATION, _begun(num))
        if config.num != num:
            self.log.reject("a configuration is found under its own number", answer)

    def read_history(self, answer: Answer, first: int, last: int, history: Sequence[PastConfig]) -> None:
        """Note the answer to HISTORY, for numbers that an earlier answer has shown in force."""
        if (numbers := [past.config.num for past in history]) != [*range(first, last + 1)]:
            self.log.reject("the history has no gap", answer._replace(reply=f"it has the numbers {numbers}"))
        for past in history:
            num = past.config.num
            times = f"from {past.begun_ms} to {past.in_force_ms} ms"
            entry = answer._replace(reply=f"request {past.request.hex()} made {_describe(past.config)}, {times}")
            self._claim_config(entry, past.config)
            self._claim_maker(entry, num, past.request)
            self.log.claim_fact(entry, Subject(f"the times of change {num}", HISTORY_PROMISE), times)
            if (change := self.changes.get(past.request)) is not None:
                self._claim_request(entry, change, _RequestStage.ENDED, _RequestStage.ENDED, num)

    def read_status(self, answer: Answer, status: Mapping[str, Any]) -> None:
        """Note the answer to STATUS."""
        answer = answer._replace(reply=str({key: status[key] for key in ("current", "next", "cancelled", "cleaned")}))
        self._claim_progress(answer, status["current"], status["next"])
        self.log.claim_stage(answer, CLEANUP, status["cleaned"], status["cleaned"])
        if status["next"] != status["current"]:
            self.log.claim_stage(answer, _cancel_of(status["next"]), status["cancelled"], status["cancelled"])

    def read_overview(self, answer: Answer, overview: Overview) -> None:
        """Note the answer to OVERVIEW."""
        if overview.pending_work:
            reply = f"a {overview.pending_work} must make the first configuration"
            self.log.claim_stage(answer._replace(reply=reply), CONFIGURATION, 0, _begun(1))

    def read_repairs(self, answer: Answer, repairs: tuple[list[Repair], set[int]]) -> None:
        """Note the answer to REPAIRS."""
        made, retired = repairs
        reply = f"{[repair.text for repair in made]}, and the retired groups are {sorted(retired)}"
        self.log.claim_fact(answer._replace(reply=reply), REPAIRS, reply)

    # --- requests ----------------------------------------------------------------------------------------------------

    def _claim_maker(self, answer: Answer, num: int, request: bytes) -> None:
        self.log.claim_fact(answer, Subject(f"the request of change {num}", HISTORY_PROMISE), request)

    def _claim_request(self, answer: Answer, change: Change, lowest: int, highest: int, num: int | None = None) -> None:
        """Claim the stage of a request, and its number if it has begun or ended. That is 0 if it ended unbegun."""
        self.log.claim_stage(answer, Subject(str(change), REQUEST_PROMISE), lowest, highest)
        if num is not None:
            self.log.claim_fact(answer, Subject(f"the number of {change}", REQUEST_PROMISE), num)
        if num:
            change.num = num
            self._claim_maker(answer, num, change.request)
            self.log.claim_stage(answer, CONFIGURATION, _begun(num))

    def _claim_outcome(self, answer: Answer, change: Change, num: int, refusal: str) -> None:
        self._claim_request(answer, change, _RequestStage.ENDED, _RequestStage.ENDED, num)
        self.log.claim_fact(answer, Subject(f"the outcome of {change}", REQUEST_PROMISE), bool(refusal))
        if change.outcome is None:
            change.outcome = answer
            change.has_ended.set()
            change.refusal = refusal
            change.open_s = trio.current_time() - change.sent_s

    def ended(self, answer: Answer, change: Change, result: int | KvError) -> None:
        """Note the answer to a request for a change, or to its repeat. It comes only when the change is over."""
        if isinstance(result, int):
            num = result
            answer = answer._replace(reply=f"it is done, as configuration {num}")
            self._claim_outcome(answer, change, num, "")
        else:
            cancelled = _CANCELLED_CHANGE.match(str(result))
            num = int(cancelled[1]) if cancelled else 0
            answer = answer._replace(reply=f"it is refused: {result}")
            self._claim_outcome(answer, change, num, str(result))
        self.log.claim_stage(answer, CONFIGURATION, _in_force(num))

    def read_request(self, answer: Answer, change: Change, state: RequestState, num: int, why: str) -> None:
        """Note the answer to REQUEST. A waiting change is not stored, so the next leader need not know it."""
        answer = answer._replace(reply=f'its state is "{state}", and its number is {num}. {why}'.rstrip(". "))
        if state in (RequestState.UNKNOWN, RequestState.WAITS):
            self._claim_request(answer, change, _RequestStage.NOT_BEGUN, _RequestStage.NOT_BEGUN)
        elif state is RequestState.RUNS:
            self._claim_request(answer, change, _RequestStage.RUNS, _RequestStage.RUNS, num)
            self._claim_progress(answer, num - 1, num)
        else:
            self._claim_outcome(answer, change, num, why)

    def cancelled(self, answer: Answer, change: Change, result: int | KvError) -> None:
        """Note the answer to CANCEL."""
        if not isinstance(result, int):
            answer = answer._replace(reply=f"it is refused: {result}")
            self._claim_request(answer, change, _RequestStage.NOT_BEGUN, _RequestStage.NOT_BEGUN)
            return
        if result:
            answer = answer._replace(reply=f"change {result} is cancelled, unless it has ended")
            self._claim_request(answer, change, _RequestStage.RUNS, _RequestStage.ENDED, result)
            self.log.claim_stage(answer, _cancel_of(result), 1)
        else:
            answer = answer._replace(reply="it will never begin")
            self._claim_request(answer, change, _RequestStage.ENDED, _RequestStage.ENDED, 0)
        change.cancel = change.cancel or answer

    # --- tokens ------------------------------------------------------------------------------------------------------

    def claim_token(self, answer: Answer, name: str, claim: Claim, is_listed: bool | None = None) -> None:
        """Add a claim about one of the operators' tokens."""
        self.log.claim(answer, Subject(f"the token {name}", TOKEN_PROMISE), claim, is_listed)

    def _claim_grant(self, answer: Answer, grant: Grant) -> None:
        subject = Subject(f"the role and hash of {grant.name}", "a token keeps the role and the hash of its grant")
        words = f"{grant.name} has the role {grant.role.name.lower()} and the hash {grant.verifier.hex()[:16]}"
        self.log.claim_fact(answer._replace(reply=words), subject, (grant.role, grant.verifier))

    def granted(self, answer: Answer, grant: Grant) -> None:
        """Note the answer to GRANT."""
        self.claim_token(answer._replace(reply="it is granted"), grant.name, Claim.GRANTED)
        self._claim_grant(answer, grant)

    def withdrawn(self, answer: Answer, name: str, result: object) -> None:
        """Note the answer to WITHDRAW."""
        if isinstance(result, Refused):
            self.claim_token(answer._replace(reply=str(result)), name, Claim.FOUND_MISSING)
        else:
            self.claim_token(answer._replace(reply="it is withdrawn"), name, Claim.WITHDRAWN)
        self.tokens[name] = answer.end

    def read_tokens(self, answer: Answer, grants: Sequence[Grant]) -> None:
        """Note a list of tokens."""
        answer = answer._replace(reply=_describe_grants(grants))
        listed = {grant.name: grant for grant in grants}
        for name, withdrawn_at in self.tokens.items():
            if name in listed:
                self.claim_token(answer, name, Claim.LISTED, True)
                self._claim_grant(answer, listed[name])
            elif withdrawn_at is None or withdrawn_at > answer.start:  # otherwise the claim could not be wrong
                self.claim_token(answer, name, Claim.LISTED, False)

    def read_standing(self, answer: Answer, num: int, grants: Sequence[Grant]) -> None:
        """Note the answer to STANDING, from which the peers learn the tokens."""
        self.read_tokens(answer, grants)
        answer = answer._replace(reply=f"configuration {num} is in force")
        self.log.claim_stage(answer, CONFIGURATION, _in_force(num), _begun(num + 1))


def _cancel_of(num: int) -> Subject:
    return Subject(f"the cancel of change {num}", "a change that is cancelled stays cancelled")
