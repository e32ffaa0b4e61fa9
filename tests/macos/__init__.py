"""An imitation of macOS on Linux, and the tests that run only in it.

    imitate       runs a command in the imitation
    imitation     what it changes in each Python
    apple.h       what it changes in LMDB

The kernel is still Linux, so these remain untested:

* Trio on kqueue, psutil's code for macOS, forks, and passing descriptors between processes
* the numbers that macOS gives to errors, signals and socket options
* APFS, power cuts, full disks, suspends, and Apple's processors
* Apple's `make`, shell and other tools
* the cost of `F_FULLFSYNC`, which flushes the drive twice for each commit, and whether the election timeout suits it
"""
