"""Errors of client calls, and what helps to tell them."""

from __future__ import annotations

from shardkv.errors import flatten_exception_group


def test_the_errors_in_groups_of_groups_come_in_their_order() -> None:
    one, two, three = KeyError("1"), ValueError("2"), SystemExit(3)
    assert flatten_exception_group(
        BaseExceptionGroup("a", [ExceptionGroup("b", [one, ExceptionGroup("c", [two])]), three])
    ) == [
        one,
        two,
        three,
    ]
    assert flatten_exception_group(one) == [one]
