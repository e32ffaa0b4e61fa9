"""A virtual machine with Debian 12, which QEMU emulates, and what the trials in it share.

image    builds its disk from packages
qemu     boots it, runs commands in it, and cuts its power
manual   takes commands from services.md, so that the trials run what a reader would
client   writes keys from outside the guest, and checks that none is lost

After each disturbance, the cluster must take writes again, it must have every key that it has acknowledged, and
`status` must exit with 0. No peer may have exited by itself. The client uses TLS, and writes all the time, except
during the rollback and under podman.

These things differ from a real installation:

* The peers have an election timeout of 2 s and a heartbeat of 250 ms, because the guest is 10 to 20 times slower than
  its host. They listen on the guest's addresses instead of loopback.
* shardkv is installed, and the Containerfile is built, before the boot. The guest's own pip and podman do that in a
  chroot, from downloaded wheels. Python comes from conda-forge, and Debian 13 with that Python stands in for the base
  image `python:3.15-slim`.
* A power cut kills QEMU. The guest loses its page cache, but nothing that it has handed to its disk. The trial `replay`
  also drops such writes.
"""
