"""`shardkv story`, which writes the peer directories of an example incident, to practise `shardkv inspect` on."""

from __future__ import annotations

from pathlib import Path

import click

from shardkv.store.presence import exists
from shardkv.tools.cli.common import json_option, one_line_errors, print_json
from shardkv.tools.common.failure import fail


@click.command()
@click.argument("name", required=False)
@click.argument("folder", required=False, type=click.Path(path_type=Path), metavar="DIR")
@json_option
def story(name: str | None, folder: Path | None, as_json: bool) -> None:
    """Generate an example incident, and write its peers' directories to DIR to explore with `shardkv inspect`.

    Without arguments, list the incidents. Each is deterministic: it always produces the same records.

    \b
    Example: shardkv story lost-vote lost-vote && shardkv inspect lost-vote
    --json: name, title, directories [path]; without arguments a line with name and title each.
    """
    from shardkv.tools.demos.stories import STORIES, simulate_story_to_disks

    if name is None:
        for known, accident in STORIES.items():
            print_json({"name": known, "title": accident.title}) if as_json else click.echo(
                f"{known:<20} {accident.title}"
            )
        return
    if name not in STORIES:
        fail(f"there is no story {name!r}: {', '.join(STORIES)}", 2)
    if folder is None:
        fail("name a directory for the incident; it must not exist", 2)
    if exists(folder):
        fail(f"{folder} exists already: name a new directory", 2)
    with one_line_errors():
        made = simulate_story_to_disks(name, folder)
    if as_json:
        print_json({"name": name, "title": STORIES[name].title, "directories": [str(path) for path in made]})
    else:
        click.echo(f"{folder}: {len(made)} peers' directories")
