"""What the tests of the reference pages read: the pages, their tables, and the list of the public surface."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]

PAGES = {
    str(page.relative_to(ROOT)): page.read_text(encoding="utf-8")
    for page in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
}


def section(page: str, heading: str) -> str:
    """The text from this heading to the next one. `page` is a file name in any folder of docs/."""
    (whole,) = [text for name, text in PAGES.items() if name.endswith(f"/{page}")]
    _, text = re.split(rf"^#+ {re.escape(heading)}\n", whole, flags=re.MULTILINE)
    return re.split(r"^#+ ", text, flags=re.MULTILINE)[0]


def api_source(subject: str) -> str:
    """What docs/reference/api-SUBJECT.md is made of. `make docs` checks that the page is up to date."""
    return (ROOT / f"docs/api/api-{subject}.rst").read_text(encoding="utf-8")


def rows(page: str, heading: str) -> list[list[str]]:
    """The cells of the first table under a heading, without its head."""
    table = re.search(r"(?:^\|.*\n)+", section(page, heading), re.MULTILINE)
    assert table is not None, f"{page} has no table under {heading!r}"
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table[0].splitlines()[2:]]


def code(text: str) -> list[str]:
    """What stands in backticks, outside of blocks."""
    prose = re.sub(r"^```.*?^```$", "", text, flags=re.DOTALL | re.MULTILINE)
    return [" ".join(found.split()) for found in re.findall(r"`([^`]+)`", prose)]


def surface(kind: str) -> dict[str, list[str]]:
    """The things whose lines begin with `kind`, each with its facts. tests/surface keeps these lines equal to what the
    code reads and what real peers say, so a new setting or metric cannot be missing here."""
    text = (ROOT / "tests/surface/surface.txt").read_text(encoding="utf-8")
    found: dict[str, list[str]] = {}
    for thing, facts in re.findall(rf"^{kind} (.+?)(?:: (.*))?$", text, re.MULTILINE):
        found.setdefault(thing, []).extend(filter(None, facts.split("; ")))
    return found
