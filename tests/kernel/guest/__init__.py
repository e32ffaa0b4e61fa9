"""A virtual machine with Debian 12, which QEMU emulates, and what the trials in it share.

image    builds its disk from packages
qemu     boots it, runs commands in it, and cuts its power
manual   takes commands from services.md, so that the trials run what a reader would
client   writes keys from outside the guest, and checks that none is lost
"""
