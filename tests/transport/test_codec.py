"""Tests the encoding of frames, in which peers send the parts of a vector. Invalid frames must be refused."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.transport.base import ExchangeKey
from grapevine.transport.codec import (
    FRAME_BYTES,
    HEADER_BYTES,
    Assembly,
    DType,
    Frame,
    Malformed,
    decode,
    encode_frames,
)

U64 = st.integers(0, 2**64 - 1)
KEYS = st.builds(ExchangeKey, U64, st.integers(0, 2**32 - 1))


@pytest.mark.slow
@given(KEYS, U64, st.binary(min_size=1, max_size=200))
def test_a_decoded_frame_equals_the_encoded_one(key: ExchangeKey, tag: int, payload: bytes) -> None:
    (message,) = encode_frames(key, tag, memoryview(payload))
    assert decode(message, tag) == Frame(key, len(payload), 0, memoryview(payload))
    assert decode(message, tag ^ 1) == Malformed("tag")


def test_a_buffer_accepts_only_frames_of_its_dtype() -> None:
    key, piece = ExchangeKey(0, 0), memoryview(b"abcd")
    (message,) = encode_frames(key, 1, piece, DType.BYTES)
    frame = decode(message, 1)
    assert frame == Frame(key, 4, 0, piece, DType.BYTES)
    assert isinstance(frame, Frame)
    buffer = bytearray(4)
    assert Assembly(memoryview(buffer)).add(frame) == "dtype"
    assert buffer == bytes(4)
    assert Assembly(memoryview(buffer), DType.BYTES).add(frame) is None
    assert buffer == b"abcd"


@given(st.binary(max_size=300), U64)
def test_decoding_random_bytes_never_raises(noise: bytes, tag: int) -> None:
    assert isinstance(decode(noise[: HEADER_BYTES - 1], tag), Malformed)
    decode(tag.to_bytes(8, "little") + noise, tag)


def test_a_payload_of_several_frames_fills_its_buffer() -> None:
    payload = bytes(range(256)) * (FRAME_BYTES // 256) + b"tail"
    messages = list(encode_frames(ExchangeKey(3, 1), 9, memoryview(payload)))
    assert [len(message) - HEADER_BYTES for message in messages] == [FRAME_BYTES, 4]
    buffer = bytearray(len(payload))
    assembly = Assembly(memoryview(buffer))
    for message in messages:
        frame = decode(message, 9)
        assert isinstance(frame, Frame)
        assert assembly.add(frame) is None
    assert assembly.is_complete
    assert buffer == payload


def test_a_buffer_refuses_frames_out_of_order_and_stays_unchanged() -> None:
    def piece(total: int, offset: int, text: bytes) -> Frame:
        return Frame(ExchangeKey(0, 0), total, offset, memoryview(text))

    buffer = bytearray(8)
    assembly = Assembly(memoryview(buffer))
    assert assembly.add(piece(12, 0, b"abcd")) == "size"
    assert assembly.add(piece(8, 4, b"abcd")) == "order"
    assert buffer == bytes(8)
    assert assembly.add(piece(8, 0, b"abcd")) is None
    assert assembly.add(piece(8, 0, b"abcd")) == "order"
    assert assembly.add(piece(8, 4, b"efgh")) is None
    assert assembly.add(piece(8, 4, b"zzzz")) == "duplicate"
    assert buffer == b"abcdefgh"


def test_an_empty_payload_has_one_frame() -> None:
    (message,) = encode_frames(ExchangeKey(0, 0), 1, memoryview(b""))
    frame = decode(message, 1)
    assert isinstance(frame, Frame)
    assembly = Assembly(memoryview(bytearray()))
    assert assembly.add(frame) is None
    assert assembly.is_complete
