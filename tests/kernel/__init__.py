"""Trials on a real kernel, which check what the other tests only imitate. They need root, and CI does not run them.

trial        what all trials share: missing packages, progress, time limits and cleaning up
replay       records a cluster's writes, and mounts what a power cut would have left of them
guest        a virtual machine with Debian, for the next two trials
machine      runs peers under systemd and podman
kubernetes   runs the example for Kubernetes on one node
"""
