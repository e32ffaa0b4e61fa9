"""Tell a program that forgets `async with` what to write instead. Python's own message names an inner class."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import Any, Generic, NoReturn, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def only_async_with(call: Callable[P, AbstractAsyncContextManager[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """For `shardkv.NAME`, beside which there is a `shardkv.NAME_sync`."""

    @wraps(call)
    def opening(*args: P.args, **kwargs: P.kwargs) -> AbstractAsyncContextManager[T]:
        return _Opening(call(*args, **kwargs), call.__name__)

    return opening


class _Opening(Generic[T]):
    def __init__(self, manager: AbstractAsyncContextManager[T], name: str) -> None:
        self._manager = manager
        self._advice = (
            f"write `async with shardkv.{name}(...) as kv`, or without async `with shardkv.{name}_sync(...) as kv`"
        )

    async def __aenter__(self) -> T:
        return await self._manager.__aenter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._manager.__aexit__(*error)

    def __enter__(self) -> NoReturn:
        raise TypeError(f"this needs `async with`: {self._advice}")

    def __exit__(self, *error: Any) -> None:
        """Python looks for it before it calls `__enter__`."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"there is no {name!r} before the client is open: {vars(self).get('_advice')}")
