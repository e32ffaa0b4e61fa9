"""A reader that lacks what the variable LACKS names."""

import builtins
import errno
import os
import signal
import tempfile

from shardkv.store import data_file
from shardkv.tools.inspect import verbs
from shardkv.tools.inspect.disk import peer_directory


def main(arguments):
    lacks = os.environ["LACKS"]

    def fail(*args, **options):
        if lacks.startswith("SIG"):
            os.kill(os.getpid(), signal.Signals[lacks])
        if lacks == "TMPDIR":
            tempfile.tempdir, tempfile._candidate_tempdir_list = None, list
            tempfile.gettempdir()
        if lacks.endswith("Error"):
            raise getattr(builtins, lacks)
        raise OSError(getattr(errno, lacks), lacks)

    if lacks in ("TMPDIR", "ENOSPC"):
        peer_directory._safe_path_to_open = fail
    elif lacks == "ENOMEM":
        data_file.lmdb.open = fail
    else:
        peer_directory.find_page_damage = fail
    return verbs.main(arguments)
