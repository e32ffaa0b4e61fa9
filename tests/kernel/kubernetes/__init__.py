"""The example for Kubernetes, on one node.

cluster   Kubernetes itself: the guest is the node, and the control plane and CoreDNS run outside it
example   follows the manual, and then disturbs the pods
command   the options

Only the node's power cut may stop writes for over 30 s. At the end, the trial saves one peer's output with
`kubectl logs`, and inspects that peer in its pod.

It changes three things in its copy of the example: the image's name, the peers' timeouts, and the rule that puts a
group's pods on different nodes, which it removes. The rest of Kubernetes is smaller than usual:

* etcd, the control plane and CoreDNS survive the guest's power cut. There is no kube-proxy, which the example does not
  need.
* Folders on the guest's disk stand in for a provisioner's volumes, and catatonit for the image `pause`.
* The client is not a pod, but it finds the peers by their names in CoreDNS, and has a token of its own.
"""
