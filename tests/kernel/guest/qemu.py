"""The running guest. Its only network card leads to the trial's own network, which has no way out."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.kernel import trial
from tests.kernel.guest import image
from tests.kernel.trial import Failed

HOST_PACKAGES = {"qemu-system-x86_64": "qemu-system-x86", "ssh": "openssh-client", **image.HOST_PACKAGES}
DEVICE = "/dev/net/tun"
SUBNET = "10.0.2.1"
"""The guest has three addresses, which begin with this where the manual's begin with `127.0.0.`."""
ADDRESS, HOST_ADDRESS = f"{SUBNET}1", "10.0.2.2"
WAIT_S = 600
"""How long a command or a wait in the guest may take. It only ends a hang."""
FILES = {
    "/etc/systemd/network/80-trial.network": f"[Match]\nName=e*\n[Network]\nGateway={HOST_ADDRESS}\n"
    + "".join(f"Address={SUBNET}{n}/24\n" for n in (1, 2, 3)),
    # With PAM, each command would spend seconds on a login session.
    "/etc/ssh/sshd_config.d/trial.conf": "UsePAM no\nAuthorizedKeysFile /etc/ssh/trial.pub\n",
    "/etc/fstab": "/dev/vda / ext4 defaults 0 1\n",
    "/etc/hostname": "guest\n",
    "/etc/hosts": "127.0.0.1 localhost guest\n",
    "/etc/resolv.conf": "",
}
QEMU = """qemu-system-x86_64 -accel tcg -cpu qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+cx16 -smp 2 -m 3G -no-reboot
    -nodefaults -display none -device virtio-rng-pci -nic tap,ifname=guest,script=no,downscript=no,model=virtio-net-pci"""
SSH = """ssh -F none -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR
    -o IdentitiesOnly=yes -o ConnectTimeout=120"""


@contextmanager
def step(text: str) -> Iterator[None]:
    trial.progress(text)
    with trial.time_limit(2 * WAIT_S, f'the step "{text}"'):
        yield


class Guest(ExitStack):
    """The guest that these files make. It loses its power at the end of the `with` block."""

    def __init__(self, folder: Path, files: image.Image) -> None:
        super().__init__()
        self._folder = folder
        self._log = self.enter_context((folder / "qemu.log").open("ab"))
        trial.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
        files.write({**FILES, "/etc/ssh/trial.pub": (folder / "key.pub").read_text()})
        files.run("systemctl enable systemd-networkd")
        files.pack(folder / "disk", folder / "kernel", folder / "initrd")
        trial.run("ip", "tuntap", "add", "guest", "mode", "tap")
        trial.run("ip", "address", "add", f"{HOST_ADDRESS}/24", "dev", "guest")
        trial.run("ip", "link", "set", "guest", "up")

    def boot(self) -> None:
        folder = self._folder
        words = ["-kernel", folder / "kernel", "-initrd", folder / "initrd", "-serial", f"file:{folder}/console"]
        words += ("-drive", f"file={folder}/disk,format=raw,if=virtio")
        words += ("-append", "root=/dev/vda rw console=ttyS0 mitigations=off quiet")
        self._qemu = self.enter_context(trial.running(*QEMU.split(), *words, output=self._log))
        try:
            self.wait_until("true")
        except Failed as failure:
            raise Failed(
                f"{failure}\nThe guest's console ends with:\n{trial.attempt('tail', folder / 'console').stdout}"
            ) from None

    def reboot(self) -> None:
        self.attempt("systemctl reboot")  # the connection may end before the command does
        trial.wait_for("the guest to shut down", lambda: self._qemu.poll() is not None, WAIT_S)
        self.boot()

    def cut_power(self) -> None:
        """The guest loses its page cache, but nothing that it has handed to its disk."""
        self._qemu.kill()
        self._qemu.wait()

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run shell commands as root in the checkout, up to the first one that fails."""
        if self._qemu.poll() is not None:
            raise Failed(f"QEMU has ended with {self._qemu.returncode}: {trial.run('tail', self._log.name)}")
        command = shlex.join(["sh", "-ec", f"cd {image.CHECKOUT}\n{script}"])
        return trial.attempt(*SSH.split(), "-i", self._folder / "key", f"root@{ADDRESS}", command, limit_s=WAIT_S)

    def run(self, script: str) -> str:
        if (done := self.attempt(script)).returncode:
            raise Failed(f"`{script.strip()}` exits with {done.returncode}:\n{(done.stdout + done.stderr).strip()}")
        return done.stdout

    def wait_until(self, script: str) -> None:
        try:
            trial.wait_for(f"`{script}` in the guest", lambda: not self.attempt(script).returncode, WAIT_S, every_s=3)
        except Failed:
            self.run(script)  # to fail with its output
            raise
