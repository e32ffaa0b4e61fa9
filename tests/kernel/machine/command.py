"""The command `python -m tests.kernel machine`."""

from __future__ import annotations

from pathlib import Path

import click

from tests.kernel import trial
from tests.kernel.guest import manual, qemu
from tests.kernel.guest.image import CONDA_PACKAGES, Image
from tests.kernel.machine import containers, services


@click.command()
@click.option("--only", type=click.Choice(["systemd", "podman"]), help="Leave the other half out.")
@click.option(
    "--source",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=manual.ROOT,
    help="Install shardkv from another git checkout. The manual and its examples remain those of this one.",
)
def machine(only: str | None, source: Path) -> None:
    """Run peers under systemd and podman in a virtual machine, and disturb them.

    Exit codes: 0 passed, 1 failed, 2 wrong options, 3 the trial cannot run here.
    """
    if not (source / "shardkv/version.py").is_file() or not (source / ".git").exists():
        raise click.BadParameter(f"{source} is not a git checkout of shardkv", param_hint="--source")
    trial.need(qemu.HOST_PACKAGES, qemu.DEVICE, conda=CONDA_PACKAGES)
    with trial.isolated() as folder:
        image = Image(folder, source, "openssl")
        services.install(image)
        with qemu.Guest(folder, image) as guest:
            with qemu.step("booting the guest"):
                guest.boot()
            if only != "podman":
                services.check(guest, folder)
            if only != "systemd":
                containers.check(guest)
        trial.progress(f"PASSED: {only or 'systemd and podman'}")
