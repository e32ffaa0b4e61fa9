"""What all commands share: paths, variables, pages, and whatever their streams are connected to."""

import io
import os
import socket
import subprocess
import sys

import click
import pytest
from rich.table import Table

import shardkv
from shardkv.client.api import _resolve_cluster
from shardkv.tools.cli.parameters import HTML_OUTPUT_OPTIONS
from shardkv.tools.cli.streams import make_output_private, rich_console
from shardkv.tools.cluster.files.settings import need_manifest, read_settings
from shardkv.tools.common.failure import Failure
from tests.support.cli import INIT, ROOT, call, file_names, serve
from tests.surface.names import commands

pytestmark = pytest.mark.real_starts

NOBODY = "127.0.0.1:1"


@pytest.fixture
def notes(tmp_path):
    with shardkv.open_sync(tmp_path / "notes") as kv:
        kv.put("ключ", b"\x1b[31m\xff")
    return tmp_path / "notes"


def shell(line, *words, **variables):
    """Run `shardkv` with these words. `line` has the redirections."""
    command = ["sh", "-c", f'exec "$@" {line}', "sh", sys.executable, "-m", "shardkv", *words]
    return subprocess.run(command, cwd=ROOT, capture_output=True, env=os.environ | variables, check=False)


# --- parameters ------------------------------------------------------------------------------------------------------


def test_the_option_dir_beats_the_variable_of_connect(notes, tmp_path):
    far = {"SHARDKV_CONNECT": NOBODY}
    assert call("get", "ключ", "--dir", notes, env=far).exit_code == 0
    assert "no cluster here" in call("ctrl", "query", "--dir", tmp_path / "none", env=far).stderr
    assert call("get", "k", "--deadline", "0.01", env=far | {"SHARDKV_DIR": str(notes)}).exit_code == 3
    (tmp_path / "admin.token").write_text(os.environ["SHARDKV_TOKEN"])
    assert call("get", "k", "--deadline", "0.01", "--dir", tmp_path, env=far).exit_code == 3


def test_the_rules_reach_every_command():
    for name, command in commands():
        assert not any(type(one.type) is click.Path for one in command.params), name
        if any(one.envvar == "SHARDKV_CONNECT" for one in command.params):
            assert {"folder", "connect"} <= {one.name for one in command.params}, name
        assert all(one.opts[0] in HTML_OUTPUT_OPTIONS for one in command.params if "html" in one.name), name


def test_a_dash_is_the_standard_stream_of_four_commands_and_no_other_file():
    files = [(name, one.type) for name, command in commands() for one in command.params]
    files = [(name, kind) for name, kind in files if isinstance(kind, click.Path) and kind.file_okay]
    assert {name.split()[1] for name, kind in files if kind.allow_dash} == {"backup", "restore", "load", "check"}
    for _, kind in files:
        if not kind.allow_dash:
            with pytest.raises(click.BadParameter, match="standard stream"):
                kind.convert("-", None, None)


def test_a_tilde_works_in_options_variables_and_python(notes, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert call("get", "ключ", "--dir=~/notes").exit_code == 0
    assert call("get", "ключ", env={"SHARDKV_DIR": "~/notes"}).exit_code == 0
    with shardkv.open_sync("~/notes") as kv:
        assert kv.get("ключ")
    assert call("init", "--out=~/three", *INIT).exit_code == 0
    assert _resolve_cluster("~/three", {})[0] == ("127.0.0.1:7000",) and not (tmp_path / "~").exists()


def test_connect_takes_addresses_and_files_as_people_write_them(tmp_path, monkeypatch):
    assert _resolve_cluster("127.0.0.1:1, 127.0.0.1:2", {})[0] == ("127.0.0.1:1", "127.0.0.1:2")
    with pytest.raises(ValueError, match="the port must be"):
        _resolve_cluster("127.0.0.1:1,127.0.0.1:x", {})
    with pytest.raises(TypeError, match="no option 'timeout'"):
        shardkv.connect_sync(NOBODY, timeout=3)
    monkeypatch.setenv("SHARDKV_TOKEN", f"\ufeff{'0' * 64}\r")
    assert _resolve_cluster(NOBODY, {})[1]["token"] == "0" * 64
    monkeypatch.delenv("SHARDKV_TOKEN")
    call("init", "--out", tmp_path, *INIT)
    before = _resolve_cluster(tmp_path, {}), need_manifest(tmp_path), read_settings(tmp_path / "server-1-0.toml")
    for file in tmp_path.iterdir():
        file.write_text(file.read_text(), "utf-8-sig", newline="\r\n")
    assert before == (
        _resolve_cluster(tmp_path, {}),
        need_manifest(tmp_path),
        read_settings(tmp_path / "server-1-0.toml"),
    )


def test_one_key_is_not_taken_for_a_list_of_keys(notes):
    with shardkv.open_sync(notes) as kv, pytest.raises(TypeError, match="a list of keys"):
        kv.get_many("ab")


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["stauts"], "Did you mean"),
        (["history", "k"], "'inspect history'"),
        (["inspect", "history", "--dir", "here", "k"], "as the first argument"),
        (["peer", "kil"], "'kill'"),
        (["get", "k", "--dir", ""], "it is empty"),
        (["get", "k", "--deadline", "nan"], "nan is not a number"),
        (["put", "k", "v", "--ttl", "inf"], "too long"),
        pytest.param(["lock", "k", "--ttl", "inf", "true"], "too long", marks=pytest.mark.linux("shardkv lock")),
        (["ctrl", "leave", "9" * 30], "too large"),
        (["demo", "--html", "none/page.html"], "there is no folder none"),
    ],
)
def test_a_wrong_call_is_told(words, told):
    result = call(*words)
    assert result.exit_code == 2 and told in result.stderr


def test_a_page_is_not_written_over_other_data(notes, tmp_path):
    (history := tmp_path / "history.html").write_text("mine")
    data = notes / "state" / "data.mdb"
    before = data.read_bytes()
    for words in (("check", history, "--html", history), ("inspect", notes, "--html", data)):
        result = call(*words)
        assert result.exit_code == 2 and "name another file" in result.stderr
    assert (history.read_text(), data.read_bytes()) == ("mine", before)


# --- up and init -----------------------------------------------------------------------------------------------------


def test_no_cluster_is_made_in_a_store(notes):
    for words in (("up", "--detach", "--dir", notes), ("init", *INIT, "--out", notes)):
        result = call(*words)
        assert result.exit_code == 2 and "up --from" in result.stderr and result.stderr.count("\n") == 1
    assert file_names(notes) == ["state"]


@pytest.mark.parametrize("name", ["admin.token", "cluster.secret", "server-1-0.toml"])
def test_init_takes_over_no_file(tmp_path, name):
    (tmp_path / name).write_text("mine")
    assert call("init", "--out", tmp_path, *INIT).exit_code == 2 and file_names(tmp_path) == [name]


def test_init_takes_the_number_of_shards(tmp_path):
    call("init", "--out", tmp_path, "--shards", "1", *INIT)
    assert need_manifest(tmp_path).shards == read_settings(tmp_path / "server-2-0.toml").shards == 1


@pytest.mark.parametrize(("words", "is_told"), [([], True), (["--shards", "12"], False), (["--shards", "1"], False)])
def test_up_says_what_several_shards_mean_for_redis(tmp_path, monkeypatch, words, is_told):
    monkeypatch.setattr("shardkv.tools.cli.cluster._run_on_cluster", lambda folder, work: None)
    monkeypatch.setattr("shardkv.tools.cli.cluster.interrupt_on_sigterm", lambda: None)
    told = call("up", "--redis", "6379", "--dir", tmp_path, *words).stderr
    assert all(part in told for part in ("MULTI", "MSET", "--shards 1")) if is_told else not told


# --- serve -----------------------------------------------------------------------------------------------------------


@pytest.mark.medium
def test_serve_names_the_port_that_is_taken_and_a_secret_that_others_can_read(tmp_path):
    call("init", "--out", tmp_path, *INIT)
    file = tmp_path / "server-1-0.toml"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        file.write_text(f'metrics = "{address}"\n{file.read_text()}')
        file.chmod(0o644)
        (tmp_path / "server-1-0" / "lost+found").mkdir(parents=True)
        done = serve(file, "--new")
    assert done.returncode == 4 and address in done.stderr and "`metrics`" in done.stderr
    assert "chmod 600" in done.stdout and "imported" not in done.stdout


def test_serve_refuses_other_shards_than_the_manifest_has(tmp_path):
    call("init", "--out", tmp_path, *INIT)
    file = tmp_path / "server-1-0.toml"
    file.write_text(file.read_text().replace("shards = 12", "shards = 5"))
    result = call("serve", file, "--new")
    assert result.exit_code == 2 and "is 5, but cluster.toml has 12" in result.stderr
    assert not (tmp_path / "server-1-0").exists()


@pytest.mark.medium
@pytest.mark.parametrize("name", ["ca.crt", "server-1-0.crt", "server-1-0.key"])
def test_certificates_from_windows_are_read_or_the_cause_is_named(tmp_path, name):
    call("init", "--out", tmp_path, "--tls", *INIT)
    text = (tmp_path / name).read_text()
    (tmp_path / name).write_text(text, "utf-8-sig", newline="\r\n")
    assert read_settings(tmp_path / "server-1-0.toml").certificate
    for data, told in ((text.encode("utf-16"), "saved as UTF-16"), (bytes(5 << 20), "limit of 4 MiB")):
        (tmp_path / name).write_bytes(data)
        result = call("serve", tmp_path / "server-1-0.toml")
        assert result.exit_code == 2 and told in result.stderr


# --- streams ---------------------------------------------------------------------------------------------------------


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("line", "words", "code", "told"),
    [
        (">/dev/full", ["scan"], 3, b"No space left"),
        (">&-", ["get", "ключ"], 3, b"it is closed"),
        (">/dev/full", ["add", "n"], 4, b"it was done"),
        ("<&-", ["put", "k"], 3, b"Bad file descriptor"),
        ("</dev/zero", ["put", "k"], 2, b"at most 1048576 bytes"),
    ],
)
def test_a_stream_that_cannot_be_used_is_one_line(notes, line, words, code, told):
    done = shell(line, *words, "--dir", notes)
    assert done.returncode == code and told in done.stderr and done.stderr.count(b"\n") == 1


@pytest.mark.mostly_slow
@pytest.mark.parametrize("line", ["2>/dev/full", "2>&-"])
def test_the_exit_code_is_right_without_standard_error(line):
    assert shell(line, "stauts").returncode == 2


def test_a_reader_that_is_gone_is_no_result():
    source, target = os.pipe()
    os.close(source)
    with os.fdopen(target, "wb") as pipe:
        words = [sys.executable, "-m", "shardkv", "--help"]
        done = subprocess.run(words, cwd=ROOT, stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, done.stderr) == (141, b"")


def test_a_bug_is_no_result():
    code = "import click; from shardkv.tools.cli.main import main; main(click.Command('a', callback=lambda: 1 / 0))"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, check=False)
    assert done.returncode == 70 and b"ZeroDivisionError" in done.stderr


@pytest.mark.slow
def test_text_is_escaped_for_the_terminal_and_values_are_not(notes):
    assert shell("", "scan", "--dir", notes, PYTHONIOENCODING="latin-1").stdout.startswith(rb"\u043a\u043b")
    assert shell("", "get", "ключ", "--dir", notes).stdout == b"\x1b[31m\xff"
    assert rb"a\u001b]0;b" in shell("", "down", "--dir", "a\x1b]0;b").stderr


def test_a_table_takes_nothing_as_markup():
    table, out = Table(title="[/b]"), io.StringIO()
    table.add_row("[old] :smile: \x1b]0;title")
    rich_console(out, 80).print(table)
    assert "[/b]" in out.getvalue() and r"[old] :smile: \u001b]0;title" in out.getvalue()


def test_no_secret_goes_into_a_file_that_stays_open_to_all(tmp_path, monkeypatch):
    with (tmp_path / "public").open("w") as file, monkeypatch.context() as patch:
        os.fchmod(file.fileno(), 0o644)
        patch.setattr(os, "fchmod", lambda *_: None)
        patch.setattr(sys, "stdout", file)
        with pytest.raises(Failure, match="all users may read"):
            make_output_private()


@pytest.mark.slow
@pytest.mark.process
def test_a_lost_token_gets_a_word_and_the_file_of_a_secret_becomes_private(tmp_path):
    here, file = ("--dir", str(tmp_path / "data")), tmp_path / "shop.token"
    try:
        assert call("up", "--detach", "--ctrl-peers=1", "--groups=1", "--replicas=1", *here).exit_code == 0
        lost = shell("> /dev/full", "token", "add", "lost", *here)
        assert lost.returncode == 4 and b"the token lost was made" in lost.stderr
        for mode, words in ((0o644, ("token", "add", "a")), (0o660, ("token", "add", "b")), (0o644, ("backup", "-"))):
            file.touch()
            file.chmod(mode)
            assert shell(f"> {file}", *words, *here).returncode == 0 and file.stat().st_mode & 0o777 == 0o600
        assert shell(f"> {file} 2>&1", "token", "add", "both", *here).returncode == 0
        assert len(file.read_text().split()) == 1
        before = file.read_bytes()
        assert shell(f">> {file}", "backup", "-", *here).returncode == 2 and file.read_bytes() == before
        assert b"would be mixed" in shell("2>&1", "backup", "-", *here).stdout
        assert shell("> /dev/null 2>&1", "backup", "-", *here).returncode == 0
        assert b"it is closed" in shell(">&-", "token", "add", "unseen", *here).stderr
        assert "unseen" not in call("token", "list", *here).stdout
    finally:
        call("down", *here)


@pytest.mark.slow
@pytest.mark.process
def test_a_peer_of_up_is_stopped_although_it_refuses_the_token(tmp_path):
    here = ("--dir", str(tmp_path))
    try:
        assert call("up", "--detach", "--ctrl-peers=1", "--groups=1", "--replicas=1", *here).exit_code == 0
        (tmp_path / "admin.token").write_text("ab" * 32)
        done = call("peer", "stop", "server-1-0", *here)
        assert done.exit_code == 0 and "not known whether group 1" in done.stderr, done.output
    finally:
        ended = call("down", *here)
    assert ended.stdout == "1 peers ended\n"


@pytest.mark.slow
def test_a_closed_input_is_named(notes):
    done = shell("<&-", "put", "k", "--dir", str(notes))
    assert done.returncode == 3 and b"standard input cannot be read" in done.stderr


@pytest.mark.slow
@pytest.mark.process
def test_a_cluster_starts_with_fewer_than_a_hundred_files(tmp_path):
    words = ["up", "--detach", "--ctrl-peers=1", "--groups=1", "--replicas=1", "--dir", tmp_path]
    command = ["sh", "-c", 'ulimit -n 96; exec "$@"', "sh", sys.executable, "-m", "shardkv", *words]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr
        assert call("put", "k", "v", "--dir", tmp_path).exit_code == 0
    finally:
        call("down", "--dir", tmp_path)


@pytest.mark.slow
@pytest.mark.process
def test_up_says_at_once_why_the_controllers_have_no_space(tmp_path, monkeypatch):
    async def short(rpc, addresses):
        return {name: {"no_space": True, "health": "its map has 33 MiB left"} for name in addresses}

    monkeypatch.setattr("shardkv.tools.cluster.local.peer_statuses", short)
    try:
        done = call("up", "--detach", "--ctrl-peers=1", "--groups=1", "--replicas=1", "--dir", tmp_path)
        assert done.exit_code == 3 and "its map has 33 MiB left" in done.stderr and "after" not in done.stderr
    finally:
        call("down", "--dir", tmp_path)
