"""The package of `Finding` and `LostWrite` until 0.10.0. Users' pickles refer to two of its modules."""

import sys

from shardkv.tools.inspect.checks import findings
from shardkv.tools.inspect.lost_writes import search

# An import loads the parent first, and then looks here, as for `os.path`.
sys.modules.update({f"{__name__}.findings": findings, f"{__name__}.lost": search})
