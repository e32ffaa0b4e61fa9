"""The commands of services.md."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from tests.kernel.trial import Failed

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/operating/services.md"
SLOW_TIMING = "SHARDKV_ELECTION_TIMEOUT_MS=2000\nSHARDKV_HEARTBEAT_MS=250\n"
"""The guest is 10 to 20 times slower than its host, so an election with the default timeout would never finish."""


def code(start: str, changes: Mapping[str, str] | None = None) -> str:
    """Return the page's only code block or inline command that begins with `start`, with these replacements."""
    pieces = re.findall(r"```\w+\n(.*?)```|`(.*?)`", PAGE.read_text(), re.DOTALL)
    found = {block or inline for block, inline in pieces if (block or inline).startswith(start)}
    if len(found) != 1:
        raise Failed(f"{PAGE.name} has {len(found)} pieces of code that begin with `{start}`")
    return changed(found.pop(), changes or {})


def changed(text: str, changes: Mapping[str, str]) -> str:
    for old, new in changes.items():
        if old not in text:
            raise Failed(f"the trial wants to replace `{old}`, which is not in: {text}")
        text = text.replace(old, new)
    return text
