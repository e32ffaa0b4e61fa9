"""The table of settings. Earlier releases refuse keys that they do not know, so files come out as 0.5.0 wrote them."""

from dataclasses import fields, replace
from pathlib import Path

from shardkv.peer.settings import PeerSettings, Tuning
from shardkv.raftlog.net.access import Token
from shardkv.tools.cluster.files.peer_file import AUTO_UPDATED_SETTING_COMMENT, read_settings, settings_text
from shardkv.tools.cluster.files.setting_table import CLUSTER_WIDE_SETTINGS, REQUIRED, TUNING_SETTINGS
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, read_manifest, write_manifest
from shardkv.tools.cluster.layout import Layout

GROUPS = {0: GroupSpec(("127.0.0.1:1",), (5,)), 1: GroupSpec(("[::1]:3",), (6,), True, False, (2,))}
PLAIN = Manifest(bytes(16), GROUPS, secret=Token(b"\x11" * 32), token=Token(b"\x22" * 32))
FULL = replace(
    PLAIN, shards=7, store="kvsrv", published=True, join=False, lease_reads=True, keep_exports=3, redis=7000, source="x"
)

MANIFEST = """format = 1
cluster = "00000000000000000000000000000000"
local = true
{}
[groups.0]
created = false
active = true
addresses = ["127.0.0.1:1"]
incarnations = [5]

[groups.1]
created = true
active = false
peers = [2]
addresses = ["[::1]:3"]
incarnations = [6]
"""
WHO = f"""cluster = "00000000000000000000000000000000"
secret = "{"1" * 64}"
admin = "{PLAIN.token.verifier.hex()}"
gid = 1
peer = 2
"""
PEERS = '\n[peers.2]\naddress = "[::1]:3"\nincarnation = 6\n'


def written(folder: Path, manifest: Manifest) -> tuple[str, str]:
    write_manifest(folder, manifest)
    manifest.write_settings(folder, 1)
    assert read_manifest(folder) == manifest
    return (folder / "cluster.toml").read_text(), (folder / "server-1-2.toml").read_text()


def test_the_files_with_all_defaults(tmp_path: Path) -> None:
    manifest, peer = written(tmp_path, PLAIN)
    assert manifest == MANIFEST.format(
        'published = false\njoin = true\nshards = 12\nstore = "kvraft"\nlease_reads = false\nkeep_exports = 0\nredis = 0\n'
    )
    assert peer == (
        f'format = 1\n{WHO}data = "server-1-2"\ncontrollers = ["127.0.0.1:1"]\nstore = "kvraft"\nshards = 12\n{PEERS}'
    )


def test_the_files_of_up_with_every_option(tmp_path: Path) -> None:
    manifest, peer = written(tmp_path, FULL)
    assert manifest == MANIFEST.format(
        'published = true\njoin = false\nshards = 7\nstore = "kvsrv"\nlease_reads = true\nkeep_exports = 3\nredis = 7000\n'
        'source = "x"\n'
    )
    assert peer == (
        f'format = 1\n{WHO}data = "server-1-2"\ncontrollers = ["127.0.0.1:1"]\nstore = "kvsrv"\nshards = 7\n'
        f"lease_reads = true # {AUTO_UPDATED_SETTING_COMMENT}\nkeep_exports = 3 # {AUTO_UPDATED_SETTING_COMMENT}\n"
        f'redis = "127.0.0.1:7002" # {AUTO_UPDATED_SETTING_COMMENT}\n{PEERS}'
    )


def test_the_file_of_a_peer_with_every_key(tmp_path: Path) -> None:
    text = (
        f'format = 2\nlevel = 4\n{WHO}added = true\ndata = "/elsewhere"\nlisten = "127.0.0.2:9"\n'
        'controllers = ["127.0.0.1:1"]\nstore = "kvsrv"\nshards = 7\ncert = "a.crt"\nkey = "a.key"\nca = "/ca.crt"\n'
        'lease_reads = true\nkeep_exports = 3\nmap_bytes = 1073741824\nmetrics = "127.0.0.1:8"\nredis = "127.0.0.1:7"\n'
        f'\n[limits]\nidle_s = 4\n\n[routes]\n"a:1" = "d:1"\n"b:1" = "c:1"\n{PEERS}'
    )
    (tmp_path / "peer.toml").write_text(text)
    assert settings_text(read_settings(tmp_path / "peer.toml"), tmp_path.resolve()) == text


def test_rows_and_fields_have_the_same_defaults() -> None:
    assert {one.name for one in fields(Tuning)} <= {row.name for row in TUNING_SETTINGS}
    for row in CLUSTER_WIDE_SETTINGS:
        default = row.usual if row.default is REQUIRED else row.default
        assert {getattr(kind, row.name) for kind in (Layout, Manifest, PeerSettings)} == {default}, row.key
