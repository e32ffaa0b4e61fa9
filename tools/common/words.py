"""Numbers and lists as words of a sentence."""

from collections.abc import Iterable


def pluralize(number: int, one: str, several: str = "") -> str:
    """Format a number with its noun: "1 shard", "2 shards"."""
    return f"{number} {noun_for(number, one, several)}"


def noun_for(number: int, one: str, several: str = "") -> str:
    """Return the form of a noun that fits `number`: "shard", "shards"."""
    return one if number == 1 else several or one + "s"


def join_words(names: Iterable[object], word: str = "and") -> str:
    """Join words as in a sentence: "a, b and c"."""
    *first, last = [*map(str, names)] or [""]
    return f"{', '.join(first)} {word} {last}" if first else last
