"""A batch of puts has the same bytes, and the same effects, as any other transaction with these steps."""

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.raftlog.codec import CodecError
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_STEPS
from shardkv.wire.protocol import Check, GetStep, SetStep, Transact, decode_command, encode_command
from shardkv.wire.put_batches import decode_puts, encode_puts

KEYS = st.sampled_from([0, 1, 23, 24, 255, 256, MAX_KEY_BYTES]).flatmap(lambda n: st.binary(min_size=n, max_size=n))
VALUES = st.sampled_from([0, 23, 24, 255, 256, 65535]).map(bytes) | st.binary(max_size=5)
STEP = SetStep(b"k", b"v")


@pytest.mark.medium
@settings(max_examples=50, deadline=None)
@given(st.dictionaries(KEYS, VALUES, min_size=1, max_size=5), st.none() | st.integers(1, 1 << 40))
def test_a_batch_is_encoded_and_decoded_like_any_transaction(values: dict[bytes, bytes], ttl_ms: int | None) -> None:
    command = Transact((), tuple(SetStep(key, value, ttl_ms) for key, value in values.items()))
    data = encode_puts(list(values), values, ttl_ms)
    assert data == encode_command(command)
    assert repr(decode_puts(data)) == repr(command if ttl_ms is None else None)


@pytest.mark.parametrize("count", [23, 24, 255, 256, MAX_STEPS])
def test_a_batch_may_have_as_many_steps_as_a_transaction(count: int) -> None:
    command = Transact((), (STEP,) * count)
    assert decode_puts(encode_puts([b"k"] * count, {b"k": b"v"}, None)) == command


@pytest.mark.parametrize(
    "command",
    [
        Transact((), ()),
        Transact((), (STEP,) * (MAX_STEPS + 1)),
        Transact((), (SetStep(bytes(MAX_KEY_BYTES + 1), b""),)),
        Transact((), (SetStep(b"k", bytes(1 << 16)),)),
        Transact((), (GetStep(b"k"), STEP)),
        Transact((), (STEP._replace(ttl_ms=5), STEP)),
        Transact((Check(b"k"),), (STEP,)),
        Transact((), (STEP,), (STEP,)),
    ],
)
def test_anything_else_is_left_to_the_general_decoder(command: Transact) -> None:
    assert decode_puts(encode_command(command)) is None


@pytest.mark.medium
def test_no_changed_byte_makes_the_two_decoders_differ() -> None:
    data = encode_command(Transact((), (STEP, SetStep(b"\xf6\x80", b"\xf6\x84\x02"), SetStep(b"", bytes(24)))))
    taken = 0
    for at in range(len(data) + 1):
        for new in (b"", *(bytes([byte]) for byte in range(256))):
            for changed in (data[:at] + new + data[at + 1 :], data[:at] + new + data[at:], data[:at] + new + data[-2:]):
                if (found := decode_puts(changed)) is not None:
                    general = None
                    with suppress(CodecError):
                        general = decode_command(changed)
                    assert found == general, changed
                    taken += 1
    assert taken > 1000
