"""`shardkv lock` and the processes of its command: signals, a terminal, and the death of the holder or the guard."""

from __future__ import annotations

import fcntl
import os
import random
import re
import select
import shlex
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.tools.cli.lock import lock
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import is_locked, session_pids
from tests.support.campaigns import CAMPAIGN
from tests.support.waiting import LIMIT_S, until

pytestmark = [pytest.mark.process, pytest.mark.linux("shardkv lock")]

LOCK = shlex.join([sys.executable, "-m", "shardkv.tools.cli.main", "lock"])
ENDING_SIGNALS = [signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2]

WORKER = """
import fcntl, os, signal, sys, time
busy = open("busy", "w")
fcntl.flock(busy, fcntl.LOCK_EX)
wanted = {signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("working", flush=True)
while True:
    os.write(1, f"got {signal.sigwaitinfo(wanted).si_signo}\\n".encode())
    if sys.argv[1:]:
        time.sleep(float(sys.argv[1]))
        break
"""
"""A program that keeps the file `busy` locked. It ends its argument's seconds after a signal, or else never."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    cluster = LocalCluster(tmp_path_factory.mktemp("lock") / "c")
    try:
        trio.run(cluster.up, Layout(ctrl_peers=1, groups=1, replicas=1, shards=1))
        yield cluster.folder
    finally:
        trio.run(cluster.kill_all)


@pytest.fixture(autouse=True)
def place(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHARDKV_DIR", str(folder))
    Path("worker.py").write_text(WORKER)
    Path("job").write_text(f'ulimit -c 0; {shlex.quote(sys.executable)} -S worker.py "$@"; echo finished')
    with shardkv.connect_sync(folder) as kv, suppress(shardkv.NoKey):
        kv.delete("job")


class Session:
    """A shell's command line in a session of its own, which writes to a terminal. Only with `has_terminal` is that
    its controlling terminal."""

    def __init__(self, line: str, has_terminal: bool) -> None:
        def prepare() -> None:
            for number in (*ENDING_SIGNALS, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):
                signal.signal(number, signal.SIG_DFL)  # pytest may run in the background, or under nohup
            if has_terminal:
                fcntl.ioctl(1, termios.TIOCSCTTY, 0)

        self.terminal, self.other_side = os.openpty()
        self.shown = ""
        # bash takes a terminal that is its input at the start as its controlling terminal.
        streams = {"stdin": subprocess.DEVNULL, "stdout": self.other_side, "stderr": self.other_side}
        words = ["bash", "-c", f"exec <&1; {line}"]
        self.process = subprocess.Popen(words, start_new_session=True, preexec_fn=prepare, **streams)

    def type(self, text: str) -> None:
        os.write(self.terminal, text.encode())

    def expect(self, pattern: str) -> re.Match[str]:
        """Wait until the terminal has shown `pattern`."""
        while not (found := re.search(pattern, self.shown)):
            assert select.select([self.terminal], [], [], LIMIT_S)[0], f"no {pattern!r} in {self.shown!r}"
            self.shown += os.read(self.terminal, 4096).decode()
        return found

    def wait(self) -> int:
        return self.process.wait(LIMIT_S)


@contextmanager
def session(line: str, has_terminal: bool = True) -> Iterator[Session]:
    started = Session(line, has_terminal)
    try:
        yield started
    finally:
        for pid in session_pids(started.process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        started.wait()
        os.close(started.terminal)
        os.close(started.other_side)


def is_held(folder: Path) -> bool:
    with shardkv.connect_sync(folder) as kv:
        return any(row.key == b"job" for row in kv.scan())


def is_busy() -> bool:
    return is_locked(Path("busy"))


def overlaps_with_the_next_job(folder: Path) -> bool:
    with shardkv.connect_sync(folder) as kv, kv.lock("job", ttl=60, deadline_s=LIMIT_S):
        return is_busy()


@pytest.mark.parametrize(
    ("line", "name", "ttl", "command"),
    [
        ("job put k --ttl 5 --json -h", "job", 60, "put k --ttl 5 --json -h"),
        ("job --ttl 9 put --ttl 5", "job", 9, "put --ttl 5"),
        ("--ttl=9 --json job --wait 0 git log -- file", "job", 9, "git log -- file"),
        ("job --ttl 9 -- put --ttl 5", "job", 9, "put --ttl 5"),
        ("--ttl 9 -- -job put --ttl 5", "-job", 9, "put --ttl 5"),
        ("-- -job -- git log -- file", "-job", 60, "git log -- file"),
        ("- --dir -- put --ttl 5", "-", 60, "put --ttl 5"),
    ],
)
def test_the_options_end_where_the_command_begins(line: str, name: str, ttl: int, command: str) -> None:
    parsed = lock.make_context("lock", line.split()).params
    assert (parsed["name"], parsed["ttl"], " ".join(parsed["command"])) == (name, ttl, command)


@pytest.mark.slow
def test_the_command_gets_the_descriptors_of_the_caller_and_no_others() -> None:
    command = "sh -c 'cat $0 >&7; ls /proc/self/fd >&7' <(echo hi)"
    with session(f"{command} 7> plain; {LOCK} job {command} 7> locked") as job:
        assert job.wait() == 0
    assert Path("locked").read_text() == Path("plain").read_text()


# --- signals ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_terminal", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_after_a_signal_the_lock_is_held_until_the_last_process_has_ended(folder: Path, has_terminal: bool) -> None:
    with session(f"exec {LOCK} job -- sh job", has_terminal) as job:
        job.expect("working")
        job.process.terminate()
        job.expect("got 15")
        worker = int(job.expect(r"the lock is held until .*: kill -9 (\d+)\r")[1])
        assert is_held(folder)
        job.process.send_signal(signal.SIGINT)  # it does not come from the keyboard, so it is passed on
        job.expect("got 2")
        os.kill(worker, signal.SIGKILL)
        assert job.wait() == 128 + signal.SIGTERM
        assert not is_held(folder)


@pytest.mark.slow
def test_a_shell_that_traps_a_signal_and_exits_keeps_the_lock_for_its_child(folder: Path) -> None:
    command = f"trap 'exit 143' TERM; echo shell $$.; {shlex.quote(sys.executable)} -S worker.py & wait"
    with session(f"{LOCK} job -- bash -c {shlex.quote(command)}; echo code $?; read line") as job:
        job.expect("working")
        os.kill(int(job.expect(r"shell (\d+)\.")[1]), signal.SIGTERM)
        worker = job.expect(r"kill -9 (\d+)\r|code")[1]
        assert is_held(folder)
        os.kill(int(worker), signal.SIGKILL)
        job.expect("code 143")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("send", "number", "command", "has_terminal"),
    [
        (os.kill, signal.SIGKILL, "sh job", False),
        (os.kill, signal.SIGSTOP, "sh job", True),
        (os.killpg, signal.SIGKILL, "timeout 600 sh job", True),  # `timeout` begins a process group
    ],
)
def test_the_job_of_a_killed_or_stopped_holder_ends_before_the_next_begins(folder, send, number, command, has_terminal):
    with session(f"trap '' HUP; exec {LOCK} job --ttl 4 -- {command}", has_terminal) as job:
        job.expect("working")
        send(job.process.pid, number)
        assert not overlaps_with_the_next_job(folder)


@pytest.mark.slow
def test_the_holder_ends_the_job_if_the_guard_is_killed(folder: Path) -> None:
    with session(f"exec {LOCK} job --ttl 6 -- sh -c 'echo guard $PPID.; . ./job'") as job:
        job.expect("working")
        os.kill(int(job.expect(r"guard (\d+)\.")[1]), signal.SIGKILL)
        assert not overlaps_with_the_next_job(folder)
        assert job.wait() == 3
        job.expect("the process that guards the command has died")


@pytest.mark.slow
def test_the_death_of_the_guard_spares_the_orphan_of_a_helper_that_the_holder_has_inherited(folder: Path) -> None:
    os.mkfifo("go")
    helper = "(read line < go; (sleep 600 & echo $! > other); echo orphaned) &"
    with session(f"{helper} exec {LOCK} job --ttl 6 -- sh -c 'echo guard $PPID.; . ./job'", False) as job:
        job.expect("working")
        Path("go").write_text("\n")
        job.expect("orphaned")
        os.kill(int(job.expect(r"guard (\d+)\.")[1]), signal.SIGKILL)
        assert job.wait() == 3 and not is_busy()
        assert Path(f"/proc/{int(Path('other').read_text())}/cmdline").read_bytes()  # a zombie has none


@pytest.mark.slow
def test_a_lost_lock_ends_the_job_at_a_terminal_but_not_its_pager(folder: Path) -> None:
    with session(f"{LOCK} job --ttl 4 -- sh job | (cat; echo the pager lives)") as job:
        job.expect("working")
        with shardkv.connect_sync(folder) as kv:
            kv.delete("job")
        job.expect("(?s)was lost, so the command was ended.*the pager lives")
        assert not is_busy()


@pytest.mark.slow
def test_a_loss_that_only_the_release_finds_fails_the_command(folder: Path) -> None:
    with session(f"exec {LOCK} job --ttl 600 -- sh -c 'echo working; read line'") as job:
        job.expect("working")
        with shardkv.connect_sync(folder) as kv:
            kv.delete("job")
        job.type("\n")
        job.expect("was lost, so the command may not have run alone. Its exit code was 0")
        assert job.wait() == 3


@pytest.mark.slow
def test_a_job_runs_for_longer_than_the_ttl() -> None:
    with session(f"exec {LOCK} job --ttl 4 -- sleep 4") as job:
        assert job.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_wait_for_the_lock(folder: Path, number: signal.Signals) -> None:
    with shardkv.connect_sync(folder) as kv, kv.lock("job", ttl=60), session(f"exec {LOCK} job -- touch ran") as job:
        until(lambda: len(list(Path(f"/proc/{job.process.pid}/task").iterdir())) > 1)  # the thread for signals
        job.process.send_signal(number)
        assert job.wait() in (128 + number, -number)
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed < 3 else CAMPAIGN) for seed in range(100)]
)
def test_no_two_jobs_overlap_under_random_signals(folder: Path, seed: int) -> None:
    rng = random.Random(seed)
    number = rng.choice([*ENDING_SIGNALS, signal.SIGALRM, *[signal.SIGKILL] * 4])
    send, has_terminal = rng.choice([os.kill, os.killpg]), rng.random() < 0.5
    command = rng.choice(["sh job", "timeout 600 sh job", "sh -c '(sh job \"$0\" &); exec sleep 600'"])
    # A worker that needs longer than the ttl must be killed. That is done only if the holder dies.
    cleanup_s = 0.5 if number in ENDING_SIGNALS else rng.choice([0.1, 600])
    line = f"ulimit -c 0; exec {LOCK} job --ttl 4 -- {command} {cleanup_s} {rng.choice(['', '< /dev/null'])}"
    with session(line, has_terminal) as job:
        job.expect("working")
        send(job.process.pid, number)
        assert not overlaps_with_the_next_job(folder)


@pytest.mark.slow
@pytest.mark.parametrize("has_terminal", [False, True])
def test_a_command_that_ends_by_itself_may_leave_a_daemon(folder: Path, has_terminal: bool) -> None:
    line = f"{LOCK} job -- sh -c 'sh job & read line'; echo code $?; read line"
    with session(line, has_terminal) as job:
        job.expect("working")
        job.type("\n")
        job.expect("code 0")
        assert is_busy() and not is_held(folder) and "got" not in job.shown


@pytest.mark.slow
def test_a_signal_spares_a_daemon_in_its_own_session() -> None:
    with session(f"exec {LOCK} job -- sh -c 'setsid sh job & echo daemon $!.; wait'") as job:
        daemon = int(job.expect(r"daemon (\d+)\.")[1])
        try:
            job.expect("working")
            job.process.terminate()
            assert job.wait() == 128 + signal.SIGTERM and is_busy()
        finally:
            os.killpg(daemon, signal.SIGKILL)


# --- at a terminal ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_command_with_redirected_input_and_its_pager_can_both_use_the_terminal() -> None:
    command = "sh -c 'stty -echo < /dev/tty; echo password? >&2; read word < /dev/tty; echo $(cat) $word; cat pipe'"
    pager = "(read line; echo more? $line; read key < /dev/tty; echo key $key > pipe; cat)"
    os.mkfifo("pipe")
    with session(f"set -m; echo data | {LOCK} job -- {command} | {pager}") as job:
        job.expect(r"password\?")
        job.type("secret\n")
        job.expect(r"more\? data secret")
        job.type("q\n")
        job.expect("key q")
        assert job.wait() == 0


@pytest.mark.slow
def test_ctrl_c_reaches_the_job_once_and_ends_the_calling_script(folder: Path) -> None:
    with session(f"{LOCK} job -- sh -c 'sh -c \"$0\" & wait' 'exec {sys.executable} worker.py'; echo next") as job:
        job.expect("working")
        job.type("\x03")
        worker = int(job.expect(r"the lock is held until .*: kill -9 (\d+)\r")[1])
        assert job.shown.count("got 2") == 1 and is_held(folder)
        os.kill(worker, signal.SIGKILL)
        assert job.wait() == -signal.SIGINT
        assert not is_held(folder)


@pytest.mark.slow
def test_ctrl_z_stops_the_job_and_fg_resumes_it() -> None:
    command = "sh -c 'echo job $$.; read word; echo read $word'"
    with session(f"set -m; {LOCK} job -- {command}; echo code $?; read line; fg") as job:
        pid = job.expect(r"job (\d+)\.")[1]
        job.type("\x1a")
        job.expect(f"code {128 + signal.SIGTSTP}")
        until(lambda: "T (stopped)" in Path(f"/proc/{pid}/status").read_text())
        job.type("\nthis\n")
        job.expect("read this")
        assert job.wait() == 0


@pytest.mark.slow
def test_a_job_that_stays_stopped_is_ended_before_its_lock_expires(folder: Path) -> None:
    with session(f"set -m; {LOCK} job --ttl 4 -- sh job; read line; fg") as job:
        job.expect("working")
        job.type("\x1a")
        assert not overlaps_with_the_next_job(folder)
        job.type("\n")
        job.expect("was lost, so the command was ended")
        assert job.wait() == 3
