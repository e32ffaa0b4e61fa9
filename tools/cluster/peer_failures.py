"""What the peers of a local cluster have reported: their deaths, damaged disks, and requests that met a bug."""

import time

from shardkv.failures import REQUEST_BUG_LOG_PREFIX
from shardkv.peer.fatal_signals import FATAL_SIGNAL_HEADER
from shardkv.raftlog.node import StorageStalled
from shardkv.store.presence import exists
from shardkv.store.writer import CommitStalled
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import last_error

TRACEBACK_WRITE_WAIT_S = 2.0
"""How long a peer that is dying of an exception may take to write its traceback."""


def has_given_up_a_slow_disk(last_words: str) -> bool:
    """Return whether a peer has exited because a write took too long, which a busy machine can cause. Either of two
    timers can notice that first."""
    return any(error.WORDS in last_words for error in (StorageStalled, CommitStalled))  # tidy: a log has only the text


def peer_deaths(cluster: LocalCluster) -> list[str]:
    """Return one line for each error with which a peer has exited since it was created. A kill is not an error.
    Only the peers that `cluster` has used are covered."""
    found = []
    for name, process in sorted(cluster.processes.items()):
        for event in process.events(0):
            if event.get("event") == "error":
                found.append(f"{name} died of its own error: {str(event.get('text')).removeprefix(f'{name}: ')}")
        text = process.log_file.read_text(errors="replace") if exists(process.log_file) else ""
        if "Traceback (most recent call last)" in text or FATAL_SIGNAL_HEADER in text:  # tidy: Python's words
            until = time.monotonic() + TRACEBACK_WRITE_WAIT_S
            while process.is_running() and time.monotonic() < until:
                time.sleep(0.02)  # it is still writing them
            text = process.log_file.read_text(errors="replace")
            found.append(f"{name} died of a defect: {last_error(text)}; the traceback is in {process.log_file}")
    return found


def failed_request_lines(cluster: LocalCluster) -> list[str]:
    """Return the distinct lines, sorted, for the requests that a peer has logged as failed by a bug that the peer
    survived (`shardkv.failures`)."""
    said = ((name, str(e.get("text"))) for name, process in cluster.processes.items() for e in process.events(0))
    return sorted({f"{name}: {text}" for name, text in said if text.startswith(REQUEST_BUG_LOG_PREFIX)})


async def peer_damage(cluster: LocalCluster) -> list[str]:
    """Return one line for each damage that a peer found on its disk, and for each request that failed because of a
    bug."""
    found = failed_request_lines(cluster)
    for peer in await cluster.status():
        name, scrubbed = peer["name"], peer["scrub"]["found"] if "scrub" in peer else 0
        events = cluster.process(name).events(0)
        found += [f"{name} had to repair its disk: {e.get('text')}" for e in events if e.get("event") == "repaired"]
        if scrubbed:
            found.append(f"{name} found {scrubbed} damaged records on its disk")
    return found
