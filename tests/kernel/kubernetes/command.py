"""The command `python -m tests.kernel kubernetes`."""

from __future__ import annotations

import click

from tests.kernel import trial
from tests.kernel.guest import manual, qemu
from tests.kernel.guest.image import CONDA_PACKAGES, Image
from tests.kernel.kubernetes import cluster
from tests.kernel.kubernetes.example import Example


@click.command()
@click.option("--delete-a-key", is_flag=True, help="Delete a key behind the client's back. The trial must then fail.")
def kubernetes(delete_a_key: bool) -> None:
    """Run the example for Kubernetes on one node in a virtual machine, and disturb it.

    Exit codes: 0 passed, 1 failed, 2 wrong options, 3 the trial cannot run here.
    """
    trial.need({**qemu.HOST_PACKAGES, "openssl": "openssl"}, qemu.DEVICE, conda=CONDA_PACKAGES | cluster.PACKAGES)
    with trial.isolated() as folder:
        image = Image(folder, manual.ROOT, *cluster.NODE_PACKAGES)
        cluster.install_node(image)
        with qemu.Guest(folder, image) as guest, cluster.control_plane(folder):
            with qemu.step("booting the node"):
                guest.boot()
            Example(folder / "example").check(guest, delete_a_key)
        trial.progress(f"PASSED: {trial.run('kubelet', '--version').strip()} on one node")
