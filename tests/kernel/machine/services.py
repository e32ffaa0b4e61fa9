"""The manual's six peers under systemd, through a reboot, a power cut, steps of the clock, a suspend and a rollback."""

from __future__ import annotations

import json
import time
from functools import partial
from pathlib import Path

from tests.kernel.guest import manual
from tests.kernel.guest.client import Writer, writing
from tests.kernel.guest.image import VERSION, Image
from tests.kernel.guest.qemu import SUBNET, Guest, step
from tests.kernel.trial import Failed, progress

NAMES = [f"server-{gid}-{peer}" for gid in (0, 1) for peer in range(3)]
UNITS = " ".join(f"shardkv@{name}" for name in NAMES)
OUR_ADDRESSES = {"127.0.0.": SUBNET}
ALL_PEERS = {"server-0-0 server-1-0": " ".join(NAMES)}
SUSPEND_S = 60


def install(image: Image) -> None:
    """Take the manual's first step. The image has no network."""
    image.run("export PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels\n" + manual.code(f"python{VERSION} -m venv"))


def check(guest: Guest, folder: Path) -> None:
    with step("starting three controllers and a group of three, as the manual says"):
        _start_peers(guest)
        _check_peers(guest)
        guest.run(manual.code("sed -i /^SHARDKV_FOUND") + "; ! grep SHARDKV_FOUND /etc/shardkv/*.env")
    (folder / "ca.crt").write_text(guest.run("cat ~/cluster/ca.crt"))
    controllers = [f"{SUBNET}{n}:7000" for n in (1, 2, 3)]
    client = partial(writing, controllers, guest.run("cat ~/cluster/admin.token"), str(folder / "ca.crt"))
    gather_and_inspect = manual.code("for name in", ALL_PEERS)
    with client() as writer:
        with step("a reboot"):
            writer.wait_for_writes()
            guest.reboot()
            _check_peers(guest, writer)
            if (stops := guest.run("journalctl -b -1 -u 'shardkv@*' -o cat").count('"stopped"')) != len(NAMES):
                raise Failed(f"only {stops} peers have stopped in an orderly way")
        with step("a power cut under writes"):
            writer.wait_for_writes()
            guest.cut_power()
            guest.boot()
            _check_peers(guest, writer)
        with step("copying the stopped peers' directories, and writing more"):
            copied_keys = writer.acknowledged.copy()
            guest.run(f"systemctl stop {UNITS}; cp -a /var/lib/shardkv ~/copy; systemctl start {UNITS}")
            _check_peers(guest, writer)
            _expect_faults(guest, gather_and_inspect, set())
    with step("a rollback of the whole cluster to that copy"):
        restored_at = guest.run(f"systemctl stop {UNITS}; sleep 1; date '+%F %T'").strip()
        guest.run(f"rm -r /var/lib/shardkv gathered; cp -a ~/copy /var/lib/shardkv; systemctl start {UNITS}")
        _check_peers(guest)
        _expect_faults(guest, gather_and_inspect, {"rolled-back"})
    with step("accepting that rollback as a deliberate restore"):
        accept = manual.code("mv gathered/logs", {**ALL_PEERS, "2027-01-31 12:00:00": restored_at})
        _expect_faults(guest, accept + gather_and_inspect, set())
    with client() as writer:
        writer.acknowledged += copied_keys
        for text, script in (
            ("the clock jumps an hour ahead", "date -s '+1 hour'; sleep 20"),
            ("the clock jumps two hours back", "date -s '-2 hours'; sleep 20"),
            (
                "a suspend",
                f"date -s '+1 hour'; rtcwake -m mem -s {SUSPEND_S}; grep -x 1 /sys/power/suspend_stats/success",
            ),
        ):
            with step(text):
                _check_time_to_live(guest, writer, script)
                _check_peers(guest, writer)
    with step("inspecting the cluster again, and stopping it"):
        _expect_faults(guest, gather_and_inspect, set())
        guest.run(f"systemctl stop {UNITS}")


def _start_peers(guest: Guest) -> None:
    cluster = guest.run(manual.code("shardkv init", OUR_ADDRESSES)).split('"')[-2]
    for name in NAMES:
        _, gid, peer = name.split("-")
        changes = {"8f14e45fceea167a5a36dedd4bea2543": cluster, "GID=1": f"GID={gid}", "PEER=0": f"PEER={peer}"}
        changes |= {":7100": f":7{gid}00", "server-1-0": name, **OUR_ADDRESSES}
        environment = manual.code("SHARDKV_CLUSTER=", changes) + manual.SLOW_TIMING
        guest.run(
            manual.code("install -o shardkv", {"server-1-0": name})
            + f"echo '{environment}' > /etc/shardkv/{name}.env\n"
            + manual.code("cat >> /etc/shardkv", {"server-1-0": name})
        )


def _check_peers(guest: Guest, writer: Writer | None = None) -> None:
    if writer:
        writer.check()
    guest.wait_until(manual.code("shardkv status --dir"))
    # The unit restarts a peer that fails, which would hide a crash from the other checks.
    if set(guest.run(f"systemctl show --value -p NRestarts {UNITS}").split()) != {"0"}:
        raise Failed("systemd had to restart a peer:\n" + guest.run("journalctl -b -u 'shardkv@*' -n 60"))


def _check_time_to_live(guest: Guest, writer: Writer, script: str) -> None:
    """While the script runs, a key must age as the host's clock does. The manual allows an error of a tenth."""
    ttl_s = 1800  # less than the clock's jump
    before_put = time.monotonic()
    writer.kv.put("expiring", b"", ttl=ttl_s)
    after_put = time.monotonic()
    guest.run(script)
    writer.wait_for_writes()
    before_read = time.monotonic()
    age_s = ttl_s - (writer.kv.ttl("expiring") or 0)
    least_s, most_s = before_read - after_put, time.monotonic() - before_put
    text = f"a key has aged by {age_s:.1f} s in {least_s:.1f} to {most_s:.1f} s"
    if not 0.9 * least_s - 2 <= age_s <= 1.1 * most_s + 2:  # a suspended guest counts in whole seconds
        raise Failed(text)
    progress(f"  {text}")


def _expect_faults(guest: Guest, script: str, kinds: set[str]) -> None:
    """Run a script that ends with `inspect`, which must find faults of just these kinds, or say that all is fine."""
    done = guest.attempt(manual.changed(script, {"inspect gathered": "inspect gathered --json"}))
    findings = json.loads(done.stdout or "{}").get("findings", [])
    found = {finding["kind"] for finding in findings if finding["severity"] == "fault"}
    if (found, done.returncode) != (kinds, 1 if kinds else 0):
        report = done.stderr + guest.attempt("shardkv inspect gathered").stdout
        raise Failed(f"expected {kinds or 'no fault'}, but the commands exit with {done.returncode}:\n{report}")
    progress(f"  from the journal and the disks, inspect finds: {', '.join(found) or 'all is fine'}")
