"""Ask a running peer about its disk: `python -m shardkv.tools.inspect.cluster.remote VERB OPTIONS HOST:PORT`.

The peer starts `shardkv.tools.inspect.verbs` for its directory. This process writes the same lines to standard
output.
"""

from __future__ import annotations

import os
import sys
from typing import Any

import trio

from shardkv.client.api import find_token
from shardkv.errors import flatten_exception_group
from shardkv.raftlog.net.base import NetworkError, RpcClient, TurnedAway
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.inspect.messages.json_lines import EXIT_NOTHING_TO_READ, write_error
from shardkv.tools.inspect.reader_failures import explain_signal
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method

ANSWER_PAGE_TIMEOUT_S = 10.0
"""How long a peer may take for a page of the answer."""


class ViewRefused(Exception):
    """The running peer refused a request to inspect its disk, or sent a malformed reply."""


async def _call_peer_view(rpc: RpcClient, address: str, what: str, argument: Any) -> list[Any]:
    body = await rpc.call(address, int(Method.PEER_VIEW), [what, argument], timeout_s=ANSWER_PAGE_TIMEOUT_S)
    if not isinstance(body, list) or not body or body[0] != int(Code.OK):
        raise ViewRefused(str(body[1]) if isinstance(body, list) and len(body) > 1 else f"it answered {body!r:.60}")
    return body[1:]


async def relay_answer(words: list[str], address: str) -> int:
    """Have the peer at `address` run the query `words`, and copy its answer to standard output. Return the exit code.
    Raises `NetworkError` or `ViewRefused`."""
    async with TcpRpcClient(token=find_token()) as rpc:
        (number,) = await _call_peer_view(rpc, address, "open", words)
        code: int | None = None
        while code is None:
            page, code, complaint = await _call_peer_view(rpc, address, "more", number)
            sys.stdout.buffer.write(page)
            sys.stdout.buffer.flush()
    if code < 0:
        return write_error(*explain_signal(-code, "the peer's reader"))
    if complaint:
        sys.stderr.write(complaint + "\n")
    return int(code)


def main(arguments: list[str]) -> int:
    """Relay one query, given as the `arguments` VERB OPTIONS HOST:PORT, and return the exit code. Failures are written
    as an error row."""
    *words, address = arguments
    try:
        return trio.run(relay_answer, words, address)
    except* BrokenPipeError:  # the reader of the answer is gone; the peer ends a view that is not asked for more
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 0
    except* TurnedAway as group:  # its text begins with the address
        code = write_error(str(flatten_exception_group(group)[0]), EXIT_NOTHING_TO_READ)
    except* (NetworkError, OSError) as group:
        code = write_error(f"{address} does not answer: {flatten_exception_group(group)[0]}", EXIT_NOTHING_TO_READ)
    except* ValueError as group:  # SHARDKV_TOKEN is not a valid token
        code = write_error(str(flatten_exception_group(group)[0]), EXIT_NOTHING_TO_READ)
    except* ViewRefused as group:
        code = write_error(f"{address}: {flatten_exception_group(group)[0]}", EXIT_NOTHING_TO_READ)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
