"""Power cuts of real file systems: a cluster's writes to a disk are recorded, and the kernel mounts each state of it.

A *flush* asks a disk to make all earlier writes durable. Just before one, a power cut leaves the writes up to the
previous flush, and any of the later ones. That is a *state*. It must have everything that was acknowledged by then,
which the workload has written down as *facts*.

    disk       the recording, and its states
    cluster    the peers
    workload   what is recorded, and its facts
    checks     what each state must pass
    command    the options, and the choice of a sample

Each flush gives two states: one without the writes since the previous flush, and one with a random half of their
blocks. The workload includes SQLite, which must lose a commit in at least one state, but never with
`synchronous=EXTRA`.

To see the trial fail, use `--without-syncs`. On XFS, it also fails with the peers of 1.2.0 (`--python`), which lose
their tokens.
"""
