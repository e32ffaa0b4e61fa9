"""Hit one of `savers` with real signals at random moments, and print how often its file was broken.

    python -m tests.tools.testkit.check_crashes.real_signals dump_json interrupt

Nothing of shardkv takes part. Each trial is a fork of this process.
"""

import atexit
import ctypes
import os
import random
import shutil
import signal
import struct
import sys
import tempfile
import time
from pathlib import Path

from tests.tools.testkit.check_crashes.savers import SAVERS

HITS = 300
SIGNALS = {"interrupt": signal.SIGINT, "kill": signal.SIGKILL}
INTERRUPTED = 130
timers = ctypes.CDLL("librt.so.1")


def send_later(number, delay_s):
    """Let the kernel send the signal. On a busy machine, another process would wake too late."""
    timer, event = ctypes.c_void_p(), struct.pack("Pii48x", 0, number, 0)
    assert timers.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(timer)) == 0
    assert timers.timer_settime(timer, 0, struct.pack("4l", 0, 0, *divmod(int(delay_s * 1e9) + 1, 10**9)), None) == 0


def run_and_signal(saver, number, delay_s):
    """Run the program in a fork. Return whether the signal came before its end."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert code in (0, INTERRUPTED, -signal.SIGKILL), code
        return code != 0
    saver.setup()
    try:
        send_later(number, delay_s)
        saver.action()
        os._exit(0)
    except KeyboardInterrupt:
        atexit._run_exitfuncs()  # the rest of Python's exit would cost more than the trial
    os._exit(INTERRUPTED)


def is_broken(saver):
    try:
        saver.check()
    except AssertionError, EOFError, ValueError:
        return True
    return False


def main(name, kind):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(folder := tempfile.mkdtemp())  # no `with`, which the forks would leave too
    outcomes, window_s = [], 0.001
    for _ in range(10 * HITS):
        for path in Path(folder).iterdir():
            path.unlink()
        if run_and_signal(SAVERS[name], SIGNALS[kind], random.uniform(0, window_s)):
            outcomes.append(is_broken(SAVERS[name]))
            window_s *= 1.02
        else:
            window_s *= 0.92  # it settles where a fifth of the signals are late, so it spans the program at any speed
        if len(outcomes) == HITS:
            break
    shutil.rmtree(folder)
    print(sum(outcomes), "of", len(outcomes))


if __name__ == "__main__":
    main(*sys.argv[1:])
