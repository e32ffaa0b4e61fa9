"""Small programs that save a file, right and wrong ones. Sweeps and real signals must agree about them."""

import atexit
import csv
import gzip
import json
import os
import pickle
import sqlite3
from collections.abc import Callable
from contextlib import closing, contextmanager
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

OLD, NEW = ["old"], [f"n{number}" for number in range(400)]  # less than a buffer, and less than a page


class Saver(NamedTuple):
    """A program, the reader of its file, and the kinds of fault that break it."""

    save: Callable
    load: Callable
    broken_by: tuple

    def setup(self):
        self.save(OLD)

    def action(self):
        self.save(NEW)

    def check(self):
        assert self.load() in (OLD, NEW)


SAVERS = {}


def saver(load, *broken_by):
    def register(save):
        SAVERS[save.__name__] = Saver(save, load, broken_by)
        return save

    return register


def from_json():
    return json.loads(Path("f").read_text())


def from_gzip():
    return json.loads(gzip.decompress(Path("f").read_bytes()))


def from_lines():
    return Path("f").read_text().split()


def from_pickle():
    return list(pickle.loads(Path("f").read_bytes()))  # noqa: S301


def from_log():
    assert Path("f").read_text().endswith("\n"), "half a record"
    return from_lines()[:1]


def from_database():
    with closing(sqlite3.connect("f")) as db:
        return [word for (word,) in db.execute("SELECT * FROM words")]


def load_unless_locked():
    assert not Path("lock").exists()
    return from_json()


@contextmanager
def renamed_anyway(mode="w", opener=open):
    file = opener("f.new", mode)
    try:
        yield file
    finally:
        file.close()
        os.replace("f.new", "f")


@saver(from_json)
def rename(words):
    with open("f.new", "w") as file:
        json.dump(words, file)
    os.replace("f.new", "f")


@saver(from_json, "interrupt", "kill")
def overwrite(words):
    with open("f", "w") as file:
        json.dump(words, file)


@saver(from_json, "interrupt")
def dump_json(words):
    with renamed_anyway() as file:
        json.dump(words, file)


@saver(from_gzip, "interrupt")
def dump_compressed(words):
    with renamed_anyway("wt", gzip.open) as file:
        json.dump(words, file)


@saver(from_json, "interrupt")
def compute_the_argument(words):
    with renamed_anyway() as file:
        file.write(json.dumps(words, indent=0))


@saver(from_json, "interrupt")
def compute_then_write(words):
    with renamed_anyway() as file:
        text = json.dumps(words, indent=0)
        file.write(text)


@saver(from_lines, "interrupt")
def write_csv(words):
    with renamed_anyway() as file:
        csv.writer(file).writerows([word] for word in words)


@saver(from_pickle, "interrupt")
def dump_pickle(words):
    numbers = {word: Fraction(1) for word in words}
    with renamed_anyway("w+b") as file:
        pickle.dump(numbers, file)


@saver(from_lines, "interrupt")
def write_generated_lines(words):
    with renamed_anyway("wb") as file:
        file.writelines(f"{word}\n".encode() for word in words)


@saver(from_lines)
def write_ready_lines(words):
    """Python runs no signal handler between the `try` and the last line."""
    lines = [f"{word}\n" for word in words]
    file = open("f.new", "w")
    try:
        file.writelines(lines)
    finally:
        file.close()
        os.replace("f.new", "f")


@saver(from_log, "interrupt")
def print_records(words):
    """`print` writes the newline apart, and runs signal handlers before it."""
    with open("f", "a") as file:
        for word in words:
            print(word, file=file)


@saver(from_log)
def write_records(words):
    with open("f", "a") as file:
        for word in words:
            file.write(f"{word}\n")


@saver(load_unless_locked, "kill")
def unlock_at_exit(words):
    atexit.register(Path("lock").unlink, missing_ok=True)
    Path("lock").touch()
    rename(words)
    Path("lock").unlink()


@saver(from_database)
def commit(words):
    with closing(sqlite3.connect("f")) as db, db:
        db.execute("PRAGMA synchronous=OFF")
        db.execute("CREATE TABLE IF NOT EXISTS words (word)")
        db.execute("DELETE FROM words")
        db.executemany("INSERT INTO words VALUES (?)", zip(words))


MISSED = {("compute_then_write", "interrupt")}
"""What real signals find, and sweeps do not. docs/reference/check-crashes.md describes it."""
