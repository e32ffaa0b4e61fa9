"""The `source` of cluster.toml. `inspect` needs it without the manifest, which is slow to import."""

from __future__ import annotations

from typing import NamedTuple


class Origin(NamedTuple):
    """`Manifest.source` in parts: where the first keys of a cluster come from.

    kind     name                            number
    folder   the hash of its state
    restore  the digest of the backup        the floor of versions
    import   the id of the exported cluster  the last configuration that the exports know of

    The kind is "" if the cluster waits for no keys.
    """

    kind: str
    name: str
    number: int = 0

    @classmethod
    def parse(cls, source: str) -> Origin:
        """The inverse of `str`."""
        match source.split(":"):
            case ["restore" | "import" as kind, name, number] if number.isdecimal():
                return cls(kind, name, int(number))
        return cls("folder" if source else "", source)

    def __str__(self) -> str:
        return self.name if self.kind in ("", "folder") else f"{self.kind}:{self.name}:{self.number}"
