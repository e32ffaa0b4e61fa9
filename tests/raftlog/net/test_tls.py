"""Encryption: who listens learns nothing, and who sits in between is found out."""

from __future__ import annotations

import os
import re
import socket
import ssl
import struct
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from textwrap import indent

import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from shardkv.raftlog.net import pending_connections, server_handshake, tls
from shardkv.raftlog.net.access import AcceptedTokens, Role, Token, token_id
from shardkv.raftlog.net.base import CallFailed, Untrusted
from shardkv.raftlog.net.frames import ConnectionKind, Hello, encode_batch, encode_request
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_link import dial
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.raftlog.net.tls import Certificate, TlsStream, encrypt_if_wanted, sni_name_for_token
from shardkv.tools.cluster.files.settings import generate_certificate_files
from tests.raftlog.net.worlds import CLUSTER, GID, SECRET, Requests, certificate, certificate_text, signed

PROGRAM = Token(bytes([9]) * 32)
VALUE = b"a value that nobody else may read " * 40_000


def server(own: Certificate | None, *, encrypt: bool | None = False, troubles: list[str] | None = None) -> TcpServer:
    access = AcceptedTokens({SECRET.verifier: Role.PEER, PROGRAM.verifier: Role.WRITE})
    tell = [] if troubles is None else troubles
    return TcpServer(
        CLUSTER, GID, 0, Requests(), on_trouble=tell.append, access=access, certificate=own, encrypt=encrypt
    )


class Between:
    """Somebody between a client and the server at `address`, who keeps what passes. With a certificate of its own it
    ends the client's encryption and begins another one."""

    def __init__(self, address: tuple[str, int], own: Certificate | None = None) -> None:
        self.address = address
        self.own = own
        self.passed = bytearray()

    async def handle(self, raw: trio.SocketStream) -> None:
        there = await trio.open_tcp_stream(*self.address)
        near: trio.SocketStream | TlsStream = raw
        far: trio.SocketStream | TlsStream = there
        if self.own is not None:
            near = self.own.serve(raw)
            await near.shake_hands()
            far = await encrypt_if_wanted(there, Token(bytes(32), encrypt=True))
        async with near, far, trio.open_nursery() as nursery:
            nursery.start_soon(self.copy, near, far, nursery.cancel_scope)
            nursery.start_soon(self.copy, far, near, nursery.cancel_scope)

    async def copy(
        self, source: trio.SocketStream | TlsStream, target: trio.SocketStream | TlsStream, scope: trio.CancelScope
    ) -> None:
        try:
            while data := await source.receive_some(65536):
                self.passed += data
                await target.send_all(data)
        except trio.BrokenResourceError:
            pass
        scope.cancel()


def client_hello(name: str) -> bytes:
    """The first bytes of a TLS connection."""
    context, hello = ssl.create_default_context(), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname=name).do_handshake()
    return hello.read()


@pytest.mark.slow
async def test_many_handshakes_at_once_do_not_hold_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """900 of them in one pass take two seconds, enough for a group to elect another leader. These have begun one after
    another."""
    monkeypatch.setattr(pending_connections, "UNKNOWN_TOKEN_TLS_GAP_S", 0)
    data, port = client_hello("peer"), server(certificate("server"))
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            address = await nursery.start(port.serve, ("127.0.0.1", 0))
            callers = [await stack.enter_async_context(await trio.open_tcp_stream(*address)) for _ in range(130)]
            await trio.testing.wait_all_tasks_blocked(0.01)
            for caller in callers:
                os.write(caller.socket.fileno(), data)
            answered = [0]
            while answered[-1] < len(callers):
                await trio.lowlevel.checkpoint()
                answered.append(sum(caller.socket.is_readable() for caller in callers))
            assert 4 < len(set(answered)) < 40, "neither all at once, nor one in each pass"
            nursery.cancel_scope.cancel()


@pytest.mark.medium
@pytest.mark.parametrize(
    "name", ["anybody", sni_name_for_token(token_id(PROGRAM.verifier))], ids=["stranger", "program"]
)
async def test_a_peer_gets_through_a_flood_of_handshakes(
    mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """No time passes, so those that wait for their turn do so for ever. The newest ones are refused."""
    monkeypatch.setattr(pending_connections, "TLS_HANDSHAKE_GAP_S", pending_connections.UNKNOWN_TOKEN_TLS_GAP_S)
    data, troubles, waiting = client_hello(name), list[str](), 25
    port = server(certificate("server"), troubles=troubles)
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        address = await nursery.start(port.serve, ("127.0.0.1", 0))
        callers = []
        while not troubles and len(callers) < waiting + 20:
            callers.append(await stack.enter_async_context(await trio.open_tcp_stream(*address)))
            await callers[-1].send_all(data)
            await trio.testing.wait_all_tasks_blocked()
        assert "too many TLS handshakes" in troubles[0] and len(callers) > waiting
        answered = [number for number, caller in enumerate(callers) if caller.socket.is_readable()]
        assert answered[-1] == len(callers) - 1 and len(answered) < 20
        stream, _ = await dial(address, Hello(ConnectionKind.CLIENT, gid=GID), replace(SECRET, encrypt=True))
        await stream.aclose()
        nursery.cancel_scope.cancel()


async def test_a_stranger_may_send_only_little(mock_clock: trio.testing.MockClock) -> None:
    """The beginning of a ClientHello of 128 KB. TLS would keep all of it. No time passes, so no time-out helps."""
    port = server(certificate("server"))
    async with trio.open_nursery() as nursery:
        address = await nursery.start(port.serve, ("127.0.0.1", 0))
        async with await trio.open_tcp_stream(*address) as caller:
            await caller.send_all(b"\x16\x03\x01\x3e\x80\x01\x01\xf4\x00" + bytes(15_996))
            await trio.testing.wait_all_tasks_blocked(0.1)
            assert caller.socket.is_readable() and port.connections == 0
        nursery.cancel_scope.cancel()


async def test_who_listens_reads_nothing_and_who_ends_the_encryption_is_found_out() -> None:
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(server(certificate("server")).serve, ("127.0.0.1", 0))
            for own in (None, certificate("somebody else")):
                between = Between(address, own)
                listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
                nursery.start_soon(trio.serve_listeners, between.handle, listeners)
                there = "{}:{}".format(*listeners[0].socket.getsockname())
                async with TcpRpcClient(CLUSTER, token=SECRET) as rpc:
                    if own is None:
                        assert await rpc.call(there, 1, [VALUE], gid=GID) == [VALUE]
                        assert len(between.passed) > 2 * len(VALUE) and VALUE[:34] not in between.passed
                    else:
                        with pytest.raises(CallFailed, match="does not prove"):
                            await rpc.call(there, 1, [VALUE], gid=GID)
                        assert VALUE[:34] not in between.passed
            nursery.cancel_scope.cancel()


async def test_a_broken_record_ends_one_connection_and_nothing_else() -> None:
    """The server has answers on their way to the client that sends it."""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            taken = Requests(answer=None)
            own = TcpServer(
                CLUSTER,
                GID,
                0,
                taken,
                access=AcceptedTokens({SECRET.verifier: Role.PEER}),
                certificate=certificate("server"),
            )
            address = await nursery.start(own.serve, ("127.0.0.1", 0))
            stream, _ = await dial(address, Hello(ConnectionKind.CLIENT, CLUSTER, GID), SECRET)
            assert isinstance(stream, TlsStream)
            await stream.send_all(b"".join(encode_batch([encode_request(n, 1, []) for n in (1, 2)])))
            await taken.wait_count(2)
            await stream.raw.send_all(b"\x17\x03\x03\x00\x20" + bytes(32))
            taken.taken[0].reply(b"x" * 100)
            while own.clients:
                await trio.sleep(0.001)
            taken.taken[1].reply(b"x" * 100)
            await stream.aclose()
            taken.answer = lambda request: request.args
            async with TcpRpcClient(CLUSTER, token=SECRET) as rpc:
                assert await rpc.call("{}:{}".format(*address), 1, [7], gid=GID) == [7]
            nursery.cancel_scope.cancel()


async def test_other_machines_must_encrypt(monkeypatch: pytest.MonkeyPatch) -> None:
    # As if all callers were on other machines.
    monkeypatch.setattr(server_handshake, "is_loopback_connection", lambda stream: False)
    plain = Token(SECRET.secret, encrypt=False)
    troubles: list[str] = []
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            strict = await nursery.start(
                server(certificate("server"), encrypt=None, troubles=troubles).serve, ("127.0.0.1", 0)
            )
            without = await nursery.start(server(None, troubles=troubles).serve, ("127.0.0.1", 0))
            async with TcpRpcClient(CLUSTER, token=plain) as rpc:
                with pytest.raises(CallFailed, match="wants TLS"):
                    await rpc.call("{}:{}".format(*strict), 1, [], gid=GID)
                assert await rpc.call("{}:{}".format(*without), 1, [], gid=GID) == []
            async with TcpRpcClient(CLUSTER, token=SECRET) as rpc:
                assert await rpc.call("{}:{}".format(*strict), 1, [], gid=GID) == []
                with pytest.raises(CallFailed):
                    await rpc.call("{}:{}".format(*without), 1, [], gid=GID)
            assert "does not use TLS" in troubles[0] and "no certificate" in troubles[1]
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("encrypt", [None, True])
async def test_a_caller_that_leaves_without_a_byte_is_not_said_to_lack_tls(monkeypatch, encrypt) -> None:
    monkeypatch.setattr(server_handshake, "is_loopback_connection", lambda stream: False)
    troubles: list[str] = []
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            strict = server(certificate("server"), encrypt=encrypt, troubles=troubles)
            async with await trio.open_tcp_stream(*await nursery.start(strict.serve, ("127.0.0.1", 0))) as stream:
                await stream.send_eof()
                assert await stream.receive_some() == b""
            await trio.testing.wait_all_tasks_blocked()
            assert troubles == []
            nursery.cancel_scope.cancel()


def authority(folder: Path) -> tuple[Path, Path, Path]:
    """Write the files of `shardkv init` for one server. Returns its certificate, its key, and the authority."""
    folder.mkdir(exist_ok=True)
    for name, text in generate_certificate_files(["server"]).items():
        (folder / name).write_text(text)
    return folder / "server.crt", folder / "server.key", folder / "ca.crt"


async def shown(address: tuple[str, int], ca: Path | None = None) -> bytes:
    """Connect. Returns the hash of the server's certificate."""
    stream, _ = await dial(address, Hello(ConnectionKind.CLIENT, CLUSTER, GID), replace(SECRET, ca=ca))
    await stream.aclose()
    assert isinstance(stream, TlsStream)
    return stream.certificate


@pytest.mark.medium
async def test_a_new_certificate_is_taken_without_a_restart_and_a_bad_one_is_not(tmp_path: Path) -> None:
    cert, key, ca = authority(tmp_path)
    own, troubles = Certificate(cert, key, ca), list[str]()
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(server(own, troubles=troubles).serve, ("127.0.0.1", 0))
            first = await shown(address, ca)
            signed(tmp_path, "server", datetime(2100, 1, 1))
            second = await shown(address, ca)
            assert second != first and own.status() == {"expires_s": 4_102_444_800, "file": "server.crt", "problem": ""}
            for spoil, problem in (
                (lambda: signed(tmp_path, "server", datetime(2002, 1, 1)), "certificate has expired"),
                (lambda: key.write_text(certificate_text("another")), "no key that fits"),
                (lambda: cert.write_text("half a file"), "has no certificate"),
                (cert.unlink, "No such file"),
            ):
                spoil()
                assert await shown(address, ca) == second and problem in own.status()["problem"]
                assert any(problem in line for line in troubles)
                with pytest.raises(ValueError, match=problem):
                    Certificate(cert, key, ca)
            signed(tmp_path, "server", datetime(2100, 1, 1))
            assert await shown(address, ca) != second and not own.status()["problem"]
            nursery.cancel_scope.cancel()


@pytest.mark.medium
async def test_an_expired_authority_is_named_to_the_peer_and_to_its_callers(tmp_path: Path) -> None:
    cert, key, ca = authority(tmp_path)
    valid = x509.load_pem_x509_certificate(ca.read_bytes())
    dates = datetime(2000, 1, 1), datetime(2002, 3, 4)
    old = x509.CertificateBuilder(valid.issuer, valid.subject, valid.public_key(), 1, *dates, list(valid.extensions))
    ca_key = serialization.load_pem_private_key((tmp_path / "ca.key").read_bytes(), None)
    (expired := tmp_path / "old.crt").write_bytes(
        old.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    )
    why = "is not accepted: certificate has expired .*; an authority in `ca` expired on 2002-03-04"
    with pytest.raises(ValueError, match=why):
        Certificate(cert, key, expired)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(server(Certificate(cert, key)).serve, ("127.0.0.1", 0))
            async with TcpRpcClient(CLUSTER, token=replace(SECRET, ca=expired)) as rpc:
                with pytest.raises(Untrusted, match=why):
                    await rpc.call(f"{address[0]}:{address[1]}", 1, [], timeout_s=30)
            nursery.cancel_scope.cancel()
    signed(tmp_path, "server", datetime(2002, 1, 1))
    with pytest.raises(ValueError, match=r"certificate has expired \(its own or an authority's\)$"):
        Certificate(cert, key, ca)


@pytest.mark.medium
async def test_a_caller_with_an_authority_refuses_other_servers_that_know_its_token(tmp_path: Path) -> None:
    """For example somebody who has a copy of the controllers' disk. Without an authority, only the token counts."""
    cert, key, ca = authority(tmp_path / "ours")
    signed(tmp_path / "ours", "server", datetime(2002, 1, 1))
    their_cert, their_key, their_ca = authority(tmp_path / "theirs")
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for own, why in ((Certificate(cert, key), "expired"), (Certificate(their_cert, their_key), "not signed")):
                address = await nursery.start(server(own).serve, ("127.0.0.1", 0))
                assert await shown(address)
                async with TcpRpcClient(CLUSTER, token=replace(SECRET, ca=ca)) as rpc:
                    with pytest.raises(Untrusted, match=f"its certificate is not accepted: .*{why}"):
                        await rpc.call("{}:{}".format(*address), 1, [7], gid=GID)
            ca.write_text(ca.read_text() + their_ca.read_text())  # this is how an authority is replaced
            assert await shown(address, ca)
            with pytest.raises(OSError, match="No such file"):
                await shown(address, tmp_path / "missing")
            nursery.cancel_scope.cancel()


@pytest.mark.medium
def test_an_intermediate_authority_is_trusted_and_the_one_above_it_is_not(tmp_path: Path) -> None:
    names = ("company", "cluster", "site", "peer", "far-peer", "printer")
    keys, texts = {name: ec.generate_private_key(ec.SECP256R1()) for name in names}, {}
    for name, signer in zip(names, ("company", "company", "cluster", "cluster", "site", "company"), strict=True):
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={one}") for one in (signer, name))
        made = x509.CertificateBuilder(
            issuer, subject, keys[name].public_key(), 7, datetime(1990, 1, 1), datetime(9999, 1, 1)
        )
        made = made.add_extension(x509.BasicConstraints(name in names[:3], None), critical=True)
        texts[name] = made.sign(keys[signer], hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def load(ca: str, *chain: str) -> Certificate:
        form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        (tmp_path / "cert").write_bytes(
            b"".join([*(texts[name] for name in chain), keys[chain[0]].private_bytes(*form)])
        )
        (tmp_path / "ca").write_bytes(texts[ca])
        return Certificate(tmp_path / "cert", None, tmp_path / "ca")

    for accepted in ("cluster peer", "cluster peer cluster company", "cluster far-peer site", "company peer cluster"):
        load(*accepted.split())
    for refused in (
        "cluster printer",
        "cluster printer company",
        "cluster printer cluster company",
        "cluster far-peer",
    ):
        with pytest.raises(ValueError, match="not signed by the authority"):
            load(*refused.split())


def commented(text: str) -> str:
    return indent(text, "# ")


@pytest.mark.medium
def test_what_openssl_skips_does_not_count(tmp_path: Path) -> None:
    cert, key, ca = authority(tmp_path)
    own, signer = cert.read_text(), ca.read_text()
    other = authority(tmp_path / "other")[2].read_text()
    signed(tmp_path, "old", datetime(2002, 1, 1))
    for skipped in (commented, lambda text: indent(text, "  ")):
        cert.write_text(skipped((tmp_path / "old.crt").read_text()) + own)
        served = tls._load_certificate(cert, key, None)
        assert served.hash == sha256(ssl.PEM_cert_to_DER_cert(own)).digest()
        assert served.expires_s == x509.load_pem_x509_certificate(own.encode()).not_valid_after_utc.timestamp()
        ca.write_text(skipped(signer) + other)
        with pytest.raises(ValueError, match="not signed by the authority"):
            Certificate(cert, key, ca)
    ca.write_text(signer.replace(" CERTIFICATE-", " TRUSTED CERTIFICATE-"))
    Certificate(cert, key, ca)


@pytest.mark.medium
@pytest.mark.parametrize("name", ["server", "rsa"])
def test_the_file_that_is_wrong_is_blamed(tmp_path: Path, name: str) -> None:
    """OpenSSL says something else if the key has another algorithm than the first certificate."""
    ca = authority(tmp_path)[2]
    signed(tmp_path, "rsa", datetime(2100, 1, 1))
    cert, key = tmp_path / f"{name}.crt", tmp_path / f"{name}.key"
    own, signer, secret = cert.read_text(), ca.read_text(), key.read_text()
    for file, text, told in (
        (cert, signer + own, "does not begin with .* the peer's own comes first"),
        (cert, indent(own, "  ") + signer, "does not begin with .* line 1 of .* is indented"),
        (cert, indent(own + signer, "\t"), "has no certificate.* line 1 of .* is indented"),
        (cert, commented(own), "has no certificate"),
        (cert, own + signer.replace("M", "?", 1), "has a damaged certificate"),
        (cert, own.replace("\n", "\r"), "has lines that end in CR alone"),
        (key, "\n" + indent(secret, " "), "has no key .* line 2 of .* is indented"),
        (key, certificate_text("another"), "has no key that fits"),
    ):
        cert.write_text(own)
        file.write_text(text)
        with pytest.raises(ValueError, match=f"^{re.escape(str(file))} {told}"):
            Certificate(cert, key, ca)


@pytest.mark.medium
def test_an_authority_that_expires_first_is_named_in_either_file(tmp_path: Path) -> None:
    cert, key, ca = authority(tmp_path)
    signed(tmp_path, "server", datetime(9999, 12, 31, 23, 59, 59))
    signer = ec.generate_private_key(ec.SECP256R1())
    name, ends = x509.Name.from_rfc4514_string("CN=old"), datetime(2002, 1, 1, tzinfo=UTC)
    made = x509.CertificateBuilder(name, name, signer.public_key(), 7, datetime(1990, 1, 1), ends)
    old = made.add_extension(x509.BasicConstraints(True, None), critical=True).sign(signer, hashes.SHA256())
    for file in (cert, ca):
        before = file.read_bytes()
        file.write_bytes(before + old.public_bytes(serialization.Encoding.PEM))
        assert Certificate(cert, key, ca).status() == {"expires_s": ends.timestamp(), "file": file.name, "problem": ""}
        assert not Certificate(cert, key, ca).rejection()  # no caller needs that authority
        file.write_bytes(before)


def test_a_port_whose_certificate_expires_while_it_runs_says_that_it_refuses_clients(tmp_path: Path) -> None:
    cert, key, ca = authority(tmp_path)
    own = Certificate(cert, key, ca)
    port = TcpServer(CLUSTER, GID, 0, Requests(), certificate=own)
    assert not port.status()["refusing"]
    # The clock of OpenSSL cannot be set, so an expired certificate takes the place of the loaded one.
    signed(tmp_path, "server", datetime(2002, 1, 1))
    own._served._value = Certificate(cert, key)._served.current()._replace(caller=own._served.current().caller)
    assert "expired" in port.status()["refusing"]


def test_a_certificate_is_rejected_while_its_authority_is_replaced_before_it(tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    (cert, key, ca), (new_cert, new_key, new_ca) = authority(tmp_path), authority(tmp_path / "new")
    own = Certificate(cert, key, ca)
    new_key.replace(key)
    assert not own.rejection() and own.problem  # the old certificate still serves
    new_ca.replace(ca)
    assert "not signed by the authority" in own.rejection()
    new_cert.replace(cert)
    assert not own.rejection()


def test_an_authority_may_come_through_a_pipe(tmp_path: Path) -> None:
    source, target = os.pipe()
    with os.fdopen(source):
        with os.fdopen(target, "w") as pipe:
            pipe.write(authority(tmp_path)[2].read_text())
        assert len(tls._client_context_for_ca(Path(f"/dev/fd/{source}")).get_ca_certs()) == 1


def test_files_that_could_not_be_used_are_read_again_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new certificate is not valid yet if this machine's clock is behind."""
    clock, reads = [0.0], iter(["1", "not yet", "2"])
    monkeypatch.setattr(tls, "monotonic", lambda: clock[0])
    (tmp_path / "file").write_text("old")
    files = tls._ReloadingFiles([tmp_path / "file"], lambda: int(next(reads)))
    (tmp_path / "file").write_text("renewed")
    assert files.current() == files.current() == 1 and "not yet" in files.problem
    for _ in range(2):
        clock[0] += tls.CERTIFICATE_RELOAD_RETRY_S
        assert files.current() == 2 and not files.problem


@pytest.mark.medium
@pytest.mark.parametrize("year", [1999, 2001, 2049, 2050, 9999])
def test_the_date_of_expiry_is_read_in_both_of_its_forms(tmp_path: Path, year: int) -> None:
    cert, key, _ = authority(tmp_path)
    expires = datetime(year, 3, 4, 5, 6, 7, tzinfo=UTC)
    signed(tmp_path, "server", expires)
    assert Certificate(cert, key).status()["expires_s"] == expires.timestamp()


def test_a_key_with_a_password_is_refused_without_a_question(tmp_path: Path) -> None:
    cert, key, _ = authority(tmp_path)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"word")
    key.write_bytes(serialization.load_pem_private_key(key.read_bytes(), None).private_bytes(*form))
    with pytest.raises(ValueError, match="needs a password"):
        Certificate(cert, key)


@pytest.mark.parametrize("encrypt", [False, True])
@pytest.mark.parametrize("end", ["half closed", "half closed in a request", "reset"])
async def test_a_server_that_waits_for_data_sees_the_end_of_a_connection(encrypt: bool, end: str) -> None:
    port = server(certificate("server"))
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            address = await nursery.start(port.serve, ("127.0.0.1", 0))
            stream, _ = await dial(
                address, Hello(ConnectionKind.CLIENT, CLUSTER, GID), replace(PROGRAM, encrypt=encrypt)
            )
            assert isinstance(stream, TlsStream) == encrypt
            raw = stream.raw if encrypt else stream
            async with stream:
                data = b"".join(encode_batch([encode_request(1, 1, [b"x"])]))
                await stream.send_all(data)
                assert await stream.receive_some() and port.connections == 1
                if end == "half closed in a request":
                    await raw.send_all((stream.seal(data) if encrypt else data)[:-1])
                if end == "reset":
                    raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                await (raw.aclose() if end == "reset" else raw.send_eof())
                while port.connections:
                    await trio.sleep(0.001)
            nursery.cancel_scope.cancel()
