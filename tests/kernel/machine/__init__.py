"""A machine with systemd and podman.

services     follows the manual with the shipped unit, and then disturbs the machine
containers   runs the image of the shipped Containerfile, and inspects a volume from other containers
command      the options
"""
