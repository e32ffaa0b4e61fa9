"""The process that reads a peer's disk, and the table of the questions that it answers.

    python -m shardkv.tools.inspect.verbs VERB OPTIONS PLACE...

OPTIONS is a JSON object. The process calls the function of the verb with the places as paths and the options as
keywords. The function returns an object or yields several, and each becomes a line of JSON on standard output. To add
a verb, write its function and give it a line in `VERBS`. An object may have the key `warning`: a line for people, which
says what the answer lacks. The key `cut_off` has such a line too, and makes it an error after the last object.

If the function raises `StoreError`, `CodecError` or `PeerStarted`, the last line is {error, exit}: `exit` is 3 if
nothing can be read, 1 if the contents are wrong. After `ProcessIdTaken` the line also has `retry`, which asks for a new
process with these additional options. A damaged file may also kill the process: `reader_client`, which starts it,
expects that.

A running peer has this process forked with `--viewer` before the verb, for a caller without access to the files
(PEER_VIEW in `shardkv.peer.admin`). Then it answers only verbs that read, and runs at a lower priority.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Any, NamedTuple, NoReturn

from shardkv.raftlog.codec import CodecError
from shardkv.store.engine import FormatMismatch, StoreError
from shardkv.tools.inspect.disk.peer_directory import NothingToRead
from shardkv.tools.inspect.messages.json_lines import (
    EXIT_DAMAGED,
    EXIT_NOTHING_TO_READ,
    EXIT_QUERY_REFUSED,
    encode_line,
    write_error,
    write_json_line,
)
from shardkv.tools.inspect.reader_failures import ProcessIdTaken, is_resource_error
from shardkv.tools.inspect.stopped_peer_guard import PeerStarted
from shardkv.tools.inspect.text.formatting import Row

MAX_IN_MEMORY_ANSWER_BYTES = 4 << 20
"""The size up to which a complete answer is kept in memory. A larger one goes to a temporary file."""
REMOTE_QUERY_NICE_INCREMENT = 5
"""How much a reader lowers its priority when it runs for a remote caller, so that the peer itself goes first."""


class QuerySpec(NamedTuple):
    """The definition of one query that the reader process answers.

    * `function` answers it, and is given as "module:function" within this package.
    * `complete`: nothing but progress is written until the whole answer is ready. A view pins pages of a running peer,
      and the consumer of the answer may be slow.
    * `over_network`: running peers answer it too.
    * `watches`: the function itself ensures that it yields nothing wrong if a stopped peer starts (see
      `stopped_peer_guard`).
    * `writes`: it creates or changes the user's files.
    """

    function: str
    complete: bool = False
    over_network: bool = True
    watches: bool = False
    writes: bool = False


VERBS = {
    "each": QuerySpec("verbs:answer_each", over_network=False),
    "info": QuerySpec("queries.peer_info:info"),
    "heading": QuerySpec("queries.peer_info:summary_with_shard_count"),
    "starts": QuerySpec("queries.peer_info:starts", over_network=False),
    "clock": QuerySpec("queries.peer_info:journal_and_stored_time"),
    "log": QuerySpec("queries.dump_log:dump_log"),
    "cut_log": QuerySpec("queries.dump_cut_entries:dump_cut_entries", over_network=False),
    "kept": QuerySpec("disk.entry_source:retained_range"),
    "sums": QuerySpec("queries.range_checksums:range_checksums", over_network=False),
    "skim": QuerySpec("queries.log_fingerprints:fingerprint_logs", over_network=False),
    "follow": QuerySpec("queries.follow_log:follow", watches=True),
    "verify": QuerySpec("disk.verify:verify"),
    "shape": QuerySpec("disk.read_facts:read_log_shape"),
    "survey": QuerySpec("disk.read_facts:read_facts"),
    "trace": QuerySpec("queries.event_trace:read_event_trace"),
    "traces": QuerySpec("queries.event_trace:read_event_traces", over_network=False),
    "get": QuerySpec("disk.stored_state:get"),
    "scan": QuerySpec("disk.stored_state:scan", complete=True),
    "sessions": QuerySpec("disk.stored_state:sessions", complete=True),
    "history": QuerySpec("queries.key_operations:history", complete=True),
    "write_counts": QuerySpec("queries.write_counts:write_counts", complete=True),
    "effects": QuerySpec("queries.write_effects:write_effects", over_network=False),
    "activity": QuerySpec("queries.request_counts:count_requests"),
    "batches": QuerySpec("queries.write_counts:put_batch_times", over_network=False),
    "counts": QuerySpec("queries.shard_history:shard_change_counts", over_network=False),
    "outline": QuerySpec("queries.move_summary:summarize_moves", over_network=False),
    "writes": QuerySpec("queries.shard_history:shard_history", over_network=False),
    "tokens": QuerySpec("queries.key_operations:token_names", over_network=False),
    "access": QuerySpec("queries.key_operations:describe_access", over_network=False),
    "replay": QuerySpec("queries.state_at_index:replay", complete=True),
    "disk_end": QuerySpec("queries.state_at_time:disk_end", over_network=False),
    "controllers": QuerySpec("queries.state_at_time:controllers_at", over_network=False),
    "handovers": QuerySpec("queries.state_at_time:shard_handovers", over_network=False),
    "group_at": QuerySpec("queries.state_at_time:group_at", over_network=False),
    "export": QuerySpec("copies.export:export_peer", over_network=False, writes=True),
    "import": QuerySpec("copies.export:restore_peer", over_network=False, writes=True),
    "move": QuerySpec("copies.export:move_peer", over_network=False, writes=True),
    "copy": QuerySpec("copies.export:copy_peer", over_network=False, writes=True),
    "repair": QuerySpec("copies.repair:repair_peer", over_network=False, writes=True),
    "probe": QuerySpec("disk.peer_directory:probe_records", over_network=False),
}

LOCAL_ONLY_OPTIONS = ("export", "machine")
"""Options that name a file or code. A caller over the network may not use them."""


def _function_of(verb: str) -> Callable[..., Any]:
    module, _, name = VERBS[verb].function.partition(":")
    function: Callable[..., Any] = getattr(import_module(f"shardkv.tools.inspect.{module}"), name)
    return function


def prepare(arguments: Sequence[str]) -> None:
    """Import the modules that the query in `arguments` needs, ahead of the fork (see
    `shardkv.tools.cluster.fork_server`)."""
    verb = arguments[1] if arguments[0] == "--viewer" else arguments[0]
    if verb in VERBS:  # a caller over the network may send any word
        _function_of(verb)
    if arguments[0] == "each":
        for asked in json.loads(arguments[1])["questions"]:
            _function_of(asked)


def answer_each(*directories: Path, questions: dict[str, Row]) -> Iterable[Row]:
    """Run several queries on each of `directories`, and yield {verb: answer} for each directory. `questions` maps each
    verb to its options. Each verb must answer with a single object."""
    for directory in directories:
        yield {verb: _function_of(verb)(directory, **options) for verb, options in questions.items()}


def answer_query(verb: str, options: Row, places: list[str]) -> int:
    """Run the query `verb` with `options` on `places`, write its answer or its error to standard output, and return the
    exit code."""
    function = _function_of(verb)
    try:
        found = function(*map(Path, places), **options)
        objects = [found] if isinstance(found, dict) else found
        if VERBS[verb].complete:
            _write_when_complete(objects)
        else:
            for one in objects:
                write_json_line(one, checked=VERBS[verb].watches)
    except PeerStarted as started:
        return write_error(started.message, EXIT_NOTHING_TO_READ)
    except ProcessIdTaken as taken:
        return write_error(taken.message, EXIT_NOTHING_TO_READ, retry=taken.resume)
    except (StoreError, CodecError) as error:
        is_own = not VERBS[verb].writes and is_resource_error(error)
        return write_error(
            str(error),
            EXIT_NOTHING_TO_READ if is_own or isinstance(error, NothingToRead | FormatMismatch) else EXIT_DAMAGED,
        )
    return 0


def _write_when_complete(objects: Iterable[Row]) -> None:
    with SpooledTemporaryFile(MAX_IN_MEMORY_ANSWER_BYTES, "w+", encoding="utf-8") as file:
        for one in objects:
            if "progress" in one:  # it would be useless later
                write_json_line(one)
            else:
                file.write(encode_line(one))
        file.seek(0)
        sys.stdout.writelines(file)


def answer_remote_caller(words: list[str]) -> int:
    """Answer a caller over the network, who may name no file and no code: `words` are verb, options and the peer's
    directory. Returns the exit code."""
    os.nice(REMOTE_QUERY_NICE_INCREMENT)
    signal.signal(signal.SIGTERM, _exit_on_signal)
    if len(words) != 3 or words[0] not in VERBS or not VERBS[words[0]].over_network:
        return write_error(
            f"running peers do not answer {words[0]!r:.40}: name the peer's directory", EXIT_QUERY_REFUSED
        )
    options = _parse_json_object(words[1])
    if options is None:
        return write_error(f"the options are not a JSON object: {words[1]!r:.40}", EXIT_QUERY_REFUSED)
    for name in LOCAL_ONLY_OPTIONS:
        if options.get(name) is not None:
            return write_error(
                f"--{name} names a file: it needs the peer's directory, not its address", EXIT_QUERY_REFUSED
            )
    return answer_query(words[0], options, [words[2]])


def _parse_json_object(text: str) -> Row | None:
    try:
        found = json.loads(text)
    except ValueError:
        return None
    return found if isinstance(found, dict) else None


def _exit_on_signal(number: int, frame: object) -> NoReturn:
    """End with an exception, so that temporary files are removed."""
    sys.exit(128 + number)


def main(arguments: list[str]) -> int:
    """Answer the query in `arguments`, which are [--viewer] VERB OPTIONS PLACE..., and return the exit code."""
    gc.set_threshold(100_000)  # reading makes no cycles, and looking for them takes a sixth of the time
    if arguments[0] == "--viewer":
        return answer_remote_caller(arguments[1:])
    verb, options, *places = arguments
    return answer_query(verb, json.loads(options), places)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
