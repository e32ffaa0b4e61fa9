"""The command `python -m tests.kernel`."""

import click

from tests.kernel.replay.command import replay

click.Group(commands=[replay], help="Trials on a real kernel. They need root.")()
