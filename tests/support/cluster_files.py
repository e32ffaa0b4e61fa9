"""Create and edit the settings files of a cluster."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from click.testing import CliRunner, Result

from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import child_environment, free_ports, serve_command

SMALL = Layout(ctrl_peers=1, groups=1, replicas=2)


def prepare_cluster(folder, **layout):
    """All of `up` but the processes."""
    cluster = LocalCluster(folder)
    with cluster.locked():
        return cluster.prepare(replace(SMALL, **layout))


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))


def run_command(*words: str | Path, token: str | None = None) -> Result:
    return CliRunner().invoke(cli, [*map(str, words)], env={"SHARDKV_TOKEN": token})


@contextmanager
def running_controller(folder: Path, *options: str) -> Iterator[int]:
    """Make a cluster and start its controller. Yields the port."""
    port, other = free_ports(2)
    made = run_command(
        "init", *options, "--out", folder, "--ctrl", f"127.0.0.1:{port}", "--group", f"127.0.0.1:{other}"
    )
    assert made.exit_code == 0, made.output
    words = [*serve_command(folder / "server-0-0.toml"), "--new"]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, env=child_environment()) as process:
        try:
            yield port
        finally:
            process.kill()
