"""The example for Kubernetes, on one node.

cluster   Kubernetes itself: the guest is the node, and the control plane and CoreDNS run outside it
example   follows the manual, and then disturbs the pods
command   the options
"""
