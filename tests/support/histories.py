"""A right and a wrong history in Jepsen's format, and readers for single formats."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from shardkv.tools.testkit.history.edn import read_edn
from shardkv.tools.testkit.history.history import KV_OP_NAMES, STRICT_JSON_DECODER, BadHistory, Op, parse_op
from shardkv.tools.testkit.history.jepsen import EventConverter
from shardkv.tools.testkit.history.search import Model

REGISTER = """\
{:type :invoke, :f :read, :value nil, :process 0, :time 1000000, :index 0}
{:type :ok, :f :read, :value nil, :process 0, :time 2000000, :index 1}
{:type :info, :f :start, :value "cut off [n1 n2]", :process :nemesis, :time 2500000, :index 2}
{:type :invoke, :f :write, :value 3, :process 1, :time 3000000, :index 3}
{:type :invoke, :f :cas, :value [3 4], :process 2, :time 3500000, :index 4}
{:type :info, :f :write, :value 3, :process 1, :time 4000000, :index 5, :error :timeout}
{:type :ok, :f :cas, :value [3 4], :process 2, :time 5000000, :index 6}
{:type :invoke, :f :cas, :value [0 1], :process 0, :time 5500000, :index 7}
{:type :fail, :f :cas, :value [0 1], :process 0, :time 5600000, :index 8}
{:type :invoke, :f :read, :value nil, :process 0, :time 6000000, :index 9}
"""
RIGHT = REGISTER + "{:type :ok, :f :read, :value 4, :process 0, :time 7000000, :index 10}\n"
WRONG = REGISTER + "{:type :ok, :f :read, :value 3, :process 0, :time 7000000, :index 10}\n"


def read_history(lines: Iterable[str], ops: Iterable[str] = KV_OP_NAMES) -> Iterator[Op]:
    """Read the operations of a file. Empty lines are skipped. `ops` are the names that operations may have; if there
    are none, every name is allowed. Raises `BadHistory`."""
    names = tuple(ops)
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            row = STRICT_JSON_DECODER.decode(line)
            if not isinstance(row, dict):
                raise BadHistory("no JSON object")
            yield parse_op(row, names)
        except (ValueError, TypeError, RecursionError) as error:
            raise BadHistory(f"line {number}: {error}") from error


def read_jepsen(text: str, model: Model, *, by_key: bool = False) -> list[Op]:
    """Read the operations of a `history.edn`. See `EventConverter`."""
    return EventConverter(read_edn(text), model, by_key=by_key).ops
