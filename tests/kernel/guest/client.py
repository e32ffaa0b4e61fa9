"""A client that writes all the time. It runs outside the guest, so what it remembers survives the guest's power cut."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import shardkv
from tests.kernel.guest.qemu import WAIT_S
from tests.kernel.trial import Failed, progress, wait_for

PAUSE_S = 0.2


def _value(key: str) -> bytes:
    return key.encode() * 20


class Writer:
    def __init__(self, kv: shardkv.SyncClient) -> None:
        self.kv = kv
        self.acknowledged: list[str] = []
        self._prefix = f"{time.time_ns()}-"  # the keys of an earlier client must not hide a loss
        self._last_error: object = None
        self._longest_wait_s = 0.0

    def write_until(self, stop: threading.Event) -> None:
        last = time.monotonic()
        for number in itertools.takewhile(lambda _: not stop.wait(PAUSE_S), itertools.count()):
            key = f"{self._prefix}{number}"
            try:
                self.kv.put(key, _value(key), deadline_s=15)
            except shardkv.KvError as error:
                self._last_error = error
                continue
            self.acknowledged.append(key)
            self._longest_wait_s = max(self._longest_wait_s, time.monotonic() - last)
            last = time.monotonic()

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 10
        try:
            wait_for("ten more writes", lambda: len(self.acknowledged) >= goal, WAIT_S)
        except Failed as failure:
            raise Failed(f"{failure}; the client's last error was: {self._last_error}") from None

    def check(self, outage_s: float = math.inf) -> None:
        """The cluster must take writes, and have every key that it has acknowledged. Since the previous check, writes
        may have stopped for `outage_s` at a time."""
        self.wait_for_writes()
        if self._longest_wait_s > outage_s:
            raise Failed(f"writes have stopped for {self._longest_wait_s:.0f} s")
        expected = self.acknowledged.copy()
        stored = {row.key.decode(): row.value for row in self.kv.scan()}
        if lost := [key for key in expected if stored.get(key) != _value(key)]:
            raise Failed(f"{len(lost)} of {len(expected)} acknowledged keys are lost or wrong, first {lost[0]}")
        progress(
            f"  all {len(expected)} acknowledged keys are there; writes stopped for up to {self._longest_wait_s:.0f} s"
        )
        self._longest_wait_s = 0


@contextmanager
def writing(controllers: list[str], token: str, ca: str) -> Iterator[Writer]:
    """Write keys during the block, through one client, whatever happens to the cluster."""
    stop = threading.Event()
    try:
        with shardkv.connect_sync(controllers, token=token.strip(), ca=ca, deadline_s=WAIT_S / 5) as kv:
            writer = Writer(kv)
            thread = threading.Thread(target=writer.write_until, args=[stop], daemon=True)
            thread.start()
            try:
                yield writer
            finally:
                stop.set()
                thread.join()
    except shardkv.KvError as error:
        raise Failed(f"the client has got {type(error).__name__}: {error}") from None
