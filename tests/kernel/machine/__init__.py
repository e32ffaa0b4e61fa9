"""A machine with systemd and podman.

services     follows the manual with the shipped unit, and then disturbs the machine
containers   runs the image of the shipped Containerfile, and inspects a volume from other containers
command      the options

Besides the checks of `tests.kernel.guest`, this must hold:

* At a reboot, every peer stops in an orderly way. After a reboot or a power cut, every peer starts by itself.
* With the output from the journal, `inspect` finds no fault before the rollback, and finds the rollback after it. The
  manual's steps after a deliberate restore clear that finding. The keys of the copy remain.
* While the clock jumps or the machine is suspended, a key with a time to live ages as the host's clock does, within a
  tenth and two seconds.
* Two containers that inspect a peer's volume at once find it healthy and running, also while one follows the log.

To see the trial fail, give `--source` a checkout of 1.2.0, whose `inspect` calls the volume damaged while another
container follows its log.
"""
