"""The processes of `test_faults`. A sharer logs each call before it begins and after it ends, so a kill leaves an
unknown outcome."""

import itertools
import json
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from operator import lt
from pathlib import Path
from random import Random

import shardkv
import shardkv.embedded  # loaded once, before the forks
from shardkv import txn
from tests.support.waiting import until

TTL_S = 0.5


class Sharer:
    def __init__(self, place: Path, name: int) -> None:
        self.kv = shardkv.open_sync(place / "store", shared=True, deadline_s=0.3)
        self.place, self.name, self.numbers = place, name, itertools.count()
        self.log = os.open(place / f"{name}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def note(self, **fields) -> None:
        os.write(self.log, json.dumps(fields).encode() + b"\n")

    def use_a_key(self, rng: Random) -> None:
        call, key = f"{self.name}/{next(self.numbers)}", f"k{rng.randrange(3)}"
        fields = {"client": str(self.name), "op": rng.choice(["get", "put"]), "key": key, "start": time.monotonic()}
        try:
            if fields["op"] == "put":
                self.note(call=call, **fields, value=call, end=None, result=None)
                fields |= {"value": call, "result": "ok", "now": self.kv.put(key, call.encode())}
            else:
                value, version = self.kv.get(key)
                fields |= {"value": value.decode(), "result": "ok", "now": version}
        except shardkv.NoKey:
            fields["result"] = "no key"
        self.note(call=call, **fields, end=time.monotonic())
        if rng.random() < 0.02:
            self.kv.put(f"large/{call}", bytes(100_000))
            self.note(large=f"large/{call}")

    def use_the_lock(self, rng: Random) -> None:
        with self.kv.lock("job", ttl=TTL_S, deadline_s=2) as lock:
            token, held = lock.token, lock.held
            self.note(token=token, sure_at=time.monotonic(), is_sure=not lock.lost)
            with suppress(FileNotFoundError):
                (self.place / "stop").unlink()  # only one holder gets this request
                signal.raise_signal(signal.SIGSTOP)
            for _ in range(3):
                accepted = bool(self.kv.txn(txn.append("tokens", b"%d " % token), when=[held], deadline_s=None))
                self.note(token=token, accepted=accepted, sure_at=time.monotonic(), is_sure=not lock.lost)
                self.use_a_key(rng)

    def repeat(self, work, rng: Random, parent: int) -> None:
        try:
            while os.getppid() == parent:
                with suppress(shardkv.Maybe, shardkv.Unavailable, shardkv.LockLost):
                    work(rng)
        except Exception as error:  # noqa: BLE001  # tidy: the test gets it
            self.note(error=repr(error))


def run(place: Path, name: int) -> None:
    """Until it is killed. The link `step` says by how many seconds the wall clock is off."""
    real_ns = time.time_ns
    time.time_ns = lambda: real_ns() + int((place / "step").readlink().name) * 10**9
    sharer = Sharer(place, name)
    threading.Thread(target=sharer.repeat, args=(sharer.use_the_lock, Random(name), os.getppid())).start()
    sharer.repeat(sharer.use_a_key, Random(name), os.getppid())


def _resume(pid: int, after_s: float) -> None:
    end = time.monotonic() + after_s
    until(lambda: time.monotonic() > end)
    os.kill(pid, signal.SIGCONT)


def inject_faults(place: Path, seed: int, count: int) -> None:
    """Run four sharers. Between two faults they make progress, and at the end all are killed."""
    rng, names = Random(seed), itertools.count()

    def start() -> tuple[int, Path]:
        name = next(names)
        (place / f"{name}.log").touch()
        if not (pid := os.fork()):
            try:
                run(place, name)
            finally:
                os._exit(1)
        return pid, place / f"{name}.log"

    def kill(pid: int) -> None:
        os.kill(pid, signal.SIGKILL)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL, "it had ended by itself"

    def progress(words: bytes) -> list[int]:
        return [log.read_bytes().count(words) for _, log in running]

    def wait_for_progress() -> None:
        calls, turns = progress(b'"ok"'), progress(b'"accepted": true')
        until(lambda: all(map(lt, calls, progress(b'"ok"'), strict=False)) and progress(b'"accepted": true') != turns)

    def stop_a_holder() -> None:
        refused = progress(b'"accepted": false')
        (place / "stop").touch()
        until(lambda: not (place / "stop").exists())
        _resume(os.waitpid(-1, os.WUNTRACED)[0], 1.5 * TTL_S)
        until(lambda: progress(b'"accepted": false') != refused)

    (place / "step").symlink_to("0")
    running = [start() for _ in range(4)]
    try:
        for number in range(count):
            wait_for_progress()
            (place / "next").symlink_to(str(rng.choice([-86_400, -5, 0, 5, 86_400])))
            (place / "next").replace(place / "step")
            victim = rng.randrange(4)
            if number % 3:
                kill(running.pop(victim)[0])
                running.append(start())
            elif number % 9:
                os.kill(running[victim][0], signal.SIGSTOP)
                _resume(running[victim][0], rng.uniform(0, 1.2) * TTL_S)
            else:
                stop_a_holder()
        wait_for_progress()
    finally:
        for pid, _ in running:
            kill(pid)


if __name__ == "__main__":
    inject_faults(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
