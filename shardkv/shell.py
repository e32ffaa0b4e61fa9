"""Commands that we print for people to paste into a shell. `command` builds every one that has a variable part.

Messages put a command between backticks, and may be squeezed into one line. So a command never contains a backtick, an
unprintable character, or two spaces in a row, whatever its arguments contain.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

CommandArgument = str | bytes | int | os.PathLike[str]


def command(
    start: str | Sequence[str],
    /,
    *arguments: CommandArgument,
    **options: CommandArgument | Sequence[CommandArgument] | None,
) -> str:
    """Build one line for a POSIX shell: `command("shardkv peer start", name, dir=folder)`.

    `start` is shell text, or a list of words as `subprocess` takes it. An option's name has `_` for `-`, and may end
    with one, as in `from_`. True gives a flag, None and False leave the option out, and a list or tuple repeats it.

    Pass paths as `Path`: one that begins with a dash gets `./`. If another argument begins with a dash, all arguments
    come last, after `--`. No program can be given a zero byte, so pass such keys in hex.
    """
    named: list[str] = []
    for name, given in options.items():
        named += _option_words(name, given)
    texts = [_word_text(argument) for argument in arguments]
    positional = [_shell_quote(text) for text in texts]
    if any(text.startswith("-") for text in texts):  # it would be taken for an option
        words = [*named, "--", *positional]
    else:
        words = [*positional, *named]
    head = [start] if isinstance(start, str) else map(_shell_quote, start)
    return " ".join([*head, *words]).strip()  # `start` is "" if only the end of a command is wanted


def _option_words(name: str, given: CommandArgument | Sequence[CommandArgument] | None) -> list[str]:
    """Return the shell text for each occurrence of one option of `command`."""
    option = "--" + name.rstrip("_").replace("_", "-")
    values = [given] if given is None or isinstance(given, str | bytes | int | os.PathLike) else given
    words = []
    for value in values:
        if value is True:
            words.append(option)
        elif value is not None and value is not False:  # 0 and "" are values
            text = _word_text(value)
            separator = "=" if text.startswith("-") else " "  # as a word of its own, it would look like an option
            words.append(option + separator + _shell_quote(text))
    return words


def wrap_paragraph(text: str, width: int, first: str = "", rest: str = "") -> list[str]:
    """Wrap a paragraph into lines, indented by `first` and `rest`. A command between backticks stays in one line."""
    lines: list[str] = []
    for space, word in re.findall(r"(\s*)((?:(?<![^\s(])`[^`]*`|\S)+)", text):
        gap = " " * len(space)
        if not lines:
            lines.append(first + gap + word)
        elif len(lines[-1] + gap + word) <= width:
            lines[-1] += gap + word
        else:
            lines.append(rest + word)
    return lines


def _word_text(word: CommandArgument) -> str:
    if isinstance(word, int):
        return str(word)
    text = os.fsdecode(word)
    # A leading "-" would be taken for an option. Quotes do not protect "~", because shardkv expands it itself.
    return f"./{text}" if isinstance(word, os.PathLike) and text.startswith(("-", "~")) else text


def _shell_quote(text: str) -> str:
    if re.fullmatch(r"(?!=)[\w@%+=:,./-]+", text):  # zsh expands a leading =
        return text
    if text.isprintable() and "`" not in text:
        return "'" + re.sub("(?<= ) ", "'' ", text.replace("'", r"'\''")) + "'"
    # Debian's sh does not know $'...'. Only newlines at the end need that form, because $(...) drops them.
    body = text.rstrip("\n")
    # `printf` would take a leading dash for an option.
    escaped = re.sub(rb"^-|[^\w./-]", lambda found: b"\\%03o" % found[0][0], os.fsencode(body)).decode()
    return f"\"$(printf '{escaped}')\"" + r"$'\n'" * (len(text) - len(body))
