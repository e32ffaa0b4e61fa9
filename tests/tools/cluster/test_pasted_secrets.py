"""No error about a settings file shows a part of a secret, wherever it was pasted."""

import re
import traceback
from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from shardkv.places import read_controllers_and_cluster_id
from shardkv.tools.cluster.files.peer_file import read_settings, refuse_shard_count_mismatch
from shardkv.tools.cluster.files.setting_table import SETTINGS_BY_FILE_KIND, FileKind
from shardkv.tools.cluster.files.settings import GroupSpec, Manifest, read_manifest, write_manifest
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.inspect.cluster.discovery import _build_cluster_folder

DIGITS = sha256(b"pasted").hexdigest()
BASE64 = "MIGHAgEAMBMGByqGSM49/gEGCCqGSM49AwEHBG0w+wIBAQQgq7Zt0XkLp3RmVw1u"
SECRETS = (DIGITS, str(int(DIGITS, 16)), BASE64.lower())
VALUES = (
    *(
        f'"{text}"'
        for text in (DIGITS, DIGITS.upper(), f"tls:{DIGITS}", DIGITS[:-1], f"{DIGITS}:7", f"{DIGITS}\\u0000")
    ),
    f'"{DIGITS[:6]}O{DIGITS[7:]}"',
    f'"""-----BEGIN PRIVATE KEY-----\n{BASE64}\n-----END PRIVATE KEY-----"""',
    f'["tls:{DIGITS}"]',
    f'["{bytes.fromhex(DIGITS).hex(" ")}"]',
    f'["{bytes.fromhex(DIGITS).hex(":", 2)}"]',
    f'{{ "{DIGITS}" = "a:1" }}',
    f'{{ old = "{DIGITS}" }}',
    DIGITS,
    f"0x{DIGITS}",
    f"[0x{DIGITS * 99}]",
)
LINES = (
    DIGITS,
    f"{DIGITS} = 1",
    f'"tls:{DIGITS}\\n" = 1',
    f"[{DIGITS}]\n[{DIGITS}]",
    f"x = {{ {DIGITS} = 1, {DIGITS} = 2 }}",
    *(f"[{table}.{DIGITS}]" for table in ("peers", "groups", "limits")),
)


def shows_a_secret(text: str) -> bool:
    text = text.lower().replace(" ", "").replace(":", "")
    return any(secret[at : at + 6] in text for secret in SECRETS for at in range(len(secret) - 5))


def mistakes(good: str, file: FileKind) -> Iterator[str]:
    there = re.findall(r"(?m)^(\w+) = ", good)
    for key in dict.fromkeys((*there, *(row.key for row in SETTINGS_BY_FILE_KIND[file]), "unknown")):
        for value in VALUES:
            line = f"{key} = {value}"
            yield (
                re.sub(f"(?m)^{key} = .*", line.replace("\\", "\\\\"), good, count=1)
                if key in there
                else f"{line}\n{good}"
            )
    for line in LINES:
        yield from (f"{line}\n{good}", f"{good}{line}\n")


def said(call: Callable[[], object]) -> str:
    """The error with its causes, or ""."""
    try:
        call()
    except (SettingsError, ValueError) as error:
        assert "\n" not in str(error)
        return "".join(traceback.format_exception(error, limit=0))
    return ""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    manifest = Manifest(bytes(16), {0: GroupSpec(("127.0.0.1:1",), (5,))})
    write_manifest(tmp_path, manifest)
    manifest.write_settings(tmp_path, 0)
    return tmp_path


@pytest.mark.medium
def test_in_the_file_of_a_peer(folder: Path) -> None:
    file = folder / "server-0-0.toml"
    for text in mistakes(file.read_text(), FileKind.PEER):
        file.write_text(text)
        if not (words := said(lambda: read_settings(file))):  # a running peer shows these
            found = read_settings(file)
            # But not `found.directory`: unknown hex digits there may be the id of a volume.
            words = str((found.cert, found.key, found.ca, found.peers, found.controllers, found.routes))
        assert not shows_a_secret(words), (text, words)


@pytest.mark.slow
def test_in_the_file_of_the_cluster(folder: Path) -> None:
    file, peer = folder / "cluster.toml", read_settings(folder / "server-0-0.toml")
    for text in mistakes(file.read_text(), FileKind.MANIFEST):
        file.write_text(text)
        words = said(lambda: read_manifest(folder)) + said(lambda: read_controllers_and_cluster_id(folder))
        words += (
            said(lambda: refuse_shard_count_mismatch(folder / "server-0-0.toml", peer))
            + _build_cluster_folder(folder, []).unreadable
        )
        assert not shows_a_secret(words), (text, words)


@pytest.mark.parametrize(
    "path",
    [DIGITS, f"volume-{DIGITS}", f"/volumes/{DIGITS}/data", f"./{DIGITS}", f"{DIGITS}.pem", f"peer-{DIGITS[:40]}"],
)
def test_a_path_with_a_long_id_is_no_secret(folder: Path, path: str) -> None:
    file = folder / "server-0-0.toml"
    file.write_text(file.read_text().replace('"server-0-0"', f'"{path}"'))
    assert read_settings(file).directory == folder / path


@pytest.mark.parametrize(
    ("value", "line"),
    [
        (f"tls:{DIGITS}", ""),
        (f"-----BEGIN PRIVATE KEY-----{BASE64}", ""),
        (DIGITS.upper(), f'secret = "tls:{DIGITS}"'),
        (DIGITS, f'admin = "{sha256(bytes.fromhex(DIGITS)).hexdigest()}"'),
    ],
    ids=["with a prefix", "private key", "the cluster's secret", "the operator's token"],
)
def test_what_is_known_to_be_a_secret_names_no_data_directory(folder: Path, value: str, line: str) -> None:
    file = folder / "server-0-0.toml"
    text = re.sub(f"(?m)^{line.partition(' ')[0]} = .*", "", file.read_text())
    file.write_text(f"{line}\n" + text.replace('"server-0-0"', f'"{value}"'))
    words = said(lambda: read_settings(file))
    assert "data: looks like a token" in words and not shows_a_secret(words)


@pytest.mark.parametrize(
    ("key", "value"), [("map_bytes", "35184372088832"), ("metrics", "2001:db8:85a3:11:22:8a2e:370:7334:9100")]
)
def test_a_wrong_size_or_address_is_shown(folder: Path, key: str, value: str) -> None:
    file = folder / "server-0-0.toml"
    file.write_text(f'{key} = "{value}"\n{file.read_text()}')
    assert value in said(lambda: read_settings(file))
