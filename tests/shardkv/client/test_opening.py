"""A mistake in opening a client names its cause."""

import pytest

import shardkv

NOBODY = "127.0.0.1:1"


@pytest.mark.parametrize("name", ["open", "connect"])
def test_without_async_with_the_plain_function_is_named(name, tmp_path):
    opening = getattr(shardkv, name)(NOBODY if name == "connect" else tmp_path / "notes")
    with pytest.raises(TypeError, match=f"`with shardkv.{name}_sync"), opening:
        pass
    with pytest.raises(AttributeError, match=f"'put'.*`async with shardkv.{name}"):
        opening.put("k", b"v")
    assert not any(tmp_path.iterdir())


async def test_an_unknown_option_gets_the_list_of_options():
    with pytest.raises(TypeError, match=r"no option 'timeout'.*deadline_s"):
        shardkv.connect_sync(NOBODY, timeout=3)
    with pytest.raises(TypeError, match=r"no option 'timeout'.*deadline_s"):
        async with shardkv.connect(NOBODY, timeout=3):
            pass


def test_the_directory_of_a_peer_is_told_from_that_of_its_cluster(tmp_path):
    for name in ("log", "state"):
        (tmp_path / name).mkdir()
    with pytest.raises(shardkv.Refused, match="as one peer: give the cluster's directory"):
        shardkv.open_sync(tmp_path)
