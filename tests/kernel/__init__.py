"""Trials on a real kernel, which check what the other tests only imitate. They need root, and CI does not run them.

trial        what all trials share: missing packages, progress, time limits and cleaning up
replay       records a cluster's writes, and mounts what a power cut would have left of them
guest        a virtual machine with Debian, for the next two trials
machine      runs peers under systemd and podman
kubernetes   runs the example for Kubernetes on one node

A trial exits with 0 if it has passed, 1 if it has failed, and 3 if it cannot run on this machine. `micromamba` and the
programs of Kubernetes come from conda-forge, and must be on the `PATH`. A trial removes everything when it ends, also
after Ctrl-C, which can take a minute. Only a line in `~/.conda/environments.txt` remains, in which micromamba notes the
guest's Python.
"""
