"""Prints the user's id and the verdicts on the corpus. Started by root, it runs as `nobody`."""

import codecs
import ctypes
import json
import os
import tempfile
from contextlib import chdir

from shardkv.testing import NotSimulated, check_crashes
from tests.tools.testkit.check_crashes.corpus import BUG, CASES, REFUSED, SAFE

NOBODY, PR_SET_DUMPABLE = 65534, 4


def verdict(name):
    _, make, variant = CASES[name]
    setup, action, check = make(variant)
    folder = tempfile.mkdtemp()
    os.mkdir(f"{folder}/read-only")
    os.symlink("nowhere", f"{folder}/read-only/link")
    os.chmod(f"{folder}/read-only", 0o500)
    try:
        check_crashes(action, setup=setup, check=check, folder=folder, runs=25)
    except NotSimulated:
        return REFUSED
    except AssertionError:
        return BUG
    return SAFE


def main():
    if os.getuid() == 0:
        for name in ("shardkv_-embedded", "mail-mbox", "zip_file-append"):  # what they import late may be only for root
            with tempfile.TemporaryDirectory() as folder, chdir(folder):
                _, make, variant = CASES[name]
                setup, _, check = make(variant)
                setup()
                check(False)
        for encoding in ("ascii", "latin-1"):  # Python's own modules may be only for root too
            codecs.lookup(encoding)
        os.setgroups([])
        os.setgid(NOBODY)
        os.setuid(NOBODY)
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, ctypes.c_ulong(1))  # as a process that this user has started
        tempfile.tempdir = None
    with tempfile.TemporaryDirectory() as tempfile.tempdir:
        print(json.dumps([os.getuid(), {name: verdict(name) for name in CASES}]))


if __name__ == "__main__":
    main()
