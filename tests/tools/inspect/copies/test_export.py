"""Export, import, copy: what comes out is what went in, and a damaged file or a name that is taken is refused."""

from __future__ import annotations

import io
import random
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import LOG_TABLES, append_entries
from shardkv.raftlog.types import LogId
from shardkv.store.data_file import read_file_sizes
from shardkv.store.engine import CannotOpen, FormatMismatch, StoreError
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.backup.frames import FrameWriter
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.inspect.copies.export import (
    EXPORT_MAGIC,
    MAX_CBOR_ITEMS,
    BadFile,
    ExportReader,
    ExportWriter,
    copy_peer,
    export_peer,
    import_peer,
)
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place
from tests.store.boxes import kept_by_lmdb_1
from tests.tools.inspect.helpers import all_records
from tests.tools.inspect.small_peer import STATE_TABLES, damage_record, entry, make_peer, stamp


@pytest.fixture
def peer(tmp_path: Path) -> Path:
    return make_peer(tmp_path / "peer")


def test_an_import_holds_what_was_exported_and_a_peer_starts_from_it(peer: Path, tmp_path: Path) -> None:
    export_peer(peer, tmp_path / "x.skv")
    import_peer(tmp_path / "x.skv", tmp_path / "new")
    assert all_records(tmp_path / "new") == all_records(peer)
    assert not problem_texts_by_place([tmp_path / "new"])
    log = LmdbEngine.open(tmp_path / "new" / "log", LOG_TABLES, stamp("log"))
    state = LmdbEngine.open(tmp_path / "new" / "state", STATE_TABLES, stamp("state"))
    initial = recover(log, state, 0)
    assert (initial.hard.vote, initial.applied, initial.entries[-1].id) == (2, LogId(2, 6), LogId(2, 10))
    log.close()
    state.close()


def test_a_cluster_made_by_processes_survives_export_import_and_copy(cluster_directory: Path, tmp_path: Path) -> None:
    for name in ("server-0-0", "server-1-2"):
        source = cluster_directory / name
        export_peer(source, tmp_path / f"{name}.skv")
        import_peer(tmp_path / f"{name}.skv", tmp_path / "imported" / name)
        copy_peer(source, tmp_path / "copied" / name)
        assert (
            all_records(tmp_path / "imported" / name) == all_records(source) == all_records(tmp_path / "copied" / name)
        )


def test_an_export_leads_from_another_generation_of_lmdb_to_this_one(peer: Path, tmp_path: Path) -> None:
    """The records of a peer as LMDB 1.0 keeps them, exported from there, are imported as files of LMDB 0.9."""
    export_peer(peer, tmp_path / "x.skv")
    with (tmp_path / "x.skv").open("rb") as stream:
        reader = ExportReader(stream, "x")
        records = list(reader.records())
    tables = {f"{kind} {table}": [r[2:] for r in records if r[:2] == (kind, table)] for kind, table in reader.tables}
    kept = kept_by_lmdb_1(tmp_path / "one", tables)
    with (tmp_path / "y.skv").open("wb") as target:
        writer = ExportWriter(target, [replace(one, generation=1) for one in reader.stamps])
        for kind, table in reader.tables:
            writer.begin(kind, table)
            for key, payload in kept[f"{kind} {table}"]:
                writer.row(key, payload)
        writer.end()
    with pytest.raises(FormatMismatch, match=r"LMDB 1\.x"):
        read_file_sizes(tmp_path / "one")
    import_peer(tmp_path / "y.skv", tmp_path / "new")
    assert all_records(tmp_path / "new") == all_records(peer)
    assert not problem_texts_by_place([tmp_path / "new"])


@pytest.mark.medium
def test_any_cut_and_any_flip_is_refused_and_nothing_is_left(peer: Path, tmp_path: Path) -> None:
    export_peer(peer, tmp_path / "x.skv")
    whole = (tmp_path / "x.skv").read_bytes()
    rng = random.Random(1)
    for at in rng.sample(range(len(whole)), 300):
        flipped = bytearray(whole)
        flipped[at] ^= 1 << rng.randrange(8)
        for data in (bytes(flipped), whole[:at]):
            with pytest.raises((BadFile, StoreError)) as caught:
                list(ExportReader(io.BytesIO(data), "x").records())
            assert "\n" not in str(caught.value)
    (tmp_path / "cut.skv").write_bytes(whole[:-20])
    with pytest.raises(BadFile, match="cut off"):
        import_peer(tmp_path / "cut.skv", tmp_path / "new")
    assert not [path for path in tmp_path.iterdir() if path.name.startswith("new")]


def test_a_length_is_checked_before_it_is_read() -> None:
    class Greedy(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            assert size is not None and 0 <= size <= 1 << 20
            return super().read(size)

    with pytest.raises(BadFile, match="4294967295 bytes"):
        ExportReader(Greedy(EXPORT_MAGIC + b"H" + b"\xff" * 4), "x")


@pytest.mark.parametrize("place", ["H", "T", "E", "Z", "meta", "entries", "journal", "group@1"])
def test_items_are_counted_before_they_are_decoded(place: str) -> None:
    many, stream = dumps([[]] * MAX_CBOR_ITEMS), io.BytesIO()
    writer = FrameWriter(stream, EXPORT_MAGIC) if place == "H" else ExportWriter(stream, [stamp("state")])
    if isinstance(writer, ExportWriter) and place not in ("T", "Z"):
        writer.begin("state", place)
        writer.row(b"k", many)
    writer._frame(place[:1].encode(), many)
    with pytest.raises(BadFile, match="more than 4096 items"):
        list(ExportReader(io.BytesIO(stream.getvalue()), "x").records())


def test_bytes_behind_the_trailer_and_keys_out_of_order_are_refused() -> None:
    def made(keys: list[bytes]) -> bytes:
        stream = io.BytesIO()
        writer = ExportWriter(stream, [stamp("state")])
        writer.begin("state", "meta")
        for key in keys:
            writer.row(key, b"v")
        writer.end()
        return stream.getvalue()

    good = made([b"a", b"b"])
    records = list(ExportReader(io.BytesIO(good), "x").records())
    assert records == [("state", "meta", b"a", b"v"), ("state", "meta", b"b", b"v")]
    with pytest.raises(BadFile, match="after the trailer"):
        list(ExportReader(io.BytesIO(good + b"\0"), "x").records())
    with pytest.raises(BadFile, match="does not follow"):
        list(ExportReader(io.BytesIO(made([b"b", b"a"])), "x").records())


def test_a_copy_is_of_one_moment_while_the_owner_goes_on(peer: Path, tmp_path: Path) -> None:
    before = all_records(peer)
    log = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    try:
        result = CliRunner().invoke(inspect, ["copy", str(peer), str(tmp_path / "new")])
        assert result.exit_code == 0, result.output
        with log.write() as txn:
            append_entries(txn, [entry(11)])
    finally:
        log.close()
    assert all_records(tmp_path / "new") == before != all_records(peer)


def test_nothing_that_exists_is_written_to(peer: Path, tmp_path: Path) -> None:
    taken = tmp_path / "taken"
    taken.write_bytes(b"mine")
    for verb in ("export", "copy", "repair"):
        result = CliRunner().invoke(inspect, [verb, str(peer), str(taken)])
        assert result.exit_code == 2 and "exists already" in result.output
    assert taken.read_bytes() == b"mine"
    with pytest.raises(CannotOpen, match="exists already"):
        export_peer(peer, taken)


def test_a_damaged_peer_is_neither_exported_nor_copied(peer: Path, tmp_path: Path) -> None:
    damage_record(peer, "log", "entries", (7).to_bytes(8, "big"))
    for verb in ("export", "copy"):
        result = CliRunner().invoke(inspect, [verb, str(peer), str(tmp_path / verb)])
        assert result.exit_code == 1 and len(result.output.splitlines()) == 1, result.output
        assert not (tmp_path / verb).exists()


@pytest.mark.parametrize("verb", ["export", "copy", "repair"])
def test_an_address_is_not_called_a_missing_directory(tmp_path: Path, verb: str) -> None:
    done = CliRunner().invoke(inspect, [verb, "127.0.0.1:1", str(tmp_path / "new")])
    assert done.exit_code == 3 and "is an address" in done.stderr and not (tmp_path / "new").exists()
    assert CliRunner().invoke(inspect, [verb, "127.0.0.1:1"]).exit_code == 2


@pytest.mark.medium
def test_a_new_name_may_look_like_an_address(peer: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As `backup-04:30` does."""
    monkeypatch.chdir(peer.parent)
    done = CliRunner().invoke(inspect, ["export", str(peer), "127.0.0.1:1"])
    assert done.exit_code == 0 and Path("127.0.0.1:1").is_file(), done.output
