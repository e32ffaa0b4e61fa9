"""The old and the new value of a write, as the table of calls shows them."""

import re
from hashlib import sha256
from itertools import product

import pytest

from shardkv.raftlog.net.access import Role
from shardkv.tools.inspect.report.redaction import TokenRedactor
from shardkv.tools.inspect.text.call_values import MAX_KEPT_BYTES, show_change
from shardkv.tools.testkit.harness.call_arguments import bounded_copy, keys_in_copy
from shardkv.tools.testkit.sim_cluster.tcp import TOKENS_BY_ROLE

TOKEN, OTHER_TOKEN = (sha256(seed).hexdigest() for seed in (b"one", b"other"))
LONG = b"x" * 100
NOT_COMPARED = "; the rest was not compared)"


def shown(old, new, hide=str):
    return show_change(*((value[:MAX_KEPT_BYTES], len(value)) for value in (old, new)), hide)


@pytest.fixture
def hide(tmp_path, monkeypatch):
    """What hides the tokens of a real cluster. It knows `TOKEN`, and has to suspect all others."""
    monkeypatch.setenv("SHARDKV_TOKEN", TOKEN)
    return TokenRedactor([tmp_path], "").hide


@pytest.mark.parametrize(
    ("old", "new", "texts"),
    [
        (b"x" * 39 + b"y", b"x" * 39 + b"z", ("x" * 39 + "y", "x" * 39 + "z")),
        (b"y" + LONG, b"z", (f"y{'x' * 39}... (101 bytes)", "z")),
        (LONG + b"paid", LONG + b"open", (f"...{'x' * 14}paid (104 bytes)", f"...{'x' * 14}open (104 bytes)")),
        (LONG, LONG + b"\n!", (f"...{'x' * 14} (100 bytes)", f"...{'x' * 14}\\n! (102 bytes)")),
        (LONG + b"y" * 999, LONG, (f"...{'x' * 14}{'y' * 26}... (1,099 bytes)", f"...{'x' * 14} (100 bytes)")),
        (bytes(50) + b"\1", bytes(50) + b"\2", (f"0x...{'00' * 7}01 (51 bytes)", f"0x...{'00' * 7}02 (51 bytes)")),
        (LONG, LONG, (f"{'x' * 40}... (100 bytes)",) * 2),
    ],
)
def test_values_are_shown_from_just_before_their_first_difference(old, new, texts):
    assert shown(old, new) == texts


def test_a_difference_at_any_place_is_shown_or_explained():
    for at in range(MAX_KEPT_BYTES + 5):
        old, new = shown(b"x" * at + b"Y" + LONG, b"x" * at + b"Z" + LONG)
        assert ("Y" in old and "Z" in new) == (at < MAX_KEPT_BYTES) != new.endswith(NOT_COMPARED)
    assert shown(LONG * 4, LONG * 5)[1].endswith(f"(the first 400 bytes are equal{NOT_COMPARED}")
    assert shown(LONG * 4, LONG * 4)[1].endswith("... (400 bytes)")


def test_bytes_that_are_replaced_by_their_own_hex_have_no_hidden_part():
    assert shown(b"\0\xff", b"0x00ff") == ("0x00ff", "0x00ff (one is binary, the other is text)")


def test_a_newline_that_is_replaced_by_its_escape_is_not_called_hidden():
    assert shown(b"a\nb", b"a\\nb")[1].endswith("(they differ, but look alike here)")


def test_a_difference_within_tokens_is_only_mentioned(hide):
    old, new = (f"token {token} ".encode() for token in (TOKEN, OTHER_TOKEN))
    assert shown(old, new, hide) == ("token (hidden) ", "token (hidden)  (they differ only in a hidden part)")
    assert shown(old + LONG * 5, new + LONG * 5, hide)[1].endswith(f"differ only in a hidden part{NOT_COMPARED}")
    assert ["paid" in text for text in shown(old + LONG + b"paid", new + LONG + b"open", hide)] == [True, False]
    assert shown(LONG + b"a" * 20 + b"1", LONG + b"a" * 20 + b"2", hide)[1].endswith("first difference is hidden)")


@pytest.mark.parametrize("kind", ["known", "issued", "decimal", "simulated"])
def test_no_digit_of_a_token_in_a_text_is_shown_wherever_it_is_cut(kind, hide, monkeypatch):
    token = {"known": TOKEN, "issued": OTHER_TOKEN, "decimal": "31415926535897" + OTHER_TOKEN[14:]}.get(kind)
    if token is None:
        monkeypatch.setenv("SHARDKV_TOKEN", text := TOKENS_BY_ROLE[Role.ADMIN].text)
        token, hide = text[-64:], TokenRedactor([], "").hide
    for at in range(MAX_KEPT_BYTES + 1):
        value = b"x" * at + f"Y{token}Y".encode()
        # The first difference lies just before the token, at its start, within it, or just after it.
        within = value[: at + 33] + b"0" * 32 + b"Y"
        for other in (value.replace(b"Y", b"Z"), value[: at + 1] + b"Z", value[:-1] + b"Z", within):
            text = shown(value, other, hide)[0]
            assert re.fullmatch(r"[xY.]*", re.sub(r" \(\d+ bytes\)|\(h?i?d?d?e?n?\)?|h?i?d?d?e?n?\)", "", text)), text


@pytest.mark.medium
@pytest.mark.parametrize("token", [bytes.fromhex(TOKEN), TOKEN.encode()], ids=["bytes", "digits"])
def test_no_byte_of_a_token_in_a_binary_value_is_shown_wherever_it_is_cut(token, monkeypatch):
    monkeypatch.setenv("SHARDKV_TOKEN", TOKEN)
    hide = TokenRedactor([], "").hide
    for at in range(1, MAX_KEPT_BYTES + 1):
        text = shown(bytes(at) + token, bytes(at + 70), hide)[0]
        assert re.fullmatch(r"0x[0.]*(\(hidden\)\.*)?( \(\d+ bytes\))?", text), text


def test_a_key_that_is_too_long_to_be_kept_is_not_listed():
    assert keys_in_copy(bounded_copy(["a", "x" * (MAX_KEPT_BYTES - 5) + TOKEN])) == []
    assert keys_in_copy(bounded_copy("x" * (MAX_KEPT_BYTES - 5) + TOKEN)) == []


def test_eight_digits_of_a_token_are_found_wherever_they_stand(monkeypatch) -> None:
    monkeypatch.setenv("SHARDKV_TOKEN", token := sha256(b"a token").hexdigest())
    hide = TokenRedactor([], "").hide
    for start, before, after in product(range(len(token) - 7), range(11), (0, 1, 8)):
        fragment = token[start : start + 8].upper()
        if before or after or not fragment.isdecimal():  # a short number is never hidden
            assert hide("f" * before + fragment + "f" * after) == "(hidden)"
    assert hide(seven := f"0000{token[:7]}0000") == seven
