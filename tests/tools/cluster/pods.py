"""Plays Kubernetes for docs/examples/kubernetes: `python -m tests.tools.cluster.pods STORY FOLDER`, as
PID 1 of new namespaces for processes, mounts and the network. So nothing outside is changed or reached, and all pods
end with it.

Each pod gets a network, a host name, its mounts, its user and its variables from the manifests, and an address that is
new. This process is a program in another Kubernetes namespace: the pods' short names do not resolve for it. The delays
and time-outs of the probes are not kept: they would only test how fast this machine is.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from http.client import HTTPConnection, HTTPException
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio
import yaml

import shardkv
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.base import Denied
from shardkv.tools.cluster.files.token_files import new_token
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses
from tests.reference.pages import ROOT

NAMESPACE = "store"
EXAMPLE = ROOT / "docs/examples/kubernetes"
NET = "10.99.0"
LATE_S = 0.7
"""A name gets its pod's address so long after the start."""
HANG_S = 240
"""A step that takes longer hangs. On a busy machine the longest takes a tenth of this."""
PEER_MODULES = (
    "shardkv.tools.cli.serve",
    "shardkv.tools.serve",
    "shardkv.tools.cluster.files.peer_options",
    "shardkv.tools.cluster.procedures.empty_peer",
    "shardkv.ctrler.process",
    "shardkv.tools.cli.cluster",
    "shardkv.tools.cli.status",
    "shardkv.tools.cluster.procedures.members",
)
"""The pods' user cannot keep compiled modules. Unless these were imported before, each start would compile them."""
INJECTED = {
    "SHARDKV_PORT": "tcp://10.96.0.7:7000",
    "SHARDKV_SERVICE_HOST": "10.96.0.7",
    "SHARDKV_METRICS_PORT": "tcp://10.96.0.8:9700",
    "SHARDKV_PEERS_PORT_7000_TCP_ADDR": "10.96.0.9",
}
"""What a pod gets if its namespace has services with an address, and such names."""

ENTER = """set -e
hostname {name}
ip link add name eth0 type veth peer name pod{number} netns 1
nsenter -t 1 -n ip link set dev pod{number} master pods up
printf 'link set dev lo up\\naddress add {net}.{number}/24 dev eth0\\nlink set dev eth0 up\\n' | ip -batch -
{mounts}
"""
READ_ONLY = """for place in /tmp /var/tmp; do mount --rbind $place $place; done
for place in / /tmp /var/tmp; do mount -o remount,bind,ro $place; done"""
AS_USER = """exec setpriv --reuid {runAsUser} --regid {runAsGroup} --groups {fsGroup} \\
    --inh-caps +dac_read_search --ambient-caps +dac_read_search "$@"
"""
"""The user may read all files, because the checkout may be in a private folder."""


def objects(folder: Path, kind: str) -> list[dict[str, Any]]:
    """Those of one kind in the manifests."""
    files = yaml.safe_load((folder / "kustomization.yaml").read_text())["resources"]
    return [one for file in files for one in yaml.safe_load_all((folder / file).read_text()) if one["kind"] == kind]


async def until(condition: Callable[[], object], what: str) -> None:
    with trio.move_on_after(HANG_S):
        while not await trio.to_thread.run_sync(condition):
            await trio.sleep(0.1)
        return
    raise AssertionError(f"it has not happened: {what}")


class Pods:
    """The pods of all stateful sets, by their names."""

    def __init__(self, folder: Path, tasks: trio.Nursery) -> None:
        self.folder, self._tasks = folder, tasks
        (self._service,) = objects(folder, "Service")
        self._numbers = count(2)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._addresses: dict[str, str] = {}
        self._names: dict[str, str] = {}
        self._variables: dict[str, dict[str, str]] = {}
        (folder / "hosts").touch()
        (folder / "hosts-of-pods").touch()
        (folder / "nsswitch.conf").write_text("hosts: files\n")
        for line in (
            f"mount --bind {folder}/hosts /etc/hosts",
            f"mount --bind {folder}/nsswitch.conf /etc/nsswitch.conf",
            "mount -t tmpfs none /srv",
            "ip link add name pods type bridge",
            f"ip address add {NET}.1/24 dev pods",
            "ip link set dev pods up",
        ):
            subprocess.run(line.split(), check=True)
        self.apply()

    def apply(self) -> None:
        """Read the sets, the config map and the secret anew. Pods that run keep the old ones."""
        self.sets = {one["metadata"]["name"]: one["spec"] for one in objects(self.folder, "StatefulSet")}
        self.specs = {f"{name}-{n}": spec for name, spec in self.sets.items() for n in range(spec["replicas"])}
        kustomization = yaml.safe_load((self.folder / "kustomization.yaml").read_text())
        (config,), (secret,) = kustomization["configMapGenerator"], kustomization["secretGenerator"]
        lines = [line for file in config["envs"] for line in (self.folder / file).read_text().splitlines()]
        self._config = {config["name"]: dict(one.split("=", 1) for one in lines + config["literals"] if one[0] != "#")}
        self._secrets = {secret["name"]: {Path(one).name: (self.folder / one).read_bytes() for one in secret["files"]}}

    def _volume(self, name: str, mount: dict[str, Any], number: int) -> Path:
        pod = self.specs[name]["template"]["spec"]
        group = pod["securityContext"]["fsGroup"]
        volume = next((one for one in pod["volumes"] if one["name"] == mount["name"]), {})
        secret, place = volume.get("secret"), self.folder / (f"{mount['name']}-{number}" if volume else name)
        if not place.exists():
            (place / ("lost+found" if secret is None else "..1")).mkdir(parents=True)
            os.chown(place, 0, group)
            place.chmod(0o2775)
        if secret is not None:
            (place / "..data").symlink_to("..1")
            for file, data in self._secrets[secret["secretName"]].items():
                (place / "..1" / file).write_bytes(data)
                (place / file).symlink_to(f"..data/{file}")
                os.chown(place / file, 0, group)
                (place / file).chmod(secret["defaultMode"])
        return place

    def _mounts(self, name: str, container: dict[str, Any], number: int) -> Iterator[str]:
        yield f"mount --bind {self.folder}/hosts-of-pods /etc/hosts"
        assert container["securityContext"]["readOnlyRootFilesystem"]
        yield READ_ONLY
        for one in container["volumeMounts"]:
            volume, place = self._volume(name, one, number), one["mountPath"]
            for program in (ROOT, Path(sys.prefix), Path(sys.base_prefix)):
                if program.is_relative_to(place):  # the volume must not hide it
                    (inside := volume / program.relative_to(place)).mkdir(parents=True, exist_ok=True)
                    yield f"mount --bind {program} {inside}"
            yield f"mkdir -p {place}; mount --rbind {volume} {place}"
            yield f"mount -o remount,bind,{'ro' if one.get('readOnly') else 'rw'} {place}"

    def start(self, name: str) -> None:
        spec, number = self.specs[name], next(self._numbers)
        pod = spec["template"]["spec"]
        (container,) = pod["containers"]
        variables = {"PATH": os.environ["PATH"], **INJECTED}
        for source in container["envFrom"]:
            variables |= self._config[source["configMapRef"]["name"]]
        for one in container["env"]:
            text = one.get("value") or {"metadata.namespace": NAMESPACE}[one["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[one["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)
        self._variables[name], mounts = variables, "\n".join(self._mounts(name, container, number))
        script = (ENTER + AS_USER).format(name=name, number=number, net=NET, mounts=mounts, **pod["securityContext"])
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-c", script, "sh", *container["command"]]
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(command, env=variables, stdout=log, stderr=log, cwd="/")
        self._addresses[name] = f"{NET}.{number}"
        self._tasks.start_soon(self._publish, name)

    async def _publish(self, name: str) -> None:
        await trio.sleep(LATE_S)
        if not self._service["spec"].get("publishNotReadyAddresses"):
            await self.ready([name])
        self._names[f"{name}.{self.specs[name]['serviceName']}"] = self._addresses[name]
        for file, short in (("hosts", False), ("hosts-of-pods", True)):
            lines = [f"{address:15} {host}.{NAMESPACE}.svc {host * short}\n" for host, address in self._names.items()]
            with (self.folder / file).open("r+") as hosts:  # it is never empty meanwhile
                hosts.write("".join(lines))

    async def run(self, line: str, name: str = "shardkv-ctrl-0") -> tuple[int, str]:
        """As `kubectl exec`. Returns the exit code and the output, with the errors if it has failed."""
        script = AS_USER.format(**self.specs[name]["template"]["spec"]["securityContext"])
        command = ["nsenter", "-t", str(self._processes[name].pid), "-n", "-u", "-m", "sh", "-c", script, "sh"]
        with trio.fail_after(HANG_S):
            done = await trio.run_process(
                command + line.split(), env=self._variables[name], capture_stdout=True, capture_stderr=True, check=False
            )
        return done.returncode, (done.stdout + done.stderr * bool(done.returncode)).decode()

    async def follow_page(self, words: str) -> str:
        """Run each `kubectl exec` of the page's block that has these words. Returns the last output."""
        blocks = re.findall(r"```text\n(kubectl .*?)```", (ROOT / "docs/operating/services.md").read_text(), re.DOTALL)
        (block,) = [block for block in blocks if words in block]
        for name, line in re.findall(r"kubectl exec (\S+) -- ([^>\n]*)", block):
            code, text = await self.run(line, name)
            assert code == 0, (line, text)
        return text

    def probe(self, name: str, kind: str) -> tuple[int, str]:
        """The status and the text; 0 if the pod does not answer. No pod may end by itself."""
        assert self._processes[name].poll() is None, f"{name} has ended"
        (container,) = self.specs[name]["template"]["spec"]["containers"]
        probe, ports = container[kind], {one["name"]: one["containerPort"] for one in container["ports"]}
        connection = HTTPConnection(self._addresses[name], ports[probe["httpGet"]["port"]], timeout=HANG_S)
        try:
            connection.request("GET", probe["httpGet"]["path"])
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
        except OSError, HTTPException:
            return 0, ""
        finally:
            connection.close()

    async def ready(self, names: Iterable[str]) -> None:
        for name in names:
            await until(lambda name=name: self.probe(name, "readinessProbe")[0] == 200, f"{name} is ready")

    async def waiting(self, names: Iterable[str], why: str) -> None:
        """Until these pods live, and are not ready for this reason."""
        for name in names:
            await until(lambda name=name: why in self.probe(name, "readinessProbe")[1], f"{name} says {why}")
            codes = [self.probe(name, f"{kind}Probe")[0] for kind in ("startup", "liveness", "readiness")]
            assert codes == [200, 200, 503], (name, codes)

    async def end(self, name: str) -> None:
        self._processes[name].terminate()
        await self.ended(name)

    async def ended(self, name: str) -> None:
        assert await trio.to_thread.run_sync(self._processes[name].wait, HANG_S) == 0

    async def roll(self) -> None:
        """As after `kubectl apply -k`: all sets at once, and in each one pod after the other."""

        async def one(name: str) -> None:
            for pod in (f"{name}-{n}" for n in reversed(range(self.sets[name]["replicas"]))):
                await self.end(pod)
                self.start(pod)
                await self.ready([pod])

        self.apply()
        async with trio.open_nursery() as nursery:
            for name in self.sets:
                nursery.start_soon(one, name)

    async def delete_volumes(self, names: list[str]) -> None:
        for name in names:
            self._processes[name].kill()
            self._processes[name].wait()
            shutil.rmtree(self.folder / name)
        for name in names:
            self.start(name)

    async def status_says(self, code: int, *parts: str) -> None:
        """Until `shardkv status` does: it takes a peer for silent that gets no processor for two seconds."""
        text = ""
        with trio.move_on_after(HANG_S):
            while True:
                ended, text = await self.run("shardkv status")
                text = " ".join(text.split()).replace("\\ ", "")
                assert ended or not code, text
                if ended == code and all(part in text for part in parts):
                    return
        raise AssertionError(text)


async def count_up(kv: shardkv.Client, counts: dict[str, int], stop: trio.Event) -> None:
    """No call may fail, and each shows whether a write before it was lost or repeated."""
    while not stop.is_set():
        for key in counts:
            counts[key] += 1
            assert await kv.add(key, 1) == counts[key], key
            await trio.sleep(0.05)


async def first_start(pods: Pods) -> None:
    """The group comes before its controllers, and the last controller when all others wait."""
    assert {spec["podManagementPolicy"] for spec in pods.sets.values()} == {"Parallel"}
    for spec in pods.sets.values():  # with that policy, only this makes a rollout wait for caches of names
        assert spec["template"]["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"] >= 30
    last, *others = pods.specs
    for name in reversed(others):
        pods.start(name)
    await pods.waiting(others[:2], "server-0-0 does not answer")
    await pods.waiting(others[2:], "the controllers must say that group 1 is new")
    pods.start(last)
    await pods.ready(pods.specs)


async def grow(pods: Pods, new: list[str]) -> None:
    file, address = pods.folder / "group1.yaml", "{}.shardkv.$(NAMESPACE).svc:7000".format
    longer = ", ".join(map(address, ["shardkv-group1-2", *new]))
    file.write_text(file.read_text().replace("replicas: 3", "replicas: 5").replace(address("shardkv-group1-2"), longer))
    pods.apply()
    for name in new:
        pods.start(name)
    await pods.waiting(new, "not a member")
    await pods.follow_page("peer add")
    await pods.ready(new)


async def shrink(pods: Pods, gone: list[str]) -> None:
    await pods.follow_page("peer remove")
    for name in gone:
        await pods.ended(name)
    shutil.copy(EXAMPLE / "group1.yaml", pods.folder)


async def under_load(pods: Pods) -> None:
    """The rollouts for the secret are also those after the group has grown and shrunk."""
    settings, secret = (pods.folder / "cluster" / name for name in ("settings.env", "cluster.secret"))
    settings.write_text(settings.read_text().replace("SHARDKV_FOUND=cluster\n", ""))
    old, new = Token.parse(secret.read_text()), f"{new_token().text}\n"
    for resize, text in ((grow, new + secret.read_text()), (shrink, new)):
        await resize(pods, ["shardkv-group1-3", "shardkv-group1-4"])
        secret.write_text(text)
        await pods.roll()
    async with open_rpc_client(b"", old) as rpc:
        with pytest.raises(Denied):
            await peer_statuses(rpc, {name: f"{name}.shardkv.{NAMESPACE}.svc:7000" for name in pods.specs}, HANG_S)
    lost = ["shardkv-ctrl-0", "shardkv-group1-0"]
    await pods.delete_volumes(lost)
    await pods.ready(lost)


async def disasters(pods: Pods, kv: shardkv.Client) -> None:
    group = [name for name in pods.specs if "group1" in name]
    for lost, why, way_on in (
        (group[1:], "it heals as soon as a majority", "shardkv recover 1 --from"),
        ([name for name in pods.specs if name not in group[1:]], "needs --found", "`shardkv restore` a backup"),
    ):
        await pods.delete_volumes(lost)
        await pods.waiting(lost, why)
        with pytest.raises(shardkv.Unavailable):
            await kv.get("a", deadline_s=0.5)
        await pods.status_says(1, way_on, why)
    assert all([one.name for one in (pods.folder / name).iterdir()] == ["lost+found"] for name in pods.specs)


async def as_the_shop(pods: Pods) -> list[str]:
    """Set the variables that the page gives to a program. Returns its addresses."""
    os.environ["SHARDKV_TOKEN"] = await pods.follow_page("token add")
    os.environ["SHARDKV_CA"] = str(pods.folder / "cluster/ca.crt")
    return [f"shardkv-ctrl-{n}.shardkv.{NAMESPACE}.svc:7000" for n in range(3)]


async def whole_life(pods: Pods) -> None:
    counts, stop = dict.fromkeys("abcd", 0), trio.Event()
    async with shardkv.connect(await as_the_shop(pods), deadline_s=HANG_S) as kv:
        await kv.put("first", b"")
        async with trio.open_nursery() as load:
            load.start_soon(count_up, kv, counts, stop)
            await under_load(pods)
            stop.set()
        assert {key: int((await kv.get(key)).value) for key in counts} == counts and min(counts.values()) > 1
        await pods.status_says(0)
        code, text = await pods.run("shardkv inspect verify /srv/shardkv/data")
        assert code == 0, text
        await disasters(pods, kv)


async def new_manifests(pods: Pods) -> None:
    """The pods have begun with an earlier release's example, which has short addresses and no /tmp."""
    assert "Read-only file system" in (await pods.run("mktemp"))[1]
    code, text = await pods.run(f"shardkv put old kept --deadline {HANG_S}")
    assert code == 0, text
    for file in EXAMPLE.glob("*.yaml"):
        shutil.copy(file, pods.folder)
    await pods.roll()
    async with shardkv.connect(await as_the_shop(pods), deadline_s=HANG_S) as kv:
        assert (await kv.get("old")).value == b"kept"
    await pods.status_says(0)


async def main(story: str, folder: Path) -> None:
    for module in PEER_MODULES:
        import_module(module)
    async with trio.open_nursery() as tasks:
        pods = Pods(folder, tasks)
        await first_start(pods)
        await {"whole_life": whole_life, "new_manifests": new_manifests}[story](pods)
        for name in pods.specs:
            tasks.start_soon(pods.end, name)
    assert not [name for name in pods.specs if "may read it" in (folder / f"{name}.log").read_text()]


if __name__ == "__main__":
    trio.run(main, sys.argv[1], Path(sys.argv[2]))
