"""Commands keep what people have written into a cluster's files, and keep its secrets."""

import os
import subprocess
from dataclasses import replace

import pytest

from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files import token_files
from shardkv.tools.cluster.files.settings import (
    AUTO_UPDATED_SETTING_COMMENT,
    GroupSpec,
    need_manifest,
    new_token,
    read_settings,
    write_manifest,
    write_peer_settings,
)
from shardkv.tools.cluster.files.toml_file import SettingsError, write_durably
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.procedures.members import add_peer
from tests.support.cluster_files import SMALL, edit, prepare_cluster


@pytest.fixture
def file(tmp_path):
    prepare_cluster(tmp_path)
    return tmp_path / "server-1-0.toml"


def test_up_leaves_an_edited_file_as_it_is(file, capsys):
    edit(
        file, "gid = 1", "gid=1  # ours\n\n# for Ann\nlease_reads = true\nlisten = '127.0.0.2:9'\nredis = '127.0.0.1:7'"
    )
    file.write_bytes(before := file.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
    prepare_cluster(file.parent)
    assert file.read_bytes() == before and not capsys.readouterr().err


@pytest.mark.linux("the Redis port")
def test_comments_stay_when_values_change(file):
    manifest_file = file.parent / "cluster.toml"
    edit(manifest_file, "redis = 0", "# the shop\nredis = 0  # later")
    edit(manifest_file, "[groups.1]", "[groups.1]  # rack 4")
    edit(file, "[peers.1]", "# in the cellar\n[peers.1]")
    made = prepare_cluster(file.parent, redis=6379)
    grown = GroupSpec((*made.groups[1].addresses, "127.0.0.1:9"), (*made.groups[1].incarnations, 5))
    for changed in (made.with_group(1, grown).with_group(2, grown), made):
        write_manifest(file.parent, changed)
        changed.write_settings(file.parent, 1)
        assert need_manifest(file.parent) == changed
        assert read_settings(file) == replace(changed.settings(file.parent, 1, 0), level=1)
        assert (
            "# the shop\nredis = 6379  # later" in manifest_file.read_text() and "# rack 4" in manifest_file.read_text()
        )
        assert "# in the cellar\n[peers.1]" in file.read_text()


def test_what_up_has_written_follows_the_manifest_until_its_comment_is_removed(tmp_path):
    prepare_cluster(tmp_path, lease_reads=True, keep_exports=2)
    edit(tmp_path / "server-1-1.toml", f"lease_reads = true # {AUTO_UPDATED_SETTING_COMMENT}", "lease_reads = true")
    edit(tmp_path / "cluster.toml", "lease_reads = true", "lease_reads = false")
    edit(tmp_path / "cluster.toml", "keep_exports = 2", "keep_exports = 3")
    prepare_cluster(tmp_path)
    found = [read_settings(tmp_path / f"server-1-{peer}.toml") for peer in (0, 1)]
    assert [(one.lease_reads, one.keep_exports) for one in found] == [(False, 3), (True, 3)]


@pytest.mark.linux("the Redis port")
def test_the_option_redis_beats_the_file_and_routes_are_not_stored(file):
    edit(file, "gid = 1", "gid = 1\nredis = '127.0.0.1:7'")
    made = prepare_cluster(file.parent, redis=6379)
    for target in ("127.0.0.1:2", "127.0.0.1:3"):
        made.write_settings(file.parent, 1, {"server-1-0": {"127.0.0.1:1": target}})
        assert read_settings(file).routes == {"127.0.0.1:1": target}
    prepare_cluster(file.parent)
    assert (read_settings(file).redis, read_settings(file).routes) == (("127.0.0.1", 6379), {})


def test_a_value_that_must_be_the_clusters_is_replaced_with_a_word(file, capsys):
    edit(file, "shards = 12", "shards = 5")
    prepare_cluster(file.parent)
    assert (
        read_settings(file).shards == 12
        and "`shards` is set from the cluster's files (it was 5)" in capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("gid = 1", "gid = 1\nmetrix = 1", "did you mean metrics"),
        ("gid = 1", "gid = 2", "a file of server-2-0"),
        ('data = "server-1-0"', 'data = "elsewhere"', "a link to"),
        ("format = 1", "format = 1\nlevel = 2", "must have `format = 2`"),
    ],
)
def test_a_file_that_is_not_understood_is_not_changed(file, old, new, told):
    edit(file, old, new)
    before = file.read_bytes()
    with pytest.raises(SettingsError, match=told):
        prepare_cluster(file.parent)
    assert file.read_bytes() == before


def test_a_new_incarnation_changes_one_value_also_behind_links(file, tmp_path):
    (tmp_path / "server-1-0").rename(tmp_path / "disk")
    (tmp_path / "server-1-0").symlink_to("disk")
    file.rename(tmp_path / "kept")
    file.symlink_to("kept")
    edit(file, "gid = 1", "gid = 1  # ours")
    before, old = file.read_text(), read_settings(file)
    write_peer_settings(tmp_path, replace(old, incarnations={**old.incarnations, 0: 7}), tmp_path)
    assert file.is_symlink() and file.read_text() == before.replace(str(old.incarnation), "7")


@pytest.mark.linux("the Redis port")
def test_no_group_makes_files_that_cannot_be_read_again(file):
    made, group = prepare_cluster(file.parent, redis=6379), GroupSpec.fresh(("127.0.0.1:9",))
    with pytest.raises(SettingsError, match="at most 2147483647"):
        write_manifest(file.parent, made.with_group(1 << 40, group))
    assert need_manifest(file.parent) == made
    made.with_group(9000, group).write_settings(file.parent, 9000)
    assert read_settings(file.parent / "server-9000-0.toml").redis is None


def test_only_the_owner_may_read_any_file_with_a_secret(tmp_path):
    before = os.umask(0)
    try:
        made = prepare_cluster(tmp_path)
        (tmp_path / "server-1-0.toml").chmod(0o644)
        prepare_cluster(tmp_path)
    finally:
        os.umask(before)
    texts = {path: path.read_text() for path in tmp_path.iterdir() if path.is_file()}
    secret = [path for path, text in texts.items() if made.secret.text in text or made.token.text in text]
    assert len(secret) == 5 and {path.stat().st_mode & 0o777 for path in secret} == {0o600}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can write the file of another user")
def test_a_file_keeps_its_owner(file):
    os.chown(file, 4711, 4712)
    write_durably(file, "", secret=True)
    assert (file.stat().st_uid, file.stat().st_gid) == (4711, 4712)


def test_git_sees_nothing_of_a_cluster_and_all_files_of_the_user(tmp_path):
    def git(*words):
        return subprocess.run(["git", *words], cwd=tmp_path, check=True, capture_output=True, text=True).stdout

    git("init")
    (tmp_path / "mine").touch()
    prepare_cluster(tmp_path / "data")
    prepare_cluster(tmp_path)
    for name in ("admin.token~", "cluster.secret.bak", ".server-1-0.toml.swp", "#ca.key#", "shop.token"):
        (tmp_path / "data" / name).touch()
    assert git("status", "--porcelain") == "?? mine\n"


@pytest.mark.parametrize(
    "text", [b"", b"*.pyc", b"cluster.secret\n", b"# caf\xe9 *\r\n", b"*.*\n!*.token\n!.gitignore\n", b" *\n"]
)
def test_an_ignore_file_of_the_user_gets_the_patterns_once(tmp_path, capsys, text):
    (file := tmp_path / ".gitignore").write_bytes(text)
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    prepare_cluster(tmp_path)
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path) == b"?? .gitignore\n"
    assert file.read_bytes().startswith(text) and set(text.splitlines()) < set(file.read_bytes().splitlines())
    file.write_bytes(text)
    prepare_cluster(tmp_path)
    assert file.read_bytes() == text and not capsys.readouterr().err


@pytest.mark.parametrize("text", ["*\n", "*.secret\n/admin.token\n**/*.key\nserver-*"])
def test_an_ignore_file_that_covers_the_secrets_stays(tmp_path, text):
    (tmp_path / ".gitignore").write_text(text)
    prepare_cluster(tmp_path)
    assert (tmp_path / ".gitignore").read_text() == text


def test_a_new_cluster_does_not_take_the_token_in_the_variable(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SHARDKV_TOKEN", (token := new_token()).text)
    assert prepare_cluster(tmp_path).token.secret != token.secret and not capsys.readouterr().err


@pytest.mark.parametrize("own", [None, "ab" * 32])
def test_throwaway_clusters_share_a_token_until_the_last_one_ends(tmp_path, monkeypatch, own):
    monkeypatch.setattr(os, "environ", environment := {"SHARDKV_TOKEN": own} if own else {})
    monkeypatch.setattr(token_files, "_holders", set())
    before = dict(environment)
    token_files.hold_shared_token("test")
    token_files.hold_shared_token("session")
    token = prepare_cluster(tmp_path).token
    token_files.release_shared_token("test")
    assert environment["SHARDKV_TOKEN"] == token.text != own
    token_files.release_shared_token("session")
    assert environment == before


def test_a_token_in_the_variable_is_enough_for_calls_and_never_becomes_the_operators(file, monkeypatch):
    (file.parent / "admin.token").unlink()
    monkeypatch.setenv("SHARDKV_TOKEN", (token := new_token()).text)
    manifest = need_manifest(file.parent)
    write_manifest(file.parent, manifest)
    assert manifest.token == token and not (file.parent / "admin.token").exists()
    with pytest.raises(SettingsError, match=r"admin\.token is missing"):
        prepare_cluster(file.parent)


def test_tokens_of_a_first_up_that_was_killed_are_used(tmp_path):
    (tmp_path / "admin.token").write_text((token := new_token()).text)
    prepare_cluster(tmp_path)
    assert read_settings(tmp_path / "server-1-0.toml").admin == token.verifier


def test_a_new_cluster_takes_the_empty_places_that_were_made_for_its_peers(tmp_path):
    (tmp_path / "data" / "server-1-0" / "lost+found").mkdir(parents=True)
    (tmp_path / "data" / "server-1-1").symlink_to(tmp_path / "disk")
    with pytest.raises(ClusterError, match="peers' files"):  # the disk is not mounted
        prepare_cluster(tmp_path / "data")
    (tmp_path / "disk").mkdir()
    prepare_cluster(tmp_path / "data")
    assert (tmp_path / "disk" / "log").is_dir() and (tmp_path / "data" / "server-1-0" / "log").is_dir()


@pytest.mark.slow
@pytest.mark.process
async def test_a_new_peer_takes_an_empty_place_and_no_other(tmp_path):
    cluster, disk = LocalCluster(tmp_path / "data"), tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    (disk / "mine").touch()
    try:
        await cluster.up(replace(SMALL, replicas=1))
        (cluster.folder / "server-1-1").symlink_to(disk)
        with pytest.raises(ClusterError, match="move it elsewhere"):
            await add_peer(cluster, "server-1-1")
        (disk / "mine").unlink()
        assert await add_peer(cluster, "server-1-1") and (disk / "log").is_dir()
    finally:
        await cluster.kill_all()


@pytest.mark.parametrize("name", ["ca.crt", "admin.token", "cluster.secret"])
def test_no_cluster_is_made_beside_a_file_with_which_it_could_not_start(tmp_path, name):
    (tmp_path / name).write_text("mine")
    with pytest.raises(SettingsError, match=name):
        prepare_cluster(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {name, "lock"}


def test_a_token_that_lies_there_is_no_longer_readable_by_all(tmp_path):
    (file := tmp_path / "admin.token").write_text(new_token().text)
    file.chmod(0o644)
    prepare_cluster(tmp_path)
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_token_that_lies_there_becomes_the_operators_with_a_word(tmp_path, capsys):
    (tmp_path / "admin.token").write_text((token := new_token()).text)
    assert prepare_cluster(tmp_path).token == token and "admin.token was there already" in capsys.readouterr().err
