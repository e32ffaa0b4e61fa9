"""Run a program once on real sockets, with one real fault at a random moment. Its peer is a thread.

For "kill" the peer closes its socket, as the kernel does for a dead process. For "pause" it sleeps.
"""

import asyncio
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import trio

from tests.tools.testkit.world.real_faults.programs import LINE, Setting

GAP_S = 0.002
TIMEOUT_S = 0.02
HANG_S = 30


def send_with_fault(sock, data, kind, rng):
    """Send in two pieces, with the fault between them. Return whether the connection goes on."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    cut = rng.randint(0, len(data))
    sock.sendall(data[:cut])
    if rng.random() < 0.7:
        trio.run(trio.sleep, rng.uniform(0, 2 * TIMEOUT_S if kind == "pause" else GAP_S))  # a real delay is the fault
    if kind == "reset":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    if kind in ("reset", "kill"):
        return False
    sock.sendall(data[cut:])
    return True


def serve(listener, kind, rng):
    is_first = True
    with suppress(OSError):  # the listener is shut down
        while True:
            with listener.accept()[0] as sock, suppress(OSError):
                sock.settimeout(HANG_S)
                has_fault, is_first = is_first, False
                if not has_fault or send_with_fault(sock, sock.recv(99), kind, rng):
                    while data := sock.recv(99):
                        sock.sendall(data)


@contextmanager
def asyncio_deadline(seconds):
    task = asyncio.current_task()
    timer = asyncio.get_running_loop().call_later(seconds, task.cancel)
    try:
        yield
    except asyncio.CancelledError:
        task.uncancel()
    finally:
        timer.cancel()


def run_client(program, kind, rng):
    deadline = trio.move_on_after if program.backend == "trio" else asyncio_deadline
    marked = partial(deadline, rng.uniform(0, GAP_S)) if kind == "cancel" else nullcontext
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        thread.submit(serve, listener, kind, rng)
        setting = Setting(listener.getsockname(), marked, TIMEOUT_S if kind == "pause" else HANG_S)
        try:
            if program.backend == "trio":
                trio.run(program.function, setting)
            else:
                asyncio.run(program.function(setting))
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def run_handler(program, kind, rng):
    def visit():
        with socket.create_connection(listener.getsockname()) as sock:
            send_with_fault(sock, LINE, kind, rng)

    async def on_trio():
        await program.function(trio.SocketStream(trio.socket.from_stdlib_socket(accepted)))

    async def on_asyncio():
        await program.function(*await asyncio.open_connection(sock=accepted))

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        thread.submit(visit)
        with listener.accept()[0] as accepted:
            if program.backend == "trio":
                trio.run(on_trio)
            else:
                asyncio.run(on_asyncio())
