"""Builds the guest's disk. The guest's own programs install shardkv in a chroot, which is much faster than emulation."""

from __future__ import annotations

import os
import shutil
import tomllib
from collections.abc import Mapping
from pathlib import Path

from shardkv.tools.common.failure import EXIT_UNREACHABLE
from tests.kernel.guest import manual
from tests.kernel.trial import HOST_NETWORK, Stopped, attempt, progress, run

HOST_PACKAGES = {"mmdebstrap": "mmdebstrap", "mkfs.ext4": "e2fsprogs", "pip3": "python3-pip", "git": "git"}
CONDA_PACKAGES = {"micromamba": "micromamba"}
GUEST_PACKAGES = "linux-image-cloud-amd64 systemd-sysv udev dbus openssh-server kmod iptables podman crun catatonit"
CHECKOUT = "/srv/checkout"
VERSION = (manual.ROOT / ".python-version").read_text().strip()
PYTHON = "opt/python"
"""Where the guest and the container have Python. Debian's own is too old, so it comes from conda-forge."""
BUILD_LIMIT_S = 900
CONTAINED = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
"""The mounts and the processes of a command under this one end with it."""
CHROOT = """
mount --bind "$1" "$1" && cd "$1"
mount -t proc proc proc; mount --rbind /dev dev; mount --rbind -o ro /sys sys
mount -t tmpfs tmpfs run; mount -t tmpfs tmpfs dev/shm
exec env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin chroot . sh -ec "$2"
"""


def _download(*words: object) -> None:
    """Run a command with the host's network."""
    done = attempt("nsenter", f"--net={os.environ[HOST_NETWORK]}", *CONTAINED, *words, limit_s=BUILD_LIMIT_S)
    if done.returncode:
        raise Stopped(f"{done.stderr}{words[0]} could not get the packages that this trial needs", EXIT_UNREACHABLE)


class Image:
    """The guest's files. They begin as Debian with these packages, Python, a copy of `source`, and the container image
    `shardkv`."""

    def __init__(self, folder: Path, source: Path, *packages: str) -> None:
        self.root = folder / "root"
        progress("installing Debian 12")
        included = f"--include={GUEST_PACKAGES} {' '.join(packages)}"
        _download("mmdebstrap", "--variant=minbase", included, "bookworm", self.root)
        self._install_python(folder / "conda")
        self._copy_checkout(source)
        self._download_wheels(source)
        self._build_container_image(folder / "base")

    def run(self, script: str) -> None:
        run(*CONTAINED, "sh", "-ec", CHROOT, "sh", self.root, f"cd {CHECKOUT}\n{script}", limit_s=BUILD_LIMIT_S)

    def write(self, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            path = self.root / name.lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def pack(self, disk: Path, kernel: Path, initrd: Path) -> None:
        shutil.copy(self.root / "vmlinuz", kernel)
        shutil.copy(self.root / "initrd.img", initrd)
        run("mkfs.ext4", "-q", "-d", self.root, disk, "12G", limit_s=BUILD_LIMIT_S)
        shutil.rmtree(self.root)

    def _install_python(self, cache: Path) -> None:
        progress(f"installing Python {VERSION}")
        places = (f"--root-prefix={cache}", f"--prefix={self.root / PYTHON}", f"--relocate-prefix=/{PYTHON}")
        packages = ("--override-channels", "--channel=conda-forge", f"python={VERSION}")
        _download("micromamba", "create", "--yes", *places, *packages)
        shutil.rmtree(cache)
        (self.root / f"usr/local/bin/python{VERSION}").symlink_to(f"/{PYTHON}/bin/python{VERSION}")

    def _copy_checkout(self, source: Path) -> None:
        checkout = self.root / CHECKOUT.lstrip("/")
        for name in run("git", "-C", source, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split(
            "\0"
        ):
            if name and os.path.lexists(source / name):
                (checkout / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source / name, checkout / name, follow_symlinks=False)
        # Another version is also tried with today's manual, so it gets the files that this manual refers to.
        shutil.copytree(manual.ROOT / "docs/examples", checkout / "docs/examples", dirs_exist_ok=True)

    def _download_wheels(self, source: Path) -> None:
        settings = tomllib.loads((source / "pyproject.toml").read_text())
        project = settings["project"]
        wanted = (
            settings["build-system"]["requires"] + project["dependencies"] + project["optional-dependencies"]["tls"]
        )
        options = ("--only-binary=:all:", f"--python-version={VERSION}", f"--dest={self.root / 'wheels'}")
        _download("pip3", "download", "--no-cache-dir", *options, *wanted)

    def _build_container_image(self, base: Path) -> None:
        progress(f"building the Containerfile, with Debian 13 and that Python as a stand-in for python:{VERSION}-slim")
        _download("mmdebstrap", "--variant=apt", "trixie", base)
        run("tar", "-cf", self.root / "base.tar", "-C", base, ".", "-C", self.root, "wheels", PYTHON)
        shutil.rmtree(base)
        self.run(f"""
            podman import -c 'ENV PATH=/{PYTHON}/bin:/usr/bin' -c 'ENV PIP_NO_INDEX=1' -c 'ENV PIP_FIND_LINKS=/wheels' \\
                /base.tar base
            podman build --isolation chroot --layers=false --pull=never --build-arg BASE=localhost/base \\
                -t shardkv -f docs/examples/kubernetes/Containerfile .
            rm /base.tar
        """)
