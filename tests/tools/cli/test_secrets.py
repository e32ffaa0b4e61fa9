"""No output shows a secret, a refusal is never told as silence, and a copy of a cluster names the tokens that it
revives."""

import io
import json
import os
import shutil
import subprocess
import sys
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

import shardkv
from shardkv.client.api import _resolve_cluster, make_client, make_group_client
from shardkv.client.group_caller import GroupCaller
from shardkv.ctrler.api import ControllerClient
from shardkv.peer.tokens import Grant, hash_grants
from shardkv.raftlog.net.access import Role, Token, token_id
from shardkv.raftlog.net.base import CallFailed, Denied, Untrusted, was_turned_away
from shardkv.redis.actions import RedisError
from shardkv.redis.protocol import encode
from shardkv.tools.cli.top import Sample, build_frame, render_frame
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, generate_certificate_files, need_manifest
from shardkv.tools.cluster.old_keys import token_and_tls_notice_lines
from shardkv.tools.cluster.remote import peer_calls
from shardkv.tools.cluster.remote import tokens as remote_tokens
from shardkv.tools.cluster.remote.peer_calls import peer_row
from shardkv.tools.inspect.copies.export import BadFile, ExportReader
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.verify import verify_peer
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.user_files import without_secrets
from tests.support.cluster_files import run_command, running_controller

pytestmark = pytest.mark.real_starts

TOKEN = Token(Random(1).randbytes(32))


def shows(text, secret):
    """Whether six bytes in a row of the secret are in the text, in hex or as Python writes bytes."""
    parts = [secret[at : at + 6] for at in range(len(secret) - 5)]
    return any(part.hex() in text.lower() or repr(part)[2:-1] in text for part in parts)


def one_peer_each(*addresses, **fields):
    return Manifest(bytes(16), {gid: GroupSpec.fresh((at,)) for gid, at in enumerate(addresses)}, **fields)


# --- secrets ---------------------------------------------------------------------------------------------------------


def test_no_object_and_no_error_of_the_library_shows_a_token(tmp_path, monkeypatch):
    monkeypatch.setenv("SHARDKV_TOKEN", TOKEN.text)
    manifest = one_peer_each("127.0.0.1:1", secret=TOKEN)
    things = [manifest, manifest.settings(tmp_path, 0, 0), Grant("a", TOKEN.verifier, Role.READ, 0)]
    things += [_resolve_cluster("127.0.0.1:1", {}), encode(RedisError(f"ERR unknown command '{TOKEN.text}'"), 2)]
    for where, ca in (
        (TOKEN.text, ""),
        (f"tls:{TOKEN.text}", ""),
        ([f"redis://:{TOKEN.text}@a:1"], ""),
        ("a:1", TOKEN.text),
    ):
        with pytest.raises(ValueError, match="hidden") as raised:
            _resolve_cluster(where, {"ca": ca})
        things += [raised.value, raised.value.__cause__]
    assert not shows(repr(things), TOKEN.secret) and not shows(repr(things), TOKEN.verifier)


@pytest.mark.medium
@pytest.mark.process
@pytest.mark.parametrize(
    ("words", "variable"),
    [
        ("status {}", "UNUSED"),
        ("inspect {}", "UNUSED"),
        ("get k --deadline tls:{}", "UNUSED"),
        ("status", "SHARDKV_DIR"),
    ],
)
def test_a_token_in_the_wrong_place_is_not_repeated(tmp_path, words, variable):
    line = [sys.executable, "-m", "shardkv", *words.format(TOKEN.text).split()]
    done = subprocess.run(line, capture_output=True, text=True, cwd=tmp_path, env=os.environ | {variable: TOKEN.text})
    assert done.returncode == 2 and "(hidden)" in done.stderr and not shows(done.stdout + done.stderr, TOKEN.secret)


def test_a_file_of_another_kind_is_not_quoted():
    with pytest.raises(BadFile, match=r"^admin.token is not an export of shardkv$"):
        ExportReader(io.BytesIO(TOKEN.text.encode()), "admin.token")


@pytest.fixture(scope="module", params=["kvraft", "kvsrv"])
def stopped(request, tmp_path_factory):
    """A stopped cluster without TLS, its token `leaver`, and what a caller with TLS was told while it ran."""
    folder = tmp_path_factory.mktemp("secrets") / "data"
    shape = ("--ctrl-peers=1", "--groups=1", "--replicas=1", "--shards=1", f"--store={request.param}")
    try:
        up = run_command("up", "--detach", "--dir", folder, *shape, token=f"tls:{TOKEN.text}")
        assert up.exit_code == 0, up.output
        for name in ("gone", "leaver"):
            token = run_command("token", "add", name, "--role", "admin", "--dir", folder).stdout
        assert run_command("token", "remove", "gone", "--dir", folder, "--deadline=60").exit_code == 0
        at = need_manifest(folder).controllers[0]
        refused = run_command("token", "list", "--connect", at, token=f"tls:{TOKEN.text}")
    finally:
        run_command("down", "--dir", folder)
    return SimpleNamespace(folder=folder, token=Token.parse(token), refused=refused, has_log=request.param == "kvraft")


@pytest.mark.slow
@pytest.mark.process
def test_no_view_of_a_controller_shows_a_verifier(stopped):
    views = ["get {} tokens --json", "get {} tokens --hex", "scan {}", "scan {} --hex"]
    if stopped.has_log:
        views += [
            "log {} --json",
            "log {} --json --hex",
            "log {} --raw",
            "log {} --format diag",
            "history {} tokens --json",
        ]
        views += ["replay {} --to-index commit --key tokens"]
    stands_in = token_id(stopped.token.verifier).hex()
    for view in views:
        words = view.replace("tokens --hex", f"{b'tokens'.hex()} --hex").format(stopped.folder / "server-0-0").split()
        text = run_command("inspect", *words).output
        assert stands_in in text or stands_in.encode().hex() in text, (view, text[-300:])
        assert not shows(text, stopped.token.verifier), view


# --- copies ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.process
def test_an_import_says_which_tokens_work(stopped, tmp_path):
    assert run_command("inspect", "export", stopped.folder / "server-0-0", tmp_path / "file").exit_code == 0
    new = run_command("inspect", "import", tmp_path / "file", tmp_path / "new/server-0-0", "--json")
    assert json.loads(new.stdout)["records"] and "TLS of the new cluster is off" in new.stderr
    moved = run_command("inspect", "import", tmp_path / "file", tmp_path / "moved", "--same-cluster")
    assert "No other token was taken over" in new.stderr and "removed since: leaver (admin). " in moved.stderr
    for copy, has_it in (("new/server-0-0", False), ("moved", True)):
        assert not verify_peer(tmp_path / copy).findings
        with open_peer(tmp_path / copy) as peer, peer.view() as view:
            payloads = [payload for _, payload in view.state.scan("rows")]
            payloads += [payload for _, payload in view.log.scan("entries")] if view.log else []
        assert any(stopped.token.verifier in payload for payload in payloads) == has_it


@pytest.mark.parametrize(
    ("encrypt", "host", "said"),
    [
        (None, "127.0.0.1", "off: its peers listen only on this machine"),
        (None, "10.0.0.1", "on between machines"),
        (True, "127.0.0.1", "on for all connections"),
        (False, "10.0.0.1", "off, also between machines"),
    ],
)
def test_a_copy_says_whether_it_has_tls(tmp_path, encrypt, host, said):
    assert (
        said in token_and_tls_notice_lines(tmp_path, one_peer_each(f"{host}:1", secret=Token(TOKEN.secret, encrypt)))[1]
    )


def test_an_old_token_that_becomes_the_operators_is_not_told_with_its_old_role(tmp_path):
    said = token_and_tls_notice_lines(
        tmp_path, one_peer_each("127.0.0.1:1", token=TOKEN), [Grant("app", TOKEN.verifier, Role.READ, 0)]
    )
    assert "old token app, which may now do everything" in said[0] and "(read)" not in said[0]


# --- refusals --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.process
def test_a_peer_without_tls_says_so(stopped):
    assert stopped.refused.exit_code == 2 and "refused: this server has no TLS" in stopped.refused.stderr


def test_a_peer_that_is_down_does_not_hide_the_refusal_of_another():
    async def call(address, *arguments, **options):
        await trio.sleep(0.01)
        raise Denied("a:1: no such token") if address == "a:1" else CallFailed("down", sent=False)

    async def ask():
        await GroupCaller(SimpleNamespace(call=call), 1, ["a:1", "b:1"], rng=Random(0)).call(1, [], deadline_s=3)

    with pytest.raises(shardkv.Unavailable, match="were refused for 3 s: a:1: no such token") as raised:
        trio.run(ask, clock=trio.testing.MockClock(autojump_threshold=0))
    assert was_turned_away(raised.value)


async def test_an_old_refusal_fails_no_call_that_a_peer_can_answer(autojump_clock):
    async def call(address, *arguments, **options):
        await trio.sleep(0.01)
        if address != accepting:
            raise Denied("this server has no TLS")
        return [0]

    caller, accepting = GroupCaller(SimpleNamespace(call=call), 1, ["a:1", "b:1", "c:1"], rng=Random(0)), ""
    with pytest.raises(shardkv.Refused):
        await caller.call(1, [], deadline_s=3)
    await trio.sleep(2)
    for accepting in ("c:1", "b:1"):  # noqa: B007 (`call` reads it)
        assert await caller.call(1, [], deadline_s=3) == [0]


@pytest.mark.medium
@pytest.mark.parametrize("make", [make_client, make_group_client])
@pytest.mark.parametrize("use", ["get", "lock"])
async def test_a_call_without_a_deadline_logs_that_it_is_refused(make, use, nursery, autojump_clock, caplog):
    async def call(*arguments, **options):
        await trio.sleep(0.1)
        raise Untrusted("wrong authority")

    kv = make(SimpleNamespace(call=call, start_soon=nursery.start_soon), ["a:1"], rng=Random(0))
    with pytest.raises(shardkv.Unavailable, match="refused for"):
        await kv.get("k")
    assert not caplog.messages
    nursery.start_soon(kv.lock("k", 5).acquire if use == "lock" else lambda: kv.get("k", deadline_s=None))
    await trio.sleep(100)
    assert caplog.messages == ["shardkv: refused, and trying again: wrong authority"] * 2


async def test_a_call_that_raises_refused_does_not_log_that_it_tries_again(nursery, autojump_clock, caplog):
    async def call(*arguments, **options):
        raise Denied("no such token")

    kv = make_client(SimpleNamespace(call=call, start_soon=nursery.start_soon), ["a:1"], rng=Random(0))
    with pytest.raises(shardkv.Refused):
        await kv.get("k", deadline_s=None)
    assert not caplog.messages


def test_a_token_in_groups_with_a_typing_error_is_hidden():
    assert without_secrets("9f86 d081 884c 7d65 9a2f eaa0 c55a d015 a3bg 4f1b 2b0b 822c d15d 6c15 b0f0 0a08") == (
        "(hidden) (hidden)"
    )


def test_top_shows_who_refuses():
    shown = render_frame(build_frame(None, Sample(0.0, [peer_row(1, 0, "a:1", None, "no such token")], None)))
    lines = [str(line) for line in shown.renderables[2:]]
    assert lines == ["group 1      0/1 up, 1 refused: not checked", "server-1-0: no such token"]


@pytest.mark.slow
@pytest.mark.process
def test_a_wrong_authority_and_a_weak_token_are_told_as_refusals(tmp_path, monkeypatch):
    own, other = tmp_path / "own", tmp_path / "other"
    with running_controller(own, "--tls") as port:
        at = f"127.0.0.1:{port}"
        weak = run_command("token", "add", "weak", "--role", "read", "--dir", own, "--deadline", "60").stdout
        other.mkdir()
        for name in ("cluster.toml", "ca.crt"):
            shutil.copy(own / name, other)
        assert "role admin" in run_command("peer", "stop", "server-0-0", "--dir", other, token=weak).stderr
        (other / "ca.crt").write_text(generate_certificate_files([])["ca.crt"])
        for line in ("get k --deadline 2", "ctrl query --deadline 2", "upgrade", "status", "ctrl rebuild --deadline 2"):
            done = run_command(*line.split(), "--dir", other, token=weak)
            assert done.exit_code == 3 and "certificate is not accepted" in done.stderr, (line, done.output)
            assert not any(word in done.stderr for word in ("answer", "silent", "must run", "renew")), done.stderr
        line = [sys.executable, "-m", "shardkv", "watch", "k", "--dir", other]
        with subprocess.Popen(
            line, stderr=subprocess.PIPE, text=True, env=os.environ | {"SHARDKV_TOKEN": weak}
        ) as watch:
            try:
                assert "refused, and trying again" in watch.stderr.readline()
            finally:
                watch.kill()
        monkeypatch.setenv("SHARDKV_CA", str(other / "ca.crt"))
        assert "were refused" in run_command("ctrl", "renew", "--dir", own).stderr
        monkeypatch.delenv("SHARDKV_CA")
        told = run_command("inspect", "info", at, token=f"tls:{TOKEN.text}").stderr
        assert "refused: this cluster does not know the token" in told and "answer" not in told


@pytest.mark.slow
@pytest.mark.process
def test_token_add_warns_of_a_peer_that_still_rejects_the_token(tmp_path, monkeypatch):
    def add(name):
        return run_command("token", "add", name, "--dir", tmp_path / "data", "--deadline", "60")

    with running_controller(tmp_path / "data"):
        assert add("accepted").stderr == ""
        # The peer then hears of another token than the one that is tried.
        grant = ControllerClient.grant
        monkeypatch.setattr(
            ControllerClient, "grant", lambda self, name, _, role, **options: grant(self, name, TOKEN, role, **options)
        )
        monkeypatch.setattr(peer_calls, "TOKEN_PROPAGATION_TIMEOUT_S", 0)
        monkeypatch.setattr(peer_calls, "STATUS_TIMEOUT_S", 60)
        done = add("rejected")
    assert done.exit_code == 0 and done.stdout == f"{Token.parse(done.stdout).text}\n"
    assert "not yet accepted by server-0-0" in done.stderr


@pytest.mark.slow
@pytest.mark.process
def test_token_remove_succeeds_only_when_all_peers_reject_the_token(tmp_path):
    def run(line, deadline=60, token=None):
        return run_command(*line.split(), "--dir", tmp_path, "--deadline", deadline, token=token)

    with ProcessCluster(tmp_path, ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        shop, boss, late = (run(f"token add {name} --role admin").stdout for name in ("shop", "boss", "late"))
        for name, token, caller in (("shop", shop, None), ("boss", boss, boss)):
            assert run(f"token remove {name}", token=caller).stdout == f"{name} is revoked\n"
            for peer in cluster.addresses().values():
                assert "does not know the token" in run_command("inspect", "info", peer, token=token).stderr
        cluster.run(cluster.kill, "server-1-0")
        for said in ("late is revoked, but it", "there is no token 'late', but"):
            done = run("token remove late", deadline=5)
            assert done.exit_code == 4 and said in done.stderr and "server-1-0" in done.stderr
        cluster.run(cluster.start, "server-1-0")
        done = run("token remove late")
        assert done.exit_code == 1 and "in service reject" in done.stderr and run("put k v", token=late).exit_code == 2


def revoking_cluster(monkeypatch, status, *, call=None):
    """A fake cluster with the token `shop`. Its one peer outside the configuration reports `status()`. With `call`,
    which answers that peer's calls, the caller's own token is `shop`."""
    grants = [Grant("shop", TOKEN.verifier, Role.ADMIN, 0)]
    row = {"name": "server-1-0", "gid": 1, "address": "127.0.0.1:1", "role": "leader", "state": "running"}

    async def statuses(*_, **__):
        return {"server-1-0": row | status()}

    monkeypatch.setattr(remote_tokens, "peer_statuses", statuses)
    controllers = SimpleNamespace(
        tokens=AsyncMock(return_value=grants), withdraw=AsyncMock(side_effect=lambda *_, **__: grants.clear())
    )
    return SimpleNamespace(
        controllers=controllers,
        known=SimpleNamespace(token=call and TOKEN),
        rpc=SimpleNamespace(call=call),
        serving_peers=AsyncMock(return_value=[]),
        peers=AsyncMock(return_value=[row]),
    )


@pytest.mark.parametrize("has_heard", [False, True])
async def test_the_right_list_confirms_a_revocation_only_if_it_is_newer(monkeypatch, autojump_clock, has_heard):
    def status():
        return {"tokens_hash": hash_grants(()), "controllers_unheard_s": 1 + trio.current_time() * (not has_heard)}

    _, late = await remote_tokens.revoke_token(revoking_cluster(monkeypatch, status), "shop", 5)
    assert not late if has_heard else late.startswith("server-1-0. No confirmation came within 5 s")


@pytest.mark.parametrize("refusal", [Denied, Untrusted])
async def test_only_a_refused_token_confirms_its_own_revocation(monkeypatch, autojump_clock, refusal):
    cluster = revoking_cluster(monkeypatch, dict, call=AsyncMock(side_effect=refusal("no")))
    _, late = await remote_tokens.revoke_token(cluster, "shop", 5)
    assert not late if refusal is Denied else late.endswith("with another admin token")


async def test_a_revocation_says_why_it_could_not_wait(monkeypatch, autojump_clock):
    cluster = revoking_cluster(monkeypatch, Mock(side_effect=Denied("the token is unknown")))
    assert "has failed: the token is unknown" in (await remote_tokens.revoke_token(cluster, "shop", 5))[1]
