"""The modules that a client's calls import late. Import this one before a program gets its client.

**The rule**: a call loads no module. If another thread forked meanwhile, the child would have half a module, and would
wait forever for its lock. The commands `get` and `put` do without this module, and start faster.
"""

from __future__ import annotations

import encodings.latin_1  # noqa: F401  # for a certificate, which a pickled client reads in its first call

import shardkv.client.compare
import shardkv.client.write_order
import shardkv.shell  # noqa: F401  # these three are only loaded here
