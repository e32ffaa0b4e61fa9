"""An imitation of macOS on Linux, and the tests that run only in it.

    imitate       runs a command in the imitation
    imitation     what it changes in each Python
    apple.h       what it changes in LMDB

docs/operating/systems.md lists what it cannot show.
"""
