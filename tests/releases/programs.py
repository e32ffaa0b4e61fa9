"""What the previous release showed to programs: its examples and its `surface.txt`, and the changelog since then.

The archive is made with `git archive COMMIT docs/examples tests/surface/surface.txt | xz`.
"""

from __future__ import annotations

import tarfile
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
VERSION = "2.0.0"
ARCHIVE = Path(__file__).with_name("programs-178a126.tar.xz")


@cache
def released_files() -> dict[str, str]:
    """The text of each file in the archive, by its path."""
    with tarfile.open(ARCHIVE) as archive:
        return {one.name: file.read().decode() for one in archive if (file := archive.extractfile(one))}


def upgrade_steps(changelog: str | None = None) -> list[str]:
    """The rows of the tables that the changelog has above the section of `VERSION`. Each lacks its last cell, which
    says what to do instead, and so names things that have not changed."""
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8") if changelog is None else changelog
    newer, found, _ = text.partition(f"\n## {VERSION} ")
    assert found, f"CHANGELOG.md has no section for {VERSION}"
    return [line.rstrip("| ").rpartition("|")[0] for line in newer.splitlines() if line.startswith("|")]
