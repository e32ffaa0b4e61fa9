"""The command `python -m tests.kernel`."""

import click

from tests.kernel.kubernetes.command import kubernetes
from tests.kernel.machine.command import machine
from tests.kernel.replay.command import replay

click.Group(commands=[replay, machine, kubernetes], help="Trials on a real kernel. They need root.")()
