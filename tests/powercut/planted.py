"""Bugs of durability to be planted in the program that is recorded: each one must be found by a power cut."""

from __future__ import annotations

from tests.mutants.catalogue import MUTANTS
from tests.mutants.planting import Edit, Mutant

_ENGINE = "shardkv.store.lmdb_engine"
_SYNCED = "            metasync=True,\n            sync=not create,\n"
_RENAMED = "            temporary.rename(path)\n"

STORE = (
    Mutant(
        "commits-without-sync",
        "a commit returns while its pages are in memory only (LMDB's MDB_NOSYNC)",
        (Edit(_ENGINE, _SYNCED, "            metasync=True,\n            sync=False,\n"),),
    ),
    Mutant(
        "commits-without-metasync",
        "the pages are synced, the meta page that makes them count is not (LMDB's MDB_NOMETASYNC)",
        (Edit(_ENGINE, _SYNCED, "            metasync=False,\n            sync=not create,\n"),),
    ),
    Mutant(
        "created-under-its-name",
        "a crash in the middle leaves a directory under the real name that cannot be opened: LMDB creates its file in place",
        (
            Edit(_ENGINE, "temporary = path.with_name(path.name + TEMPORARY_SUFFIX)", "temporary = path"),
            Edit(_ENGINE, "            undo.callback(shutil.rmtree, temporary, ignore_errors=True)\n", ""),
        ),
    ),
    Mutant(
        "parent-not-synced",
        "an environment whose creation was reported is gone after a crash: the directory around it was not synced",
        (Edit(_ENGINE, "            temporary.rename(path)\n            sync_directory(path.parent)\n", _RENAMED),),
    ),
    Mutant(
        "shrunk-without-sync",
        "a copy without free pages takes the file's name before it is durable",
        (
            Edit(
                _ENGINE,
                "            sync_file(copy)\n        except lmdb.Error, OSError:",
                "        except lmdb.Error, OSError:",
            ),
        ),
    ),
    Mutant(
        "shrunk-name-not-synced",
        "commits go to the copy while the file's name may still lead to the old one",
        (
            Edit(
                _ENGINE,
                "    (path / SHRINK_COPY_FILE).unlink(missing_ok=True)\n    sync_directory(path)\n",
                "    (path / SHRINK_COPY_FILE).unlink(missing_ok=True)\n",
            ),
        ),
    ),
    Mutant(
        "acknowledged-before-the-commit",
        "a commit is reported when its job has run, not when its transaction has ended",
        (
            Edit(
                "shardkv.store.writer",
                "            job.step.commit.reach()\n",
                "            job.step.commit.reach()\n"
                "            self._done.append((job.on_done, result))\n"
                "            self._call_soon(self._report_done)\n",
            ),
            Edit(
                "shardkv.store.writer",
                "            self._done.append((job.on_done, result))\n            if self._awaited:\n",
                "            if self._awaited:\n",
            ),
        ),
    ),
)

PEER = tuple(
    MUTANTS[name]
    for name in (
        "vote-before-its-save",
        "candidacy-before-its-save",
        "acknowledged-before-its-save",
        "compaction-past-the-durable-applied",
        "compaction-without-its-base",
        "intent-dropped-at-start",
    )
)
"""Bugs of the catalogue that only a crash shows."""

_SMALL_FILES = "shardkv.peer.small_files"

LISTS = (
    Mutant(
        "small-file-not-synced",
        "a new list takes the file's name before its contents are durable",
        (Edit("shardkv.peer.atomic_file", "            run_sync(lambda: sync_descriptor(handle))\n", ""),),
    ),
    Mutant(
        "small-file-name-not-synced",
        "a power cut brings the old list back: the directory was not synced",
        (Edit(_SMALL_FILES, "    run_sync(lambda: sync_directory(file.parent))\n", ""),),
    ),
    Mutant(
        "epoch-before-its-list",
        "after a power cut, the tokens from before a rebuild count as those of the new controllers",
        (Edit(_SMALL_FILES, "key=lambda name: name == EPOCH_FILE", "key=lambda name: name != EPOCH_FILE"),),
    ),
)

_BY_TARGET = {"store": STORE, "peer": PEER, "lists": LISTS}
PLANTED: dict[str, Mutant] = {mutant.name: mutant for mutants in _BY_TARGET.values() for mutant in mutants}
TARGET_OF = {mutant.name: target for target, mutants in _BY_TARGET.items() for mutant in mutants}
"""Which program shows each. (A peer has a store, and shows those of the store, too.)"""
