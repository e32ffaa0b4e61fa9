"""The commands on several keys of one shard happen at one moment, and WATCH notices a new expiry."""

from collections import Counter

import pytest
import redis
import trio

from shardkv.errors import Unavailable
from shardkv.redis import jobs
from shardkv.redis.actions import join_steps
from shardkv.redis.commands import build_key_command_table
from shardkv.redis.jobs import ActionBatch
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES, MAX_PAGE_ROWS, MAX_STEPS
from shardkv.wire.protocol import COMMAND_SPECS, AppendStep, Check, Method, Transact
from shardkv.wire.replies import Reply, TxnOutcome
from tests.shardkv.served import Cluster
from tests.support.redis_port import LEADER, OTHER, redis_client

pytestmark = pytest.mark.linux("the Redis port")

TABLE = build_key_command_table(int)


def keys(count, tag=b""):
    return [b"%b%d" % (tag, number) for number in range(count)]


class BusyShard:
    """A client of one shard, in which all keys are written between any two requests. A GET_MANY stops at an `expiring`
    key until a GET has waited for it."""

    deadline_s = 4.0

    def __init__(self, expiring=(), size=0):
        self._router = self
        self.expiring, self.size = set(expiring), size
        self.requests = 0
        self.methods = Counter()
        self.written = []

    def owner(self, key):
        return 1

    async def _shards(self):
        return 1

    def row(self):
        return [b"%d" % self.requests + b" " * self.size, self.requests]

    async def _read(self, method, args, key):
        await trio.lowlevel.checkpoint()
        self.requests += 1
        self.methods[method] += 1
        if method is Method.TTL:
            return Reply(Code.OK, [None])
        if method is Method.GET:
            self.expiring.discard(key)
            return Reply(Code.OK, self.row())
        assert len(args[0]) <= MAX_PAGE_ROWS
        fit = max(1, MAX_PAGE_BYTES // len(self.row()[0]))
        later = [at >= fit or key in self.expiring for at, key in enumerate(args[0])]
        return Reply(Code.OK, [[[int(Code.LATER)] if one else [int(Code.OK), *self.row()] for one in later]])

    async def _transact(self, command):
        self.written.append(command)
        return TxnOutcome(True, [1] * len(command.steps))


def replies(client, *commands):
    return trio.run(ActionBatch(client, [TABLE[name].do(*words) for name, words in commands]).replies)


@pytest.mark.parametrize("expiring", [[], [b"0"], [b"1"], [b"7", b"b1", b"b90"]])
@pytest.mark.parametrize("count", [2, 60, 100, MAX_PAGE_ROWS])
def test_each_mget_of_a_pipeline_reads_one_moment(count, expiring):
    first, _, second = replies(
        BusyShard(expiring), (b"MGET", keys(count)), (b"GET", [b"a"]), (b"MGET", keys(count, b"b"))
    )
    assert len(first) == len(second) == count
    assert len(set(first)) == len(set(second)) == 1
    assert int(first[0]) <= int(second[0])


def test_an_mget_that_fits_one_reply_is_not_divided_because_of_its_neighbour():
    answers = replies(BusyShard(size=300_000), (b"MGET", keys(2)), (b"MGET", keys(2, b"b")))
    assert [len(set(values)) for values in answers] == [1, 1]


@pytest.mark.parametrize(("count", "size"), [(MAX_PAGE_ROWS + 1, 0), (7, 400_000), (3, MAX_PAGE_BYTES - 1)])
def test_an_mget_beyond_one_request_is_read_in_parts(count, size):
    [values] = replies(BusyShard(size=size), (b"MGET", keys(count)))
    assert len(values) == count and None not in values


def test_a_pipeline_of_small_mgets_is_one_request():
    client = BusyShard()
    replies(client, *[(b"MGET", keys(2))] * 30)
    assert client.requests == 1


def test_exists_reads_one_moment_and_a_pipeline_of_them_is_one_request():
    client = BusyShard()
    assert replies(client, *[(b"EXISTS", keys(2))] * 20, (b"EXISTS", keys(100))) == [2] * 20 + [100]
    assert client.requests == 1


def test_exists_stops_reading_values_that_are_large():
    client = BusyShard(size=400_000)
    assert replies(client, (b"EXISTS", keys(100))) == [100]
    assert client.methods[Method.TTL] > 90


async def test_keys_of_which_one_is_always_expiring_are_not_read_for_ever(autojump_clock):
    class AlwaysExpiring(BusyShard):
        async def _read(self, method, args, key):
            self.expiring = {b"1"}
            await trio.sleep(0.1)
            return await super()._read(method, args, key)

    with pytest.raises(Unavailable, match="at one moment"):
        await jobs._read_at_one_moment(AlwaysExpiring(), keys(3))


def test_a_del_is_one_transaction_if_it_fits_into_one():
    client = BusyShard()
    assert replies(client, (b"DEL", [b"a"]), (b"DEL", keys(MAX_STEPS))) == [1, MAX_STEPS]
    assert [len(command.steps) for command in client.written] == [1, MAX_STEPS]


# --- WATCH and expiry --------------------------------------------------------------------------------------------------

RENEW_LOCK = "1cac51482acf5858da00f6d685d68f886cd6b6b2"
EXTEND_LOCK = "f335028e570b0f7f958d558097d9857b8dd9b09b"
RENEWALS = [
    "EXPIRE k 900",
    "PEXPIRE k 900000 GT",
    "EXPIREAT k 9000000000",
    "PERSIST k",
    "GETEX k EX 900",
    "GETEX k PERSIST",
    f"EVALSHA {RENEW_LOCK} 1 k ann 900000",
    f"EVALSHA {EXTEND_LOCK} 1 k ann 900000 0",
]


@pytest.fixture(scope="module")
def shared():
    cluster = Cluster(1)
    yield cluster
    cluster.end()


@pytest.mark.parametrize("peer", [LEADER, OTHER])
@pytest.mark.parametrize("in_multi", [False, True])
def test_watch_notices_a_new_expiry(shared, peer, in_multi):
    with redis_client(shared, peer) as client:
        for renewal in RENEWALS[:-1] if in_multi else RENEWALS:  # the last script is not possible in MULTI
            client.set("k", "ann", ex=100)
            with client.pipeline() as cleaner:
                cleaner.watch("k")
                client.pipeline(transaction=in_multi).execute_command(*renewal.split()).execute()
                cleaner.multi()
                with pytest.raises(redis.WatchError):
                    cleaner.delete("k").execute()
            assert client.get("k") == b"ann", renewal
            assert not 0 <= client.ttl("k") <= 100, renewal

            client.delete("k")
            client.pipeline(transaction=in_multi).execute_command(*renewal.split()).execute()
            assert not client.exists("k"), renewal


def test_keys_that_a_block_writes_anyway_take_no_more_room(shared):
    with redis_client(shared) as client, client.pipeline() as pipe:
        pipe.mset(dict.fromkeys(keys(400), 1))
        for key in keys(400):
            pipe.expire(key, 900)
        assert pipe.execute() == [True] * 401
        for key in keys(170):
            pipe.getex(key, exat=9_000_000_000)
        assert pipe.execute() == [b"1"] * 170


def test_a_new_expiry_is_accepted_while_disks_are_short_of_space():
    grows = COMMAND_SPECS[Transact].grows
    assert not grows(join_steps(TABLE[b"EXPIRE"].do(b"k", b"9").steps))
    assert grows(Transact((Check(b"k", version=0),), (AppendStep(b"k", b""),)))
    assert grows(Transact((Check(b"k"),), (AppendStep(b"k", b"x"),)))
    assert grows(Transact((Check(b"k"),), (), (AppendStep(b"k", b""),)))
