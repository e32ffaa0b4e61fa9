"""A shared store, with a client here and one in another process."""

import ast
import os
import subprocess
import sys

import pytest

import shardkv

OTHER = """
import os, resource, shutil, signal, sys, time, shardkv
from shardkv.peer import kvsrv
from shardkv.store.failpoints import arm
kv = shardkv.open_sync(sys.argv[1], shared=True, deadline_s=60)
for line in sys.stdin:
    try:
        print(repr(eval(line)), flush=True)
    except shardkv.KvError as error:
        print(repr(f"{type(error).__name__}: {error}"), flush=True)
"""


class Other(subprocess.Popen):
    """A process that evaluates expressions. Its `kv` opens the store at the first call."""

    def send(self, expression):
        print(expression, file=self.stdin, flush=True)

    def __call__(self, expression):
        self.send(expression)
        return ast.literal_eval(self.stdout.readline())

    def stop_in_a_commit(self, key):
        self("kvsrv.CLIENT_WRITE_FAILPOINTS.commit.set('stops', lambda: signal.raise_signal(signal.SIGSTOP))")
        self.send(f"kv.put({key!r}, b'')")
        assert os.WIFSTOPPED(os.waitpid(self.pid, os.WUNTRACED)[1])


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "notes"


@pytest.fixture
def kv(folder):
    with shardkv.open_sync(folder, shared=True, deadline_s=60) as client:
        yield client


@pytest.fixture
def other(folder):
    with Other(
        [sys.executable, "-c", OTHER, folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        yield process
        process.kill()


def store_of(kv):
    return kv.opened()._router.rpc._store
