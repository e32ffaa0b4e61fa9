"""A lone controller that runs in the test's process, from the same start as a real one."""

from __future__ import annotations

from contextlib import asynccontextmanager
from pathlib import Path

import trio
import trio.testing

from shardkv.ctrler.process import create_controller_directory, run_controller
from shardkv.errors import flatten_exception_group
from shardkv.store.engine import StoreError
from shardkv.tools import serve
from shardkv.tools.cluster.layout import Layout
from tests.support.waiting import LIMIT_S, eventually


class Peer:
    """A lone controller in the test's process."""

    def __init__(self, folder: Path, store: str) -> None:
        self.manifest = Layout(ctrl_peers=1, store=store).local_manifest()
        self.settings = self.manifest.settings(folder, 0, 0)
        self.directory, self.address = self.settings.directory, self.manifest.controllers[0]
        self.events, self.stop, self.error = [], trio.Event(), None
        create_controller_directory(self.settings)

    async def run(self) -> None:
        try:
            await serve._open_and_run_peer(
                run_controller, None, self.settings, on_event=self.events.append, stop=self.stop
            )
        except* StoreError as errors:
            self.error = str(flatten_exception_group(errors)[0])

    def starts(self) -> list[dict]:
        return [event for event in self.events if event["event"] == "recovered"]

    async def start_and_stop(self) -> None:
        self.error = None
        self.stop.set()
        await self.run()

    @asynccontextmanager
    async def running(self):
        """Start the peer, and wait until it leads or ends. The block ends when the peer has ended."""
        self.stop, self.error, before = trio.Event(), None, len(self.events)
        with trio.fail_after(LIMIT_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.run)
                await eventually(lambda: self.error or any(one["event"] == "leader" for one in self.events[before:]))
                yield self

    def has_said(self, words: str) -> bool:
        return any(words in str(event) for event in self.events)


def running(folder: Path, store: str = "kvraft"):
    """Create a peer, and see `Peer.running`."""
    return Peer(folder, store).running()
