"""A reader that reads no disk. Its options say what it does, in this order.

* `after`: wait until that file exists.
* `lines`: write that many numbered rows of a kilobyte.
* `then`: create that file, with its process id in it.
* `hangs`: never write again, and never end.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

from tests.support.waiting import until


def main(words: list[str]) -> int:
    options = json.loads(words[1])
    if "after" in options:
        until(Path(options["after"]).exists)
    for number in range(options.get("lines", 0)):
        os.write(1, json.dumps({"number": number, "filler": "x" * 1000}).encode() + b"\n")
    if "then" in options:
        (new := Path(options["then"] + ".new")).write_text(str(os.getpid()))
        new.rename(options["then"])
    while options.get("hangs"):
        signal.pause()
    return 0
