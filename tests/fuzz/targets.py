"""What is fuzzed: each place where bytes from outside are read.

A target must read its input or raise the error that its callers expect; anything else is a finding, whose input belongs
into `FINDINGS`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import closing, suppress
from io import BytesIO
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

from shardkv.client.router import Routing, decode_routing, encode_routing
from shardkv.config import ShardConfig, shard_of
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.versioned import HASH_MODULUS, VERSION_BYTES, encode_row, is_valid_row_payload, row_hash
from shardkv.peer.metrics import parse_request_line
from shardkv.peer.tokens import checked_grants
from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads
from shardkv.raftlog.machine import AppliedAt, Operation, decode_operations, encode_operations, operation_of
from shardkv.raftlog.messages import AppendEntries, Heartbeat, RequestVote
from shardkv.raftlog.net import frames
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.tls import _expiry_unix_s, token_id_from_sni
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.snapshot import unpack_chunk
from shardkv.raftlog.storage import HARD_STATE_COPY_KEY, LOG_TABLES, index_key, state_tables
from shardkv.raftlog.types import HIGHEST_LEVEL, Entry, EntryKind, LogId
from shardkv.redis.actions import RedisError, build_replies, join_steps, split_results
from shardkv.redis.commands import build_key_command_table
from shardkv.redis.patterns import compile_glob
from shardkv.redis.protocol import MAX_REDIS_COMMAND_BYTES, CommandReader, encode
from shardkv.redis.scripts import KNOWN_SCRIPTS_BY_SHA1
from shardkv.store.data_file import check_meta_and_pages_if_short, find_page_damage
from shardkv.store.directory import DATA_FILE
from shardkv.store.engine import StoreError, WriteTxn
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.stamp import Stamp, read_stamp
from shardkv.tools.backup import file as backup
from shardkv.tools.backup import frames as file_frames
from shardkv.tools.backup.source import checked_rows
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, read_manifest, read_settings, write_manifest
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.inspect.copies import export
from shardkv.tools.testkit.history.history import BadHistory, Op, op_to_json_line
from shardkv.tools.testkit.history.history_file import parse_history
from shardkv.tools.testkit.history.linearizability import VersionedModel
from shardkv.tools.testkit.history.models import RegisterModel
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_VALUE_BYTES
from shardkv.wire.methods import METHODS
from shardkv.wire.protocol import (
    AddStep,
    AppendStep,
    Check,
    Command,
    Delete,
    DeleteShard,
    DeleteStep,
    Expire,
    ExpireIfStep,
    ExpireStep,
    ExpiryStep,
    Freeze,
    GetStep,
    Install,
    InstallChunk,
    Keep,
    Method,
    Put,
    Revoke,
    SetStep,
    Transact,
    decode_command,
    encode_command,
)
from shardkv.wire.replies import decode_reply, outcome_of, version_number_of
from shardkv.wire.shard_copy import decode_entries, encode_entries, new_empty_shard_summary

ENTRY = Entry(LogId(2, 7), EntryKind.COMMAND, b"data", 1234)
AT = AppliedAt(LogId(1, 1), 1000, HIGHEST_LEVEL)
NEXT = b"\xff\xfe"
"""Stands between two calls for a state machine, and between two records."""
READS: dict[Method, list[Any]] = {
    Method.GET: [b"key"],
    Method.GET_MANY: [[b"key", b"other"]],
    Method.SCAN: [0, b"", None, 10, 1000],
    Method.READ_SHARD: [0, 2, b"", 1000],
    Method.READ_LIVE: [0, 2, b"", 1000, False],
    Method.STATUS: [],
    Method.TTL: [b"key"],
    Method.EXPIRY: [b"key"],
    Method.TICK: [0],
    Method.WATCH: [0, b"", False, 0],
    Method.CHANGES: [0, b"", False, 0],
}
"""The calls that read, each with valid arguments."""
TRANSACTION = Transact(
    (Check(b"k", 0),),
    (SetStep(b"k", b"1", 15), AddStep(b"k", 2), AppendStep(b"k", b"0"), GetStep(b"k")),
    (
        ExpireIfStep(b"k", 5, 9, 2),
        ExpiryStep(b"k"),
        ExpireStep(b"k", 5),
        Transact((Check(b"k", None, b"30"),), (DeleteStep(b"k"),)),
    ),
)
RECORDS: dict[tuple[str, str, bytes], Any] = {
    ("log", "meta", b"format"): [2, "lmdb", 0, "log", bytes(16), 1, 0, 1],
    ("log", "meta", b"hard"): (HARD := [2, 1, 3, 0, [0, 0], [2, 4], [2, 4]]),
    ("log", "journal", HARD_STATE_COPY_KEY): HARD,
    ("log", "meta", b"base"): [[1, 1], MEMBERS := [[[0, 1], [1, 1]], []]],
    ("log", "meta", b"boot"): 1,
    ("log", "meta", b"intent"): [[2, 3], MEMBERS],
    ("log", "entries", index_key(2)): [2, 2, int(EntryKind.MEMBERSHIP), 1, 5, dumps(MEMBERS)],
    ("log", "entries", index_key(3)): [2, 3, int(EntryKind.COMMAND), 1, 5, b"data"],
    ("log", "entries", index_key(4)): [2, 4, int(EntryKind.COMMAND), 1, 5, b"data"],
    ("log", "journal", index_key(1)): [5, 1, "stop", 2, None, 1],
    ("state", "meta", b"applied"): [[2, 2], MEMBERS, b"hash"],
    ("state", "meta", b"slot"): 0,
    ("state", "meta", b"time"): 5,
}
"""What a peer reads when it starts: each record by its database, table and key, with a valid payload."""
REDIS_COMMANDS = build_key_command_table(lambda: AT.time_ms) | KNOWN_SCRIPTS_BY_SHA1


class Target(NamedTuple):
    """Something that reads bytes. `expected` is what it may raise; `examples` are where the fuzzer begins."""

    read: Callable[[bytes], object]
    expected: tuple[type[Exception], ...]
    examples: list[bytes]


def _frames(data: bytes) -> None:
    """The first byte says as what the rest is read."""
    readers: list[Callable[[bytes], object]] = [
        frames.decode_hello,
        frames.decode_welcome,
        frames.decode_messages,
        lambda body: [
            frames.encode_reply(call, reply)
            for part in frames.split_into_smaller_frames(body, 32)
            for call, _, _ in frames.decode_requests(part)
            for reply in (b"", [0, b"", 1], None)
        ],
        frames.decode_replies,
        frames.Deframer().feed,
        parse_request_line,
        lambda body: unpack_chunk(body, ("rows",)),
        token_id_from_sni,
    ]
    readers[data[0] % len(readers) if data else 0](data[1:])


def _commands(data: bytes) -> None:
    """The same for what is inside requests, replies and entries."""
    readers: list[Callable[[bytes], object]] = [
        decode_command,
        decode_entries,
        decode_operations,
        lambda body: decode_reply(body, 2),
        lambda body: operation_of(loads(body)),
        lambda body: decode_routing(loads(body)),
        lambda body: checked_grants(loads(body)),
    ]
    readers[data[0] % len(readers) if data else 0](data[1:])


def serving_machine(shards: int) -> tuple[GroupMachine, MemoryEngine]:
    """A state machine that serves all shards, and has one key."""
    machine = GroupMachine(shards)
    engine = MemoryEngine(MemoryDisk(machine.tables))
    installs = [Install(shard, 1, new_empty_shard_summary(1)) for shard in range(shards)]
    with engine.write() as txn:
        for command in (*installs, Put(b"key", b"value")):
            machine.apply(txn, encode_command(command), AT, None)
        machine.settle(txn)
    return machine, engine


def _machine(data: bytes) -> None:
    """Calls for a state machine, 10 ms apart: a byte for the method, then a command or the arguments of a read. The
    machine must reply to all of them. A command that makes it raise would end all peers of its group, also after each
    restart."""
    machine, engine = serving_machine(2)
    with engine.write() as txn:
        for number, call in enumerate(filter(None, data.split(NEXT))):
            at = AppliedAt(LogId(1, 2 + number), AT.time_ms + 10 * number, HIGHEST_LEVEL)
            if call[0] not in READS:
                machine.apply(txn, call[1:], at, None)
                machine.settle(txn)
                continue
            try:
                args = METHODS[call[0]].arguments(checked_array(loads(call[1:])))
            except CodecError:
                continue
            machine.read(txn, call[0], args, at.time_ms)
        machine.background(txn, 100)
        machine.state_hash(txn)


def _redis(data: bytes) -> None:
    """What a Redis client sends. The first byte says whether it has proved a token, and in what pieces the rest
    arrives."""
    pieces, known = divmod(data[0] if data else 0, 2)
    commands = _redis_commands(data[1:], pieces + 1, known=bool(known))
    assert commands == _redis_commands(data[1:], len(data) + 1, known=bool(known)), "the pieces make a difference"
    machine, engine = serving_machine(1)
    with engine.write() as txn:
        for name, *words in filter(None, commands):
            try:
                reply = _redis_reply(machine, txn, name, words)
            except RedisError as error:
                reply = error
            encode(reply, 3)


def _redis_commands(data: bytes, piece_bytes: int, *, known: bool) -> list[list[bytes]]:
    """The commands up to the first error of the protocol."""
    reader, commands = CommandReader(), []
    if known:
        reader.limit_bytes = MAX_REDIS_COMMAND_BYTES
    with suppress(RedisError):
        for at in range(0, len(data), piece_bytes):
            reader.feed(data[at : at + piece_bytes])
            while (words := reader.next()) is not None:
                commands.append(words)
    return commands


def _redis_reply(machine: GroupMachine, txn: WriteTxn, name: bytes, words: list[bytes]) -> object:
    """Do a command on keys, or a script. Any other first word is used as a pattern."""
    entry = REDIS_COMMANDS.get(name)
    if entry is None:
        return list(filter(compile_glob(name)[1], words))
    entry.check(name, words)
    action = entry.do(*words)
    command = join_steps(action.steps)
    reply = decode_reply(machine.apply(txn, encode_command(command), AT, None), 1)
    if reply.code is not Code.OK:
        return None
    result = version_number_of(reply) if isinstance(command, Put) else outcome_of(command, reply)
    return build_replies([action], split_results(action.steps, result))


def _settings(data: bytes) -> None:
    """The first byte says whether it is a peer's file or a cluster's."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "cluster.toml")
        file.write_bytes(data[1:])
        if data[:1] == b"c":
            read_manifest(Path(folder))
        else:
            read_settings(file)


def _history(data: bytes) -> None:
    """One of ours, or one of Jepsen."""
    text = data.decode("utf-8", "replace")
    if text.startswith("{:"):
        parse_history(text, RegisterModel(), by_key=True)
    else:
        parse_history(text, VersionedModel())


def _export(data: bytes) -> None:
    """With checksums that always fit: no fuzzer finds those."""
    with patch.object(file_frames, "_crc", lambda offset, head, body: b"\0\0\0\0"):
        for _ in export.ExportReader(BytesIO(data), "it").records():
            pass


def _backup(data: bytes) -> None:
    """Frames, each as its kind and its body, are restored into three shards. Lengths and checksums are added. So are
    the trailer's hash and, after "s" in place of "S", the totals of the shard's rows: no fuzzer finds those."""
    file = BytesIO()
    writer = file_frames.FrameWriter(file, backup.MAGIC)
    parts = [(part[:1], part[1:]) for part in data.split(NEXT) if part]
    for at, (kind, body) in enumerate(parts):
        if kind == b"s":
            pages = [page for _, page in takewhile(lambda part: part[0] == b"P", parts[at + 1 :])]
            writer._frame(b"S", _with_totals(body, pages))
        else:
            writer._frame(kind, dumps([writer._sha.digest()]) if (kind, body) == (b"Z", b"") else body)
    file.seek(0)
    with closing(BackupSortedByShard(backup.BackupReader(file, "it"), 3, lambda: AT.time_ms)) as keys:
        for shard in range(keys.shards):
            summary, rows = (
                keys.summary(shard),
                [row for rows in checked_rows(keys, shard, 3) for row in zip(*rows, strict=True)],
            )
            assert summary.rows == len(rows)
            assert all(is_valid_row_payload(row, MAX_VALUE_BYTES) for _, row in rows), "a group would refuse this row"
            decode_command(encode_command(Install(shard, 1, summary)))


def _with_totals(head: bytes, pages: list[bytes]) -> bytes:
    try:
        shard, _, _, _, *rest = checked_array(loads(head), 7)
        rows = [(position[1:], row) for page in pages for position, row in decode_entries(page)]
    except CodecError:
        return head
    size = sum(len(key) + len(row) - VERSION_BYTES for key, row in rows)
    digest = sum(row_hash(key, row) for key, row in rows) % HASH_MODULUS
    return dumps([shard, len(rows), size, digest.to_bytes(16, "big"), *rest])


def _records(data: bytes) -> None:
    """A peer starts from these payloads of `RECORDS`, whose checksums fit. Empty ones are missing. If it starts, the
    next start must find nothing to repair."""
    engines = {"log": MemoryEngine(MemoryDisk(LOG_TABLES)), "state": MemoryEngine(MemoryDisk(state_tables(())))}
    with engines["log"].write() as log, engines["state"].write() as state:
        for (database, table, key), payload in zip(RECORDS, data.split(NEXT), strict=False):
            if payload:
                (log if database == "log" else state).put(table, key, payload)
        read_stamp(log, "log")
    first = recover(*engines.values(), 5)
    try:
        second = recover(*engines.values(), 5)
    except StoreError as error:
        raise AssertionError("the first start has made the second one impossible") from error
    assert (second.repaired, second.hard, second.entries) == ((), first.hard, first.entries)


def _data_file(data: bytes) -> None:
    """What checks a file of LMDB before LMDB opens it."""
    with TemporaryDirectory() as folder:
        Path(folder, DATA_FILE).write_bytes(data)
        check_meta_and_pages_if_short(Path(folder))
        find_page_damage(Path(folder))


def _data_file_example(free_root: int) -> bytes:
    """A file with small pages, after two commits. Page 2 says that page 3 was freed, and page 4 is a branch above
    it."""
    size, nothing = 256, (1 << 64) - 1

    def meta(slot: int, txnid: int, free_root: int, main_root: int) -> bytes:
        head = struct.pack("=Q2xH4xII8xQ", slot, 8, 0xBEEFC0DE, 1, 1 << 20)
        return head + struct.pack("=I36xQ40xQQQ", size, free_root, main_root, 4, txnid)

    def tree(number: int, flags: int, node: bytes) -> bytes:
        return struct.pack("=Q2xHHHH6x", number, flags, 18, 24, 24) + node

    leaf = tree(2, 2, struct.pack("=HHHHQQQ", 16, 0, 0, 8, 2, 1, 3))
    above = tree(4, 1, struct.pack("=HHHH", 2, 0, 0, 0))
    pages = meta(0, 2, free_root, nothing), meta(1, 1, nothing, 3), leaf, b"", above
    return b"".join(page.ljust(size, b"\0") for page in pages)


def _certificate_example(version: bytes, end: bytes) -> bytes:
    """Only what is read of a certificate."""

    def value(tag: int, *parts: bytes) -> bytes:
        return bytes([tag, 0x81, sum(map(len, parts))]) + b"".join(parts)

    return value(0x30, value(0x30, version, b"\2\1\7", value(0x30), value(0x30), value(0x30, *2 * [value(0x17, end)])))


def _settings_examples() -> list[bytes]:
    group = GroupSpec.fresh(("127.0.0.1:1", "127.0.0.1:2"))
    manifest = Manifest(bytes(16), {0: group, 1: group}, secret=Token(bytes(32)), token=Token(bytes(32)))
    with TemporaryDirectory() as folder:
        export_to = Path(folder)
        manifest.write_settings(export_to, 1)
        write_manifest(export_to, manifest)
        return [b"p" + (export_to / "server-1-0.toml").read_bytes(), b"c" + (export_to / "cluster.toml").read_bytes()]


def _export_example() -> bytes:
    file = BytesIO()
    with patch.object(file_frames, "_crc", lambda offset, head, body: b"\0\0\0\0"):
        writer = export.ExportWriter(file, [Stamp("state", bytes(16), 1, 0, 5)])
        writer.begin("state", "rows")
        writer.row(b"key", b"value")
        writer.end()
    return file.getvalue()


def _backup_example(expires_ms: int = 1 << 41) -> bytes:
    """Two shards. The first has a key that expires."""
    keys = [key for key in (b"a", b"b", b"c", b"d", b"e", b"f") if shard_of(key, 2) == 0]
    header = [1, bytes(16), 2, 3, 4, [1, 1, 3], [["name", bytes(32), 1, 5]]]
    pages = [[b"\0" + keys[0], encode_row(1, b"value", 0)], [b"\0" + keys[1], encode_row(2, b"", expires_ms)]]
    first, second = (b"s" + dumps([shard, 0, 0, b"", 1 << 42, 1 << 33, 1 << 40]) for shard in range(2))
    return NEXT.join([b"H" + dumps(header), first, *(b"P" + dumps(page) for page in pages), second, b"Z"])


def _frame_examples() -> list[bytes]:
    hello, welcome = (
        frames.Hello(frames.ConnectionKind.CLIENT, bytes(16), 1),
        frames.Welcome(limits=frames.FrameLimits(1 << 16, 9)),
    )
    messages = (Heartbeat(1, 1), RequestVote(3, LogId(2, 7), True, False), AppendEntries(2, LogId(2, 6), (ENTRY,), 5))
    bodies = (
        hello.encode(),
        welcome.encode(),
        *frames.encode_batch([frames.encode_message_bytes(message) for message in messages]),
        *frames.encode_batch([frames.encode_request(1, 2, [0, 0, 0, 0, b"x"])]),
        *frames.encode_batch([frames.encode_reply(1, [0, 5])]),
    )
    scrape = b"\6GET /metrics?a=b HTTP/1.1\r\n\r\n"
    chunk = b"\7" + dumps([b"hash", 5, [["rows", b"key", b"value"]]])
    return [bytes([number]) + body[4:] for number, body in enumerate(bodies)] + [b"\5" + bodies[-1], scrape, chunk]


def _command_examples() -> list[bytes]:
    commands = list(map(encode_command, (Put(b"k", b"v", 1), Delete(b"k"), Freeze(0, 1, 2, ("a:1",)), TRANSACTION)))
    operation = Operation(1, 2, 0, 0, commands[0])
    others = (
        dumps([b"\0k", b"v"]),
        encode_operations([operation]),
        dumps([0, 1, 2]),
        dumps(list(operation)),
        dumps(encode_routing(Routing(ShardConfig(1, (1, 0), {1: ("a",)}), None, {1: ("a:1",)}))),
        dumps([["name", bytes(32), 1, 5]]),
    )
    return [*(b"\0" + one for one in commands), *(bytes([number]) + one for number, one in enumerate(others, 1))]


def _machine_examples() -> list[bytes]:
    freeze = Freeze(0, 2, 2, ("a:1",))
    rows = encode_entries([(b"\0k", bytes(7) + b"\1" + bytes(16)), (b"\1" + bytes(16), b"reply")])
    stories: list[list[Command]] = [
        [TRANSACTION, TRANSACTION, Put(b"k", b"v", 0), Delete(b"k")],
        [TRANSACTION, freeze, Keep(0, 2), Expire()],
        [TRANSACTION, freeze],
        [freeze, DeleteShard(0, 2), Install(0, 3, new_empty_shard_summary(3)), TRANSACTION, Revoke(0, 3)],
        [freeze, InstallChunk(0, 3, b"", rows), Install(0, 3, new_empty_shard_summary(3))],
    ]
    reads = [bytes([method]) + dumps(args) for method, args in READS.items()]
    return [NEXT.join([*(b"\0" + encode_command(command) for command in story), *reads]) for story in stories]


def _redis_examples() -> list[bytes]:
    lines = [b" ".join([name, b"key", *[b"5"] * (entry.least - 1)]) for name, entry in REDIS_COMMANDS.items()]
    lines += [b"SET key 'a b' IFEQ value PXAT 5000 GET", b"SET k 1 NX KEEPTTL", b"GETEX key EX 1", b"k[^a-c]?* key"]
    return [*(b"\7" + line + b"\r\n" for line in lines), *(b"\6" + encode(line.split(), 2) for line in lines[-4:])]


TARGETS = {
    "frames": Target(_frames, (CodecError,), _frame_examples()),
    "commands": Target(_commands, (CodecError,), _command_examples()),
    "machine": Target(_machine, (), _machine_examples()),
    "redis": Target(_redis, (), _redis_examples()),
    "settings": Target(_settings, (SettingsError,), _settings_examples()),
    "histories": Target(
        _history,
        (BadHistory,),
        [
            op_to_json_line(Op("client", "put", b"key", b"value", None, 0.0, 1.0)).encode(),
            b"{:type :invoke, :f :cas, :value [x [1 2.5]], :process 0, :time 1}\n{:type :ok, :f :cas, :process 0}",
        ],
    ),
    "exports": Target(_export, (StoreError,), [_export_example()]),
    "backups": Target(_backup, (StoreError,), [_backup_example()]),
    "records": Target(_records, (StoreError,), [NEXT.join(map(dumps, RECORDS.values()))]),
    "data_files": Target(_data_file, (StoreError,), [_data_file_example(2), _data_file_example(4)]),
    "certificates": Target(
        _expiry_unix_s,
        (ValueError,),
        [_certificate_example(b"", b"491231235959Z"), _certificate_example(b"\xa0\3\2\1\2", b"20500101000000Z")],
    ),
}
FINDINGS: dict[str, list[bytes]] = {
    "frames": [b"\x01\x87DSKVR\x82\x05\x04\x00`@@@", b"\x00\x8aDSKVR\x82\x05\x05\x02@@\x00\x00\x00@@"],
    "commands": [b"\x05\x83\x00\x80\x80"],
    "backups": [_backup_example((1 << 64) - 1)],
    "data_files": [_data_file_example(1 << 50)],
}
"""Input that is hard to get right, by target. The tests read all of it."""


def check(target: Target, data: bytes) -> None:
    """Read it. Raises only what is a finding."""
    try:
        target.read(data)
    except target.expected as error:
        assert len(str(error)) < 2000, "an error as long as its input"
