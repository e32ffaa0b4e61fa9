"""A pipe as a parent process may leave it: non-blocking, and often empty."""

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def hesitant_pipe(*pieces: bytes) -> Iterator[io.FileIO]:
    """Yield a non-blocking pipe. Each of `pieces`, and then the end, arrives only after a read has found it empty."""
    ours, theirs = os.pipe()
    os.set_blocking(ours, False)
    rest = list(pieces)

    class Reader(io.FileIO):
        def read(self, size=-1):
            if (data := super().read(size)) is None:
                if rest:
                    writer.write(rest.pop(0))
                else:
                    writer.close()
            return data

    with io.FileIO(theirs, "w") as writer, Reader(ours) as reader:
        yield reader
