"""Kubernetes with one node. Only the node is emulated. Nothing outside the trial's network can reach any of its ports."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.kernel.guest.image import Image
from tests.kernel.guest.qemu import ADDRESS, HOST_ADDRESS, WAIT_S
from tests.kernel.trial import Failed, attempt, run, running, wait_for

PACKAGES = {"kube-apiserver": "kubernetes-server", "kubelet": "kubernetes-node", "kubectl": "kubernetes-client"}
PACKAGES |= {"etcd": "etcd", "coredns": "coredns"}
NODE_PACKAGES = ("containerd", "runc", "containernetworking-plugins")
IMAGE, TAG, NAMESPACE = "localhost/shardkv", "trial", "store"
POD_NETWORK = "10.244.0.0/24"
VOLUMES = range(7)
"""One for each pod, and one to replace a deleted one."""
TOKEN = os.urandom(16).hex()
KUBECONFIG = f"""
apiVersion: v1
kind: Config
clusters: [{{name: trial, cluster: {{server: "https://{HOST_ADDRESS}:6443", insecure-skip-tls-verify: true}}}}]
users: [{{name: admin, user: {{token: "{TOKEN}"}}}}]
contexts: [{{name: trial, context: {{cluster: trial, user: admin, namespace: {NAMESPACE}}}}}]
current-context: trial
"""
BRIDGE = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": POD_NETWORK}}
NODE_FILES = {
    "/etc/kubernetes/kubeconfig": KUBECONFIG,
    "/etc/cni/pods/bridge.conflist": json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [BRIDGE]}),
    "/etc/containerd/config.toml": """version = 2
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:latest"
        cni = {bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/pods"}""",
    "/etc/kubernetes/kubelet.yaml": f"""
        apiVersion: kubelet.config.k8s.io/v1beta1
        kind: KubeletConfiguration
        authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
        authorization: {{mode: AlwaysAllow}}
        clusterDNS: [{HOST_ADDRESS}]
        clusterDomain: cluster.local
        runtimeRequestTimeout: 10m
        localStorageCapacityIsolation: false""",
    "/etc/systemd/system/kubelet.service": f"""[Unit]
        Wants=network-online.target
        After=network-online.target containerd.service
        [Service]
        ExecStart=/usr/local/bin/kubelet --config /etc/kubernetes/kubelet.yaml --kubeconfig /etc/kubernetes/kubeconfig \\
            --node-ip {ADDRESS} --housekeeping-interval 60s
        Restart=always
        [Install]
        WantedBy=multi-user.target""",
}
STORAGE = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
""" + "".join(
    f"""---
apiVersion: v1
kind: PersistentVolume
metadata: {{name: volume-{number}}}
spec:
  {{capacity: {{storage: 10Gi}}, accessModes: [ReadWriteOnce], storageClassName: local, local: {{path: /volumes/{number}}},
   nodeAffinity: {{required: {{nodeSelectorTerms: [matchExpressions: [{{key: kubernetes.io/os, operator: Exists}}]]}}}}}}
"""
    for number in VOLUMES
)


def install_node(image: Image) -> None:
    image.write(NODE_FILES)
    shutil.copy(shutil.which("kubelet") or "kubelet", image.root / "usr/local/bin")
    # catatonit stands in for the image `pause`, which is the first process of each pod.
    image.run(f"""
        systemctl enable kubelet; mkdir -p {" ".join(f"/volumes/{number}" for number in VOLUMES)}
        tar -cf /run/pause.tar -C /usr/bin catatonit
        podman import -c 'ENTRYPOINT ["/catatonit", "-P"]' /run/pause.tar localhost/pause
        podman tag shardkv {IMAGE}:{TAG}
        containerd & until ctr version; do sleep 1; done
        for name in localhost/pause {IMAGE}:{TAG}; do podman save $name | ctr -n k8s.io images import -; done
        kill $!; wait
    """)


@contextmanager
def control_plane(folder: Path) -> Iterator[None]:
    """Run the control plane and CoreDNS during the block. The trial then reaches the pods by name, as a pod would."""
    config, key = folder / "kubeconfig", folder / "service-accounts.key"
    files = {
        "kubeconfig": KUBECONFIG,
        "tokens": f"{TOKEN},admin,1,system:masters\n",
        "storage.yaml": STORAGE,
        # As kubeadm configures it, the time for which an address is cached included.
        "Corefile": f".:53 {{\nkubernetes cluster.local {{\nkubeconfig {config} trial\nttl 30\n}}\ncache 30\n}}\n",
        "resolv.conf": f"nameserver {HOST_ADDRESS}\nsearch cluster.local\noptions ndots:5\n",
        "nsswitch.conf": "hosts: files dns\n",
    }
    for name, text in files.items():
        (folder / name).write_text(text)
    for name in ("resolv.conf", "nsswitch.conf"):
        run("mount", "--bind", folder / name, f"/etc/{name}")  # only the trial sees this, and it ends with the trial
    run("ip", "route", "add", POD_NETWORK, "via", ADDRESS)
    run("openssl", "genrsa", "-out", key, 2048)
    os.environ.update(KUBECONFIG=str(config), KUBECACHEDIR=str(folder / "cache"), NO_PROXY="*")
    with ExitStack() as programs, (folder / "control-plane.log").open("ab") as log:

        def start(name: str, *options: str) -> None:
            programs.enter_context(running(name, *options, output=log))

        start("etcd", f"--data-dir={folder}/etcd")
        start(
            "kube-apiserver",
            *("--etcd-servers=http://localhost:2379", f"--cert-dir={folder}", f"--token-auth-file={folder}/tokens"),
            *(f"--advertise-address={HOST_ADDRESS}", "--kubelet-preferred-address-types=InternalIP"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=trial", "--service-cluster-ip-range=10.96.0.0/16"),
        )
        try:
            wait_for("the API server", lambda: not attempt("kubectl", "get", "--raw=/readyz").returncode, WAIT_S / 5, 1)
        except Failed as failure:
            raise Failed(f"{failure}:\n{run('tail', log.name)}") from None
        common = (f"--kubeconfig={config}", "--secure-port=0", "--leader-elect=false")
        start(
            "kube-controller-manager", *common, f"--flex-volume-plugin-dir={folder}/plugins"
        )  # it creates that folder
        start("kube-scheduler", *common)
        start("coredns", f"-conf={folder}/Corefile")
        run("kubectl", "create", "namespace", NAMESPACE)
        run("kubectl", "apply", "-f", folder / "storage.yaml")
        yield
