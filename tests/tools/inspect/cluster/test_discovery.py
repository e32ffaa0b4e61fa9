"""Which folders a search takes for peers."""

import pytest

from shardkv.tools.inspect.cluster.discovery import discover_peers


def create(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).mkdir() if name.endswith("/") else (folder / name).touch()


@pytest.mark.parametrize("cluster", [".", "data", "node1/data"])
@pytest.mark.parametrize(
    "stray",
    [
        "var/log/syslog",
        "log/syslog",
        "node1/log/syslog",
        "node1/var/log/",
        "app/state/settings.json",
        "app/log/a.log app/state/",
        "__MACOSX/server-1-0/log/._data.mdb",
        "__MACOSX/data/server-1-0/log/._data.mdb",
    ],
)
def test_a_stray_folder_changes_nothing(tmp_path, cluster, stray):
    create(tmp_path / cluster, "server-1-0/log/data.mdb", "server-1-0/state/data.mdb")
    before = discover_peers([tmp_path])
    create(tmp_path, *stray.split())
    assert discover_peers([tmp_path]) == before and before.places == (tmp_path / cluster / "server-1-0",)


@pytest.mark.parametrize(
    "remains",
    [
        ["disk/log/", "disk/state/"],
        ["disk/state/data.mdb"],
        ["disk/log/lock.mdb"],
        ["disk/log/", "disk.toml"],
        ["disk/put-back"],
        ["server-1-1/"],
        ["server-1-1/log/"],
        ["server-1-1.replaced/log/"],
    ],
    ids=" ".join,
)
def test_a_peer_that_has_lost_files_is_found(tmp_path, remains):
    create(tmp_path, "server-1-0/log/data.mdb", *remains)
    scope = discover_peers([tmp_path])
    assert tmp_path / remains[0].partition("/")[0] in (*scope.places, *scope.lost, *scope.aside)


def test_a_folder_that_the_user_names_is_read_whatever_it_looks_like(tmp_path):
    create(tmp_path, "var/log/syslog")
    assert discover_peers([tmp_path / "var"]).places == (tmp_path / "var",)


@pytest.mark.parametrize("names", [("lost", "no-peers"), ("no-peers", "lost")], ids=" ".join)
def test_a_path_without_peers_is_read_as_a_wrong_path_also_beside_one_with_a_lost_disk(tmp_path, names):
    create(tmp_path, "lost/server-1-0/", "no-peers/cluster.toml")
    scope = discover_peers([tmp_path / name for name in names])
    assert (scope.places, scope.lost) == ((tmp_path / "no-peers",), (tmp_path / "lost/server-1-0",))
