"""Programs that use a client at their exit, or after a fork."""

from __future__ import annotations

import subprocess
import sys

from tests.shardkv.served import LIMIT_S

LAST_WORDS = """
import atexit, logging, sys, threading, time

class Last:
    def __del__(self):
        for thread in daemons:
            thread.join()

def for_ever(call):
    while True:
        call()
        time.sleep(0.001)

class Handler(logging.Handler):
    def flush(self):
        print(*kv.put_many({"log": b""}))

handler = Handler()
atexit.register(lambda: print(kv.add("n"), *kv.get_many(["n"])))
import shardkv
kv = getattr(shardkv, sys.argv[1])(sys.argv[2])
kv.add("n")
calls = [kv.watch("none").__next__, lambda: kv.get("n"), lambda: kv.add("other")]
daemons = [threading.Thread(target=for_ever, args=[call], daemon=True) for call in calls]
for thread in daemons:
    thread.start()
atexit.register(id, Last())  # dropped after the clients are closed
"""

FIRST_CALL_AT_EXIT = """
import atexit, sys

@atexit.register
def save():
    import shardkv
    print(getattr(shardkv, sys.argv[1])(sys.argv[2]).put("saved", b""))
"""

MADE_BEFORE_A_FORK = """
import gc, os, sys
import shardkv

kv, dropped = (getattr(shardkv, sys.argv[1])(sys.argv[2]) for _ in range(2))
if sys.argv[1] == "connect_sync":
    kv.get("k", None), dropped.get("k", None)
lock, watch, rows = kv.lock("job", ttl=60), kv.watch("k"), kv.scan(prefix="k")
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
    print(dropped.get("k").version)
else:
    del dropped
    gc.collect()
    with lock:
        print(kv.put("k", b"v", lock=lock), next(watch).version, len(list(rows)), flush=True)
        if not (child := os.fork()):
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0 and kv.get("job").version == lock.token
"""

PROGRAMS = [(LAST_WORDS, "2 n\nlog\n"), (FIRST_CALL_AT_EXIT, "1\n"), (MADE_BEFORE_A_FORK, "1 1 1\n1\n")]


_FORGET_WAITING_THREADS = "ctypes.PYFUNCTYPE(None)(('_PyParkingLot_AfterFork', ctypes.pythonapi))()"
FORK_IN_C = f"lambda: ctypes.PyDLL(None).fork() or {_FORGET_WAITING_THREADS} or 0"
"""The source of a function that forks without Python's hooks. The child only empties CPython's table of waiting threads.
That table points into the stacks of the parent's threads, so the child could crash once a new thread reuses one."""


def program_output(program: str, *args: object, python: str = sys.executable) -> str:
    """What a program prints. It must end well, and without a warning."""
    warnings = ["-W", "error", "-W", "ignore:This process:DeprecationWarning", "-W", "ignore:The global interpreter"]
    command = [python, *warnings, "-c", program, *map(str, args)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout
