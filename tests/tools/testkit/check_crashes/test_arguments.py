"""What `check_crashes` refuses before it records anything. None of this needs strace."""

import pytest

from shardkv.testing import NotSimulated, check_crashes


@pytest.mark.linux("strace")
def test_without_strace_it_says_what_to_install(folder, monkeypatch):
    monkeypatch.setenv("PATH", str(folder))
    with pytest.raises(NotSimulated, match="apt-get install strace"):
        check_crashes(print, check=lambda: None, folder=folder)


@pytest.mark.medium
def test_a_strace_that_may_not_attach_is_quoted(folder, tmp_path, monkeypatch):
    (fake := tmp_path / "strace").write_text("#!/bin/sh\necho Operation not permitted >&2; exit 1")
    fake.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NotSimulated, match=r"needs ptrace.*not permitted"):
        check_crashes((tmp_path / "ran").touch, check=lambda: None, folder=folder)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"recover": print}, "need folder="),
        ({"timeout_s": 1}, "need folder="),
        ({"action": lambda acknowledge: None}, "need folder="),
        ({"check": lambda returned, acknowledged: None}, "need folder="),
        ({"recover": 1}, "recover must be a function"),
        ({"recover": lambda state: None}, "recover must take no arguments"),
        ({"timeout_s": 0}, "above 0"),
        ({"folder": ""}, "must be a path"),
        ({"folder": True}, "must be a path"),
        ({"kinds": ["kil"]}, "one or more of 'crash', 'kill'"),
        ({"kinds": []}, "one or more of"),
        ({"kinds": None}, "one or more of"),
        ({"kinds": [["kill"]]}, "one or more of"),
    ],
)
def test_a_wrong_argument_is_named(options, words):
    with pytest.raises((TypeError, ValueError), match=words):
        check_crashes(**{"action": print, "check": lambda: None, **options})


@pytest.mark.parametrize("kind", ["kill", "interrupt", "disk-full"])
def test_only_a_power_cut_can_be_tried_without_a_folder(kind):
    with pytest.raises(NotSimulated, match=f'"{kind}" needs a real process.*folder=tmp_path'):
        check_crashes(print, check=lambda: None, kinds=["crash", kind])
