"""docs/reference/commands.md, made from the tree of commands and their help."""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import click

from shardkv.tools.cli.common import client_options
from shardkv.tools.cli.main import COMMAND_SECTIONS, cli
from tests.surface.names import commands

PAGE = Path(__file__).parents[2] / "docs/reference/commands.md"

HEAD = """\
# Commands

<!-- Made from the help of the commands. Change that, and run `make format`. -->

With `--help`, each command also shows examples and the keys of its JSON. `shardkv --version` shows the version.

{codes}
Most commands end with 130 after Ctrl-C, with 141 if nobody reads their output any more, and with 70 and a traceback
for a bug. Where a command has other codes or says more, that is below.

`backup`, `restore`, `load` and `check` take `-` for the standard stream. For a file of that name, write `./-`.

Many commands have these options. They stand in brackets behind the command, and all its other options below it.
"""

SHORTER = {"INTEGER RANGE": "N", "INTEGER": "N", "FLOAT RANGE": "NUMBER", "FLOAT": "NUMBER"}


def page() -> str:
    """The whole text."""
    common = sorted(options(client_options(click.Command("any"))))
    general = next(exit_codes(cli)).partition(". ")[0] + "."
    lines = [HEAD.format(codes=general), *(f"* {option_line(*one)}" for one in common)]
    for title, names in COMMAND_SECTIONS.items():
        found = [(name, one) for name, one in commands() if {*name.split()[1:2]} & {*names} and not one.hidden]
        repeated = repeated_options([one for _, one in found], common)
        lines += ["", f"## {title}", ""]
        if repeated:
            lines += ["In this section, these options stand in brackets, too:", ""]
            lines += [*(f"* {option_line(*one)}" for one in repeated), "", "The commands:", ""]
        for name, command in found:
            lines += entry(name, command, common + repeated)
    return "\n".join(lines) + "\n"


def repeated_options(section: list[click.Command], common: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """The options that four or more commands of a section share, unless their names could be taken for common ones."""
    counts = Counter(one for command in section for one in options(command))
    taken = {usage.split()[0] for usage, text in common if (usage, text) in counts}
    return sorted(one for one, count in counts.items() if count >= 4 and one[0].split()[0] not in taken)


def entry(name: str, command: click.Command, common: list[tuple[str, str]]) -> Iterator[str]:
    """The lines of one command."""
    context = click.Context(command)
    arguments = [word for one in command.params for word in one.get_usage_pieces(context)]
    own = options(command)
    shared = [f"[{usage.split()[0]}]" for usage, text in common if (usage, text) in own]
    words = " ".join(["COMMAND"] if isinstance(command, click.Group) else [*shared, *arguments])
    yield f"* **`{name}`**{f' `{words}`' if words else ''}: {markdown(paragraphs(command)[0])}"
    yield from (f"  * {option_line(*one)}" for one in own if one not in common)
    yield from (f"  * {markdown(text)}" for text in exit_codes(command))


def options(command: click.Command) -> list[tuple[str, str]]:
    """How each option is written, and its help. Hidden options and old names have none."""
    context = click.Context(command)
    records = (one.get_help_record(context) for one in command.params if isinstance(one, click.Option))
    return [record for record in records if record is not None]


def option_line(usage: str, text: str) -> str:
    """An option with its help."""
    usage = re.sub("|".join(SHORTER), lambda found: SHORTER[found[0]], usage)
    text = re.sub(r"([\d.]+)<=x<=([\d.]+)", r"\1 to \2", " ".join(text.split()).replace("] [", "; "))
    text = re.sub(r"([\d.]+)<x<=([\d.]+?)(?:\.0)?\]", r"above \1, at most \2]", text)
    text = re.sub(r"x>(=?)([\d.]+)", lambda found: f"{'at least' if found[1] else 'above'} {found[2]}", text)
    return f"`{usage}` {markdown(text)}".rstrip()


def paragraphs(command: click.Command) -> list[str]:
    """Those of its help, each in one line."""
    return [" ".join(part.replace("\b", "").split()) for part in inspect.cleandoc(command.help or "").split("\n\n")]


def exit_codes(command: click.Command) -> Iterator[str]:
    """What its help says about them: from "Exit code" to the keys of the JSON, or a paragraph that has them in its
    text."""
    for text in paragraphs(command):
        if found := re.search(r"Exit codes?\b.*?(?= --json:| JSON keys|$)", text):
            yield found[0]
        elif "exit code" in text:
            yield text


def markdown(text: str) -> str:
    """Help as Markdown. Options get backticks, or Sphinx would make a dash of their two hyphens."""

    def part(found: re.Match[str]) -> str:
        return found["code"] or (f"`{found[0]}`" if found["option"] else f"\\{found[0]}")

    return re.sub(r"(?P<code>`[^`]*`)|(?P<option>--[a-z][a-z-]*)|[*<\\]|(?<!\w)_", part, text)
