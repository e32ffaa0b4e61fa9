"""The manual's four steps, and then a deleted pod, a deleted volume and a reset of the node, under a client's writes."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

from tests.kernel.guest import manual
from tests.kernel.guest.client import writing
from tests.kernel.guest.qemu import WAIT_S, Guest, step
from tests.kernel.kubernetes.cluster import IMAGE, NAMESPACE, TAG
from tests.kernel.trial import Failed, attempt, run, wait_for

ONE_NODE = """patches:
  - target: {kind: StatefulSet}
    patch: '[{"op": "remove", "path": "/spec/template/spec/affinity"}]'
"""
CONTROLLERS = [f"shardkv-ctrl-{n}.shardkv.{NAMESPACE}.svc:7000" for n in range(3)]
POD_IDS = "kubectl get pods -o jsonpath={.items[*].metadata.uid}"
OUTAGE_S = 30
"""While a majority runs, writes stop only for an election. A new pod needs longer than this to become ready."""


class Example:
    """A copy of the example in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        shutil.copytree(manual.ROOT / "docs/examples/kubernetes", folder, ignore=shutil.ignore_patterns("cluster"))
        (folder / "docs").symlink_to(manual.ROOT / "docs")

    def check(self, guest: Guest, delete_a_key: bool) -> None:
        with step("steps 1 to 3: creating the cluster"):
            self._create()
        token = self._shell(manual.code("kubectl exec shardkv-ctrl-0 -- shardkv token add").split(">")[0])
        with writing(CONTROLLERS, token, str(self._folder / "cluster/ca.crt")) as writer:
            with step("step 4: a rolling restart without SHARDKV_FOUND"):
                writer.wait_for_writes()
                if delete_a_key:
                    self._shell(f"kubectl exec shardkv-ctrl-0 -- shardkv delete {writer.acknowledged[0]}")
                old_pods = set(self._shell(POD_IDS).split())
                self._shell("sed -i /^SHARDKV_FOUND=/d cluster/settings.env")
                self._apply()
                if old_pods & set(self._shell(POD_IDS).split()):
                    raise Failed("some pods were not restarted")
                writer.check(OUTAGE_S)
            with step("deleting a controller's pod and a shard peer's pod"):
                self._shell("kubectl delete pod shardkv-ctrl-0 shardkv-group1-0")
                self._wait_until_healthy()
                writer.check(OUTAGE_S)
            with step("deleting a volume"):
                volume = "kubectl get pvc data-shardkv-group1-2 -o jsonpath={.spec.volumeName}"
                old = self._shell(volume)
                self._shell(manual.code("kubectl delete pvc data-shardkv-group1-2"))
                self._wait_until_healthy()
                if self._shell(volume) == old:
                    raise Failed("the pod still has its old volume")
                writer.check(OUTAGE_S)
            with step("a reset of the node under writes"):
                writer.wait_for_writes()
                guest.cut_power()
                guest.boot()
                writer.check()
                self._wait_until_healthy(restarts=1)
            with step("inspecting a peer with its output"):
                self._inspect()

    def _create(self) -> None:
        kustomization = self._folder / "kustomization.yaml"
        image = {"newName: shardkv": f"newName: {IMAGE}", "newTag: latest": f"newTag: {TAG}"}
        kustomization.write_text(manual.changed(kustomization.read_text(), image) + ONE_NODE)
        self._shell(f"./new-cluster.sh; echo '{manual.SLOW_TIMING}' >> cluster/settings.env")
        self._apply()

    def _apply(self) -> None:
        self._shell(manual.code("kubectl apply -k"))
        self._wait_until_healthy()

    def _wait_until_healthy(self, restarts: int = 0) -> None:
        def has_six_current_pods() -> bool:
            sets = json.loads(run("kubectl", "get", "statefulsets", "-o", "json"))["items"]
            # An old pod of a rolling restart is ready too.
            return all(
                each["status"].get("observedGeneration") == each["metadata"]["generation"]
                and each["status"].get("updatedReplicas") == each["status"].get("readyReplicas") == 3
                for each in sets
            )

        status = manual.code("kubectl exec shardkv-ctrl-0 -- shardkv status").split()
        try:
            wait_for(
                "ready pods, and `status` to exit with 0",
                lambda: has_six_current_pods() and not attempt(*status, limit_s=WAIT_S).returncode,
                1.5 * WAIT_S,
                every_s=3,
            )
        except Failed as failure:
            state = self._shell("kubectl get pods; kubectl events --types=Warning | tail")
            raise Failed(f"{failure}:\n{state}{attempt(*status).stdout}") from None
        # Kubernetes restarts a peer that fails, which would hide a crash from the other checks.
        if set(self._shell("kubectl get pods -o jsonpath={..restartCount}").split()) != {str(restarts)}:
            raise Failed(f"each peer should have {restarts} restarts:\n" + self._shell("kubectl get pods"))

    def _inspect(self) -> None:
        """Save a peer's output, of the runs before and after the reset, and inspect the peer in its pod."""
        commands = manual.code("pod=shardkv-group1-0") + manual.code("kubectl exec -i $pod").strip()
        verdict = self._shell(f"{commands} || [ $? = 3 ]")  # the other peers are not at hand
        if "shows no fault" not in verdict or "Its last event is from" not in verdict:
            raise Failed(f"inspect has not checked the peer against its output:\n{verdict}")
        if (starts := self._shell("cat gathered/logs/server-1-0.jsonl").count('"recovered"')) != 2:
            raise Failed(f"the saved output has {starts} starts of the peer, and not 2")

    def _shell(self, script: str) -> str:
        """Run commands in the example's folder, with this Python's command `shardkv`."""
        start = 'cd "$1"; PATH=$2:$PATH\n'
        return run("sh", "-ec", start + script, "sh", self._folder, Path(sys.executable).parent, limit_s=WAIT_S)
