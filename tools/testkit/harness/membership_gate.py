"""Keeps a test's own calls from meeting a configuration that lacks a group only because a churn has removed or
paused it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.methods import ControllerMethod

RUNNING_CALLS_WAIT_S = 1.0
"""How long a churn waits for the test's calls, before it leaves the groups as they are."""
POLL_S = 0.02
"""The gate is polled, because a test may use its clients in another thread's event loop."""
_DEPEND_ON_THE_GROUPS = (ControllerMethod.QUERY, ControllerMethod.JOIN, ControllerMethod.LEAVE, ControllerMethod.MOVE)


class MembershipGate:
    """A gate that a churn closes while it makes groups leave and join, or pauses one."""

    def __init__(self) -> None:
        self.is_closed = False
        self.running_calls = 0

    @asynccontextmanager
    async def closed(self) -> AsyncIterator[bool]:
        """Hold the test's new calls back during the block. Yield whether its earlier ones have ended."""
        self.is_closed = True
        try:
            with trio.move_on_after(RUNNING_CALLS_WAIT_S):
                while self.running_calls:
                    await trio.sleep(POLL_S)
            yield not self.running_calls
        finally:
            self.is_closed = False


class GatedClient(ControllerClient):
    """A client whose queries and changes wait at `_gate`. Their deadlines begin afterwards."""

    _gate: MembershipGate | None = None

    async def _call(self, method: ControllerMethod, *args: Any, **options: Any) -> Any:
        if self._gate is None or method not in _DEPEND_ON_THE_GROUPS:
            return await self._call_now(method, *args, **options)
        while self._gate.is_closed:
            await trio.sleep(POLL_S)
        self._gate.running_calls += 1
        try:
            return await self._call_now(method, *args, **options)
        finally:
            self._gate.running_calls -= 1

    async def _call_now(self, *args: Any, **options: Any) -> Any:
        return await super()._call(*args, **options)
