"""`python -m tests.fuzz.odd_values` prints how input with values of wrong types is answered, one line for each input.

Every value in the examples of the fuzzer, and in calls that read, is replaced by values of other types. The answer must
be one of our errors. `make fast` may not change any line: compiled code checks types by itself, and would raise
`TypeError`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import cbor2

from tests.fuzz.targets import AT, READS, TARGETS, serving_machine
from tests.shardkv.boxes import checked_read

ODD: tuple[Any, ...] = (
    None,
    True,
    -1,
    0,
    7,
    1 << 63,
    1 << 80,
    0.5,
    "text",
    b"",
    b"bytes",
    b"x" * 500,
    [],
    [[]],
    {1: 2},
)


def changed(value: Any) -> Iterator[Any]:
    """The value with one part of it, or all of it, replaced."""
    yield from ODD
    if isinstance(value, list):
        yield value[:-1]
        yield [*value, 0]
        for place, item in enumerate(value):
            for other in changed(item):
                yield [*value[:place], other, *value[place + 1 :]]


def decoded() -> Iterator[str]:
    """What the decoders of requests, replies, messages and commands say."""
    for name in ("frames", "commands"):
        target = TARGETS[name]
        for example in target.examples:
            try:
                value = cbor2.loads(example[1:])
            except cbor2.CBORDecodeError:
                continue  # it begins with the length of a frame
            for other in changed(value):
                try:
                    target.read(example[:1] + cbor2.dumps(other))
                    yield f"{name} {other!r:.200}: read"
                except target.expected as error:
                    yield f"{name} {other!r:.200}: {type(error).__name__} {error}"


def served() -> Iterator[str]:
    """What a state machine replies to calls and commands, and the hash of its state in the end."""
    machine, engine = serving_machine(4)
    with engine.write() as txn:
        for example in TARGETS["commands"].examples:
            if example[0] == 0:
                for other in changed(cbor2.loads(example[1:])):
                    yield f"apply {other!r:.200}: {machine.apply(txn, cbor2.dumps(other), AT, 2).hex()}"
        machine.settle(txn)
        for method, args in READS.items():
            for other in changed(args):
                yield f"{method.name} {other!r:.200}: {checked_read(machine, txn, method, other, 5)!r:.200}"
        yield f"state {machine.state_hash(txn).hex()}"


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for lines in (decoded(), served()) for line in lines)
