"""Messages to a fork server, as packets and on a stream."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import channel
from shardkv.channel import SocketPair, receive


@pytest.fixture
def stream(monkeypatch):
    monkeypatch.setattr(channel, "HAS_SEQPACKET_SOCKETS", False)
    made = SocketPair()
    with made.ours, made.theirs:
        yield made


@pytest.mark.linux("SOCK_SEQPACKET")
def test_a_packet_has_the_form_that_running_peers_of_the_previous_release_send():
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        socket.send_fds(ours, [b"info\0{}\0place"], [ours.fileno()])
        message, [descriptor], is_whole = receive(theirs)
        os.close(descriptor)
    assert (message, is_whole) == (b"info\0{}\0place", True)


def test_long_messages_of_several_threads_keep_their_own_descriptors_on_a_stream(stream, tmp_path):
    def send(letter):
        (tmp_path / letter).write_text(letter)
        with (tmp_path / letter).open() as file:
            stream.send(letter.encode() * 300_000, [file.fileno()])

    with ThreadPoolExecutor(3) as threads, stream.theirs:
        sent = threads.map(send, "abc")
        for _ in "abc":
            message, [descriptor], is_whole = receive(stream.theirs)
            with os.fdopen(descriptor, "rb") as file:
                assert is_whole and message == file.read() * 300_000
        list(sent)


def test_a_stream_ends_with_a_message_that_was_cut_off(stream):
    stream.ours.setblocking(False)
    with pytest.raises(BlockingIOError):
        stream.send(bytes(8 << 20), [])
    assert not stream.is_open()
    assert receive(stream.theirs) == (b"", [], False)
