"""The model accepts what right controllers may say, and names the answers that break a promise."""

from itertools import count

import pytest
import trio

from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig, RequestState
from shardkv.ctrler.methods import ControllerMethod
from shardkv.errors import NoKey, Refused
from shardkv.peer.tokens import Grant
from shardkv.raftlog.net.access import Role
from shardkv.tools.testkit.history.history import FOREVER
from shardkv.tools.testkit.operators.changes import Change
from shardkv.tools.testkit.operators.contract import Contract
from shardkv.tools.testkit.operators.model import Answer, Claim, ControllersBroken
from shardkv.tools.testkit.operators.outcomes import Absence, check_outcomes

ONE = ShardConfig(1, (1, 2), {1: ("a",), 2: ("b",)})
MOVED = ONE.move(0, 2)
STAYED = ONE.move(0, 1)
APP = Grant("app", bytes(32), Role.READ, 0)
CANCELLED = Refused("change 2 was cancelled")


class Story:
    """Answers that follow one another. The controller of answer number N is called "peer-N"."""

    def __init__(self, method=ControllerMethod.MOVE):
        self.contract = Contract(ONE)
        self.change = self.contract.changes[b"r"] = Change(method, b"r", 2, sent_at=1, first_config=1, last_config=1)
        self.change.sent_s = trio.current_time()
        self.contract.tokens["app"] = None
        self.absences = []
        self._numbers = count()
        self.query(ONE)

    def answer(self, **fields):
        number = next(self._numbers)
        return Answer("operator", "it", f"peer-{number}", 10 * number, 10 * number + 1, "noon")._replace(**fields)

    def query(self, current, following=None, **fields):
        self.contract.read_routing(self.answer(**fields), Routing(current, following, {1: ("a",), 2: ("b",)}))

    def past(self, num, config):
        self.contract.read_config(self.answer(), num, config)

    def history(self, config, request):
        self.contract.read_history(self.answer(), 2, 2, [PastConfig(config, request, 0, 0)])

    def status(self, *, cancelled=False, cleaned=1):
        self.contract.read_status(self.answer(), {"current": 1, "next": 2, "cancelled": cancelled, "cleaned": cleaned})

    def state(self, state, num=0, why=""):
        self.contract.read_request(self.answer(), self.change, RequestState(state), num, why)

    def ended(self, result):
        self.contract.ended(self.answer(), self.change, result)

    def cancel(self, result):
        self.change.is_cancel_sent = True
        self.contract.cancelled(self.answer(), self.change, result)

    def grant(self, **fields):
        self.contract.claim_token(self.answer(**fields), "app", Claim.GRANTED)

    def withdraw(self, result=None):
        self.contract.withdrawn(self.answer(), "app", result)

    def tokens(self, *grants):
        self.contract.read_tokens(self.answer(), grants)

    def check(self):
        check_outcomes(self.contract, self.absences, is_disturbed=False)
        self.contract.log.check()


@pytest.mark.parametrize(
    "tell",
    [
        lambda s: (s.state("waits"), s.state("unknown"), s.state("runs", 2), s.ended(2), s.query(MOVED), s.ended(2)),
        lambda s: (s.state("done", 2), s.past(2, MOVED), s.query(ONE, MOVED), s.query(MOVED)),
        lambda s: (s.query(MOVED), s.query(ONE, start=5)),
        lambda s: (s.cancel(2), s.status(cancelled=True), s.ended(2), s.query(MOVED)),
        lambda s: (s.cancel(2), s.ended(CANCELLED), s.history(STAYED, b"r")),
        lambda s: (s.cancel(Refused("unknown")), s.ended(2)),
        lambda s: (s.grant(end=FOREVER), s.grant(), s.withdraw(), s.tokens(APP)),
        lambda s: (s.grant(), s.withdraw(Refused("no token")), s.tokens()),
    ],
)
async def test_what_right_controllers_may_say_passes(tell):
    tell(story := Story())
    story.check()


@pytest.mark.parametrize(
    ("tell", "promise", "peers"),
    [
        (lambda s: (s.query(MOVED), s.query(ONE)), "is in force stays so", [1, 2]),
        (lambda s: (s.query(ONE, MOVED), s.query(ONE)), "has begun", [1, 2]),
        (lambda s: (s.query(ONE, MOVED), s.query(ONE, STAYED)), "keeps its goal", [1, 2]),
        (lambda s: (s.query(MOVED), s.past(2, NoKey("none"))), "is in force stays so", [1, 2]),
        (lambda s: (s.past(2, MOVED), s.query(STAYED)), "the history never changes", [1, 2]),
        (lambda s: (s.ended(2), s.history(MOVED, b"other")), "the history never changes", [1, 2]),
        (lambda s: (s.ended(2), s.state("unknown")), "keeps its outcome", [1, 2]),
        (lambda s: (s.ended(2), s.ended(3)), "at most once", [1, 2]),
        (lambda s: (s.cancel(0), s.state("runs", 2)), "at most once", [1, 2]),
        (lambda s: (s.cancel(2), s.ended(CANCELLED), s.state("done", 2)), "keeps its outcome", [2, 3]),
        (lambda s: (s.cancel(2), s.status()), "stays cancelled", [1, 2]),
        (lambda s: (s.status(), s.status(cleaned=0)), "stays done", [1, 2]),
        (lambda s: (s.grant(), s.tokens(APP), s.withdraw(), s.tokens(APP)), "never after it", [3, 4]),
        (lambda s: (s.grant(), s.tokens()), "from its grant", [1, 2]),
        (lambda s: (s.contract.granted(s.answer(), APP), s.tokens(APP._replace(role=Role.ADMIN))), "role", [1, 2]),
        (lambda s: s.ended(Refused("no")), "a valid change fails only", [1]),
        (lambda s: s.ended(CANCELLED), "a valid change fails only", [1]),
        (lambda s: (s.ended(2), s.query(STAYED)), "has done what was asked", [0, 1, 2]),
        (lambda s: (s.cancel(2), s.ended(CANCELLED), s.query(MOVED)), "only a part", [0, 2, 3]),
        (
            lambda s: (s.absences.append(Absence(2, 0, 15)), s.cancel(2), s.ended(2), s.query(MOVED)),
            "moves no shard whose move had not begun",
            [0, 1, 3],
        ),
    ],
)
async def test_a_broken_promise_is_named_with_the_answers_that_break_it(tell, promise, peers):
    tell(story := Story())
    with pytest.raises(ControllersBroken, match=promise) as broken:
        story.check()
    assert [number for number in range(5) if f"peer-{number} said" in str(broken.value)] == peers


@pytest.mark.parametrize(("shards", "is_right"), [((1, 1), True), ((1, 0), False)])
async def test_a_leave_must_give_each_shard_to_a_remaining_group(shards, is_right):
    story = Story(ControllerMethod.LEAVE)
    story.ended(2)
    story.query(ShardConfig(2, shards, {1: ("a",)}))
    check_outcomes(story.contract, (), is_disturbed=False)
    assert (not story.contract.log._broken) == is_right
