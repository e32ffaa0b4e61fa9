"""Peers in podman. Each container counts its process ids from 1, so readers of one volume get the same ids."""

from __future__ import annotations

import json
from subprocess import CompletedProcess

from tests.kernel.guest import manual
from tests.kernel.guest.qemu import Guest, step
from tests.kernel.trial import Failed

RUN = "podman run --pull=never --read-only --cap-drop ALL --security-opt no-new-privileges"
BESIDE_THE_PEER = f"{RUN} --network none --volume data-1:/data"
INSPECT = f"{BESIDE_THE_PEER} --rm shardkv shardkv inspect /data --json"
ENVIRONMENT = f"""SHARDKV_CLUSTER={"12" * 16}
SHARDKV_PEER=0
SHARDKV_CONTROLLERS=127.0.0.1:7000
SHARDKV_DATA=/data
SHARDKV_DIR=/secrets
SHARDKV_SECRET_FILE=/secrets/cluster.secret
SHARDKV_ADMIN_FILE=/secrets/admin.token
SHARDKV_FOUND=cluster
{manual.SLOW_TIMING}"""
PUT = "podman exec peer-1 shardkv put --connect 127.0.0.1:7000 --deadline 120"


def check(guest: Guest) -> None:
    with step("starting a controller and a shard peer in podman"):
        guest.run(f"""
            umask 077; mkdir ~/secrets; echo '{ENVIRONMENT}' > ~/peer.env
            for name in cluster.secret admin.token; do openssl rand -hex 32 > ~/secrets/$name; done
            chown -R 10001:10001 ~/secrets
            for gid in 0 1; do
                {RUN} --detach --name peer-$gid --network host --volume data-$gid:/data:U --volume ~/secrets:/secrets:ro \\
                    --env-file ~/peer.env --env SHARDKV_GID=$gid --env SHARDKV_PEERS=127.0.0.1:7${{gid}}00 shardkv
            done
            {PUT} color blue
        """)
    with step("inspecting the shard peer's volume from two other containers at once"):
        guest.run(f"for n in 1 2; do {INSPECT} > ~/verdict-$n 2> ~/errors-$n & done; wait")
        for n in (1, 2):
            _check_verdict(guest.attempt(f"cat ~/verdict-{n}; cat ~/errors-{n} >&2"))
    with step("inspecting it while another container follows its log"):
        guest.run(f"{BESIDE_THE_PEER} --detach --name follow shardkv shardkv inspect follow /data --from 0")
        guest.wait_until("podman logs follow | grep color")
        _check_verdict(guest.attempt(INSPECT))
        guest.run(f"{PUT} shape round")
        guest.wait_until("podman logs follow | grep shape")
        if "stopped" in (followed := guest.run("podman logs follow 2>&1")):
            raise Failed(f"inspect follow calls a running peer stopped:\n{followed}")
    with step("stopping the containers"):
        guest.run("podman stop --time 60 follow peer-1 peer-0")
        if (codes := guest.run("podman wait peer-0 peer-1").split()) != ["0", "0"]:
            raise Failed(f"the peers exit with {codes}")


def _check_verdict(done: CompletedProcess[str]) -> None:
    """The only finding must be that the controller's disk is not at hand."""
    verdict = json.loads(done.stdout or '{"findings": []}')
    if [finding["kind"] for finding in verdict["findings"]] != ["not-seen"] or not verdict["peers"][0]["running"]:
        raise Failed(f"inspect does not find a healthy, running peer: {done.stdout}{done.stderr}")
