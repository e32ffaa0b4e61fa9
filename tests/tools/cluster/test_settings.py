"""The file of one peer: what was written is read again, and every mistake is told in one line."""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.config import MAX_SERVERS_PER_GROUP, MAX_SHARDS
from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import address_text, parse_address
from shardkv.tools.cluster.files import settings as module
from shardkv.tools.cluster.files.settings import read_settings, settings_text, write_peer_settings
from shardkv.tools.cluster.files.toml_file import SettingsError, toml_text
from tests.support.strategies import CHARACTERS

PEERS = {0: ("127.0.0.1", 20101), 1: ("127.0.0.1", 20102)}


@pytest.fixture
def settings(tmp_path: Path) -> PeerSettings:
    return PeerSettings(
        cluster=bytes(range(16)),
        gid=1,
        peer=0,
        directory=(tmp_path / "server-1-0").resolve(),
        listen=PEERS[0],
        peers=PEERS,
        incarnations={0: 11, 1: 12},
        controllers=("127.0.0.1:20001",),
        secret=Token(bytes(range(32))),
        admin=bytes(range(32, 64)),
    )


@pytest.fixture
def file(tmp_path: Path, settings: PeerSettings) -> Path:
    path = tmp_path / "server-1-0.toml"
    path.write_text(settings_text(settings, tmp_path.resolve()), encoding="utf-8")
    return path


def test_only_its_owner_may_read_a_file_that_was_written_anew(file: Path, settings: PeerSettings) -> None:
    file.chmod(0o644)
    replaced = replace(settings, incarnations={0: 13, 1: 12})
    write_peer_settings(file.parent, replaced, file.parent.resolve())
    assert file.stat().st_mode & 0o777 == 0o600 and read_settings(file) == replaced


def test_what_was_written_is_read(file: Path, settings: PeerSettings) -> None:
    assert read_settings(file) == settings


def test_data_is_relative_to_the_file(file: Path, settings: PeerSettings, tmp_path: Path) -> None:
    moved = tmp_path / "elsewhere"
    moved.mkdir()
    file.rename(moved / file.name)
    assert read_settings(moved / file.name).directory == (moved / "server-1-0").resolve()


def test_the_files_for_tls_are_kept_and_their_older_name_is_read(settings: PeerSettings, tmp_path: Path) -> None:
    folder, path = tmp_path.resolve(), tmp_path / "peer.toml"
    (folder / "link.crt").symlink_to("this-year.crt")
    plain = settings_text(settings, folder)
    tls = replace(settings, cert=folder / "link.crt", key=folder / "a.key")
    tls = replace(tls, secret=replace(settings.secret, ca=Path("/etc/ca.crt")))
    path.write_text(settings_text(tls, folder))
    assert read_settings(path) == tls
    path.write_text(f'certificate = "both.pem"\n{plain}')
    assert read_settings(path) == replace(settings, cert=folder / "both.pem")
    path.write_text(f'ca = "ca.crt"\n{plain}')
    with pytest.raises(SettingsError, match="cert: is missing"):
        read_settings(path)


def test_another_place_to_listen_is_kept(settings: PeerSettings, tmp_path: Path) -> None:
    other = replace(settings, listen=("127.0.0.2", 9))
    path = tmp_path / "peer.toml"
    path.write_text(settings_text(other, tmp_path.resolve()), encoding="utf-8")
    assert read_settings(path) == other


def test_routes_are_kept_and_only_change_what_is_dialled(settings: PeerSettings, tmp_path: Path) -> None:
    routed = replace(settings, routes={"127.0.0.1:20102": "127.0.0.1:40001", "127.0.0.1:20001": "127.0.0.1:40002"})
    path = tmp_path / "peer.toml"
    path.write_text(settings_text(routed, tmp_path.resolve()), encoding="utf-8")
    assert read_settings(path) == routed
    spec = read_settings(path)
    assert spec.dialled() == {0: PEERS[0], 1: ("127.0.0.1", 40001)}
    assert (spec.peers, spec.address_of(1)) == (PEERS, "127.0.0.1:20102")


@pytest.mark.parametrize("text", ["7", '{"127.0.0.1:1" = 5}', '{"127.0.0.1:1" = "nowhere"}'])
def test_a_route_that_leads_nowhere_is_refused(file: Path, text: str) -> None:
    file.write_text(
        file.read_text(encoding="utf-8").replace("shards = ", f"routes = {text}\nshards = "), encoding="utf-8"
    )
    with pytest.raises(SettingsError, match="routes: "):
        read_settings(file)


def test_the_port_for_redis_is_kept(settings: PeerSettings, tmp_path: Path) -> None:
    other = replace(settings, redis=("127.0.0.1", 6379))
    path = tmp_path / "redis.toml"
    path.write_text(settings_text(other, tmp_path.resolve()), encoding="utf-8")
    assert read_settings(path) == other
    assert read_settings(path).redis == ("127.0.0.1", 6379)


def test_lease_reads_are_only_for_who_asks(settings: PeerSettings, file: Path, tmp_path: Path) -> None:
    assert "lease_reads" not in file.read_text(encoding="utf-8") and not read_settings(file).lease_reads
    path = tmp_path / "peer.toml"
    path.write_text(settings_text(replace(settings, lease_reads=True), tmp_path.resolve()), encoding="utf-8")
    assert read_settings(path).lease_reads


def test_the_settings_know_who_the_peer_is(settings: PeerSettings) -> None:
    assert (settings.incarnation, settings.name, settings.is_kvsrv) == (11, "server-1-0", False)
    assert [replace(settings, gid=gid, store="kvsrv").is_kvsrv for gid in (0, 1)] == [True, False]


MISTAKES = {
    "unknown key": ("store = ", "stor = ", ("stor:", "did you mean store?")),
    "missing key": ("gid = 1\n", "", ("gid: missing",)),
    "misspelt key": ("listen", "listen", ()),
    "misspelt needed key": ("cluster = ", "clutser = ", ("cluster: missing", "clutser", "did you mean cluster?")),
    "wrong type": ("gid = 1", 'gid = "1"', ("gid: must be an integer", '"1"')),
    "truth is no number": ("gid = 1", "gid = true", ("gid: must be an integer",)),
    "newer format": (
        "format = 2",
        "format = 3",
        ("format: is 3, but this program reads up to 2: use a newer program",),
    ),
    "newer level": ("level = 8", "level = 9", ("level: is 9, but this program reads up to 8: use a newer program",)),
    "short cluster id": ("00010203", "0001", ("cluster: must be 16 bytes",)),
    "strange store": ('"kvraft"', '"redis"', ("store: must be one of kvraft, kvsrv",)),
    "bad address": ('"127.0.0.1:20001"', '"127.0.0.1"', ("controllers:", "not host:port")),
    "bad port": ("20102", "72000", ("peers.1.address:", "1..65535")),
    "reachable from outside": ("127.0.0.1:20101", "10.1.2.3:20101", ("listen:", "10.1.2.3", "needs a certificate")),
    "Redis from outside": ("gid = 1", 'gid = 1\nredis = "10.1.2.3:6379"', ("redis:", "10.1.2.3", "not encrypted")),
    "controllers and Redis": (
        "gid = 1",
        'gid = 0\nredis = "127.0.0.1:6379"',
        ("redis:", "only the peers of shard groups"),
    ),
    "a name may be anywhere": ("127.0.0.1:20101", "db.example:1", ("listen:", "db.example", "needs a certificate")),
    "the same address": ("20102", "20101", ("peers: two peers have the same address",)),
    "unknown key of a peer": ("incarnation = 12", "incarnation = 12\nport = 1", ("peers.1.port: unknown key",)),
    "stranger": ("peer = 0", "peer = 7", ("peer: peer 7 is not in [peers], which has 0, 1",)),
    "unknown limit": ("[peers.0]", "[limits]\nclients = 5\n\n[peers.0]", ("did you mean limits.clients_max?",)),
    "no number": ("[peers.0]", '[limits]\nidle_s = "9m"\n\n[peers.0]', ("limits.idle_s: must be an integer",)),
    "appended": ("incarnation = 12", 'incarnation = 12\nmetrics = "a:1"', ("move it above the first [table]",)),
    "limits at odds": ("[peers.0]", "[limits]\nclients_max = 5000\n\n[peers.0]", ("limits: clients_max must be",)),
    "number in quotes": ("gid = 1", 'gid = "1"', ("without quotes",)),
    "copied from a page": ("format = ", "```toml\nformat = ", ("Markdown",)),
    "not TOML": ("gid = 1", "gid 1", ("not TOML:",)),
    "peers in a row": ("[peers.0]", "[peers.zero]", ("peers.zero: must be a number",)),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_told_in_one_line_that_names_file_and_key(file: Path, mistake: str) -> None:
    before, after, told = MISTAKES[mistake]
    text = file.read_text(encoding="utf-8")
    if not told:
        assert before not in text
        return
    assert before in text
    file.write_text(text.replace(before, after, 1), encoding="utf-8")
    with pytest.raises(SettingsError) as caught:
        read_settings(file)
    line = str(caught.value)
    assert line.startswith(f"{file}: ") and "\n" not in line
    for words in told:
        assert words in line


def test_insecure_allows_other_addresses(file: Path) -> None:
    text = (
        file.read_text(encoding="utf-8").replace("127.0.0.1", "10.1.2.3").replace('secret = "', 'secret = "insecure:')
    )
    file.write_text(text, encoding="utf-8")
    assert read_settings(file).listen == ("10.1.2.3", 20101)


def test_a_missing_file_and_one_that_is_no_text_are_told(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="there is no such file"):
        read_settings(tmp_path / "no.toml")
    (tmp_path / "binary.toml").write_bytes(b"a = \xff")
    with pytest.raises(SettingsError, match="not UTF-8 text"):
        read_settings(tmp_path / "binary.toml")


@pytest.mark.parametrize("text", ["127.0.0.1:1", "[::1]:7000", "localhost:65535", "db.example:80"])
def test_addresses_are_read_and_written(text: str) -> None:
    assert address_text(parse_address(text)) == text


@pytest.mark.parametrize(
    "text",
    ["host:000001" + 30 * "9", "", ":1", "host", "host:", "host:0", "host:65536", "::1:7000", "a b:1", "h:-1", "h:1e3"],
)
def test_what_is_no_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        parse_address(text)


@pytest.mark.medium
@given(st.text(CHARACTERS), st.integers(-(1 << 63), (1 << 63) - 1), st.booleans())
def test_toml_is_read_as_it_was_written(text: str, number: int, truth: bool) -> None:
    import tomllib

    values = {"text": text, "list": [text, text], "table": {"0": {"number": number}, "truth": truth}}
    assert tomllib.loads(toml_text(values)) == values


def test_limits_are_those_of_the_houses_below() -> None:
    assert (module.MAX_SHARDS, module.MAX_GROUP_PEERS) == (MAX_SHARDS, MAX_SERVERS_PER_GROUP)
