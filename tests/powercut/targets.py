"""What can be recorded, as a folder that holds all of a recording, so that a state of it can be looked at again later.

recording.json   {"target", "seed", "planted", "root", "setup"}
trace            what strace wrote
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import trio

from shardkv.tools.testkit.powercut.campaign import PromiseTracker, RecordedProgram
from shardkv.tools.testkit.powercut.recording import read_recording
from shardkv.tools.testkit.powercut.strace import record
from tests.powercut.child import Child
from tests.powercut.lists import ListsWitness
from tests.powercut.peer import RECORDED, PeerWitness, drive
from tests.powercut.peer_load import GID
from tests.powercut.store import StoreWitness

STATES = {"store": 2500, "folder": 1500, "shared": 1500, "peer": 1500, "lists": 1500}
"""How many different states a campaign looks at, unless told otherwise."""
ROOT_NAME = "disk"
MARKS_FILE = "marks"
"""The name of the file of marks, beside the recorded directory."""
ABOUT, TRACE = "recording.json", "trace"
STORE_S = 120.0
"""The longest that the recording of a store may take."""


def make_recording(target: str, folder: Path, seed: int, planted: str = "") -> None:
    """Run the program of a target under strace and leave its recording in `folder`, which is there and empty. Raises
    `BadTrace`, `FileNotFoundError` without strace."""
    about = {"target": target, "seed": seed, "planted": planted, **_MAKERS[target](folder, seed, planted)}
    (folder / ABOUT).write_text(json.dumps(about, indent=1) + "\n", encoding="utf-8")


def read(folder: Path) -> tuple[RecordedProgram, str]:
    """A recording that was made, and the name of the bug that was planted in the program, or "". Raises `OSError`,
    `ValueError` if it is none, `BadTrace`."""
    about = json.loads((folder / ABOUT).read_text(encoding="utf-8"))
    recording = read_recording(folder / TRACE, Path(about["root"]), Path(about["root"]).parent / MARKS_FILE)
    target, setup = about["target"], {**about["setup"], "planted": about["planted"]}
    recorded = RecordedProgram(target, about["seed"], recording, _WITNESSES[target], partial(Child, target, setup))
    return recorded, about["planted"]


def _program(module: str, folder: Path, seed: int, planted: str) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="powercut-") as working:
        root = Path(working).resolve() / ROOT_NAME
        root.mkdir()
        program = [sys.executable, "-m", module, str(root), str(root.parent / MARKS_FILE)]
        record(folder / TRACE, [*program, str(seed), *([planted] if planted else [])], STORE_S)
    return {"root": str(root), "setup": {"seed": seed}}


def _peer(folder: Path, seed: int, planted: str) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="powercut-") as working:
        others = Path(working).resolve()
        root = others / ROOT_NAME
        root.mkdir()
        ports, numbers = trio.run(drive, others, root, others / MARKS_FILE, folder / TRACE, seed, planted)
    name = f"server-{GID}-{RECORDED}"
    return {"root": str(root), "setup": {"name": name, "peer": RECORDED, "ports": ports, "numbers": numbers}}


_MAKERS: dict[str, Callable[[Path, int, str], dict[str, Any]]] = {
    "store": partial(_program, "tests.powercut.store_load"),
    "folder": partial(_program, "tests.powercut.folder"),
    "shared": partial(_program, "tests.powercut.shared"),
    "peer": _peer,
    "lists": partial(_program, "tests.powercut.lists_load"),
}
_WITNESSES: dict[str, Callable[[], PromiseTracker]] = {
    "store": StoreWitness,
    "folder": StoreWitness,
    "shared": StoreWitness,
    "peer": lambda: PeerWitness(RECORDED),
    "lists": ListsWitness,
}
