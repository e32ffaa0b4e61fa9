"""The data that releases have stored, and how the tests look at it."""

import json
import re
import tarfile
import time
from contextlib import ExitStack
from pathlib import Path

import trio
from click.testing import CliRunner

from shardkv.ctrler.routing import describe_configuration
from shardkv.machine.shards import State, shard_key_prefix
from shardkv.machine.versioned import decode_row, rows_from
from shardkv.store.records import prefix_stop
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.settings import need_manifest
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.inspect.disk.peer_directory import open_peer

HERE = Path(__file__).parent
FIRST = "b7a370e"
CLOCK_SLACK_S = 600
RELEASES = sorted(path.name.removeprefix("data-").removesuffix(".tar.xz") for path in HERE.glob("data-*.tar.xz"))


def unpack(archive, folder):
    """The one directory of an archive, with free ports in its settings."""
    with tarfile.open(HERE / f"{archive}.tar.xz") as tar:
        for member in tar:
            if member.isfile():
                (path := folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(tar.extractfile(member).read())
        top = folder / tar.getnames()[0]
    texts = {path: path.read_text() for path in top.rglob("*.toml")}
    address = re.compile(r"127\.0\.0\.1:\d+")
    stored = sorted({found for text in texts.values() for found in address.findall(text)})
    ports = dict(zip(stored, free_ports(len(stored)), strict=True))
    for path, text in texts.items():
        path.write_text(address.sub(lambda found: f"127.0.0.1:{ports[found[0]]}", text))
    return top


def call(*words, code=0):
    """Run a command in this process. Returns all that it printed."""
    result = CliRunner().invoke(cli, [str(word) for word in words], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def expected(top, part):
    """What `write_data.py` says about a part; `keys` is {key: (value, version)}."""
    wanted = json.loads((top / "manifest.json").read_text())[part]
    rows = {bytes.fromhex(key): row for key, row in wanted["keys"].items()}
    keys = {key: (bytes.fromhex(row["value"]), row["version"]) for key, row in rows.items()}
    return {**wanted, "keys": keys, "rows": rows}


def on_disk(folder):
    """The keys and the configuration in the states of a stopped cluster. Each key is in its shard, at its owner."""
    keys = {}
    with ExitStack() as stack:
        views = {
            gid: stack.enter_context(stack.enter_context(open_peer(folder / f"server-{gid}-0")).view())
            for gid in need_manifest(folder).groups
        }
        found = describe_configuration(views[0].state, 12)
        owners = json.loads(found["json"])["Shards"]
        for shard, gid in enumerate(owners):
            view = views[gid]
            record = view.machine.record(view.state, shard)
            assert record.state is State.SERVING
            scope = shard_key_prefix(shard, record)
            for key, payload in rows_from(view.state, scope, scope, prefix_stop(scope)):
                version, value, _ = decode_row(scope, key, payload)
                assert view.machine.get(view.state, key)[1:] == [value, version]
                assert version <= record.changes, "after a delete, this version would come again"
                keys[key] = (value, version)
    assert found["next"] is None
    return keys, {"num": found["num"], "shards": owners}


async def use(kv, wanted):
    """Compare all keys with what is `expected`, and write some."""
    with trio.fail_after(30):  # keys whose time came while nothing ran
        while {key.hex() async for key, _, _ in kv.scan(prefix=b"ttl/")} & set(wanted["expiring"]):
            await trio.sleep(0.1)
    assert {key: (value, version) async for key, value, version in kv.scan()} == wanted["keys"]
    for key, row in wanted["rows"].items():
        assert tuple(await kv.get(key)) == wanted["keys"][key]
        left, ttl = await kv.ttl(key), row.get("ttl")
        assert left is None if ttl is None else ttl - (time.time() - row["written"]) - CLOCK_SLACK_S <= left <= ttl
    for key, version in wanted["deleted"].items():
        assert await kv.put(bytes.fromhex(key), b"later", 0) > (version if wanted["no_version_twice"] else 0)
    version = wanted["keys"][b"often"][1]
    later = await kv.put(b"often", b"later", version)
    assert later > version + 1 if wanted.get("jumps") else later == version + 1
    await kv.delete(b"often")
    assert await kv.put(b"often", b"again", 0) > later
