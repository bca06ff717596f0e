"""Tests the compression of control messages."""

import zlib
from random import Random

import pytest

from grapevine.transport.deflate import MAX_BYTES, MAX_PART_BYTES, WINDOW_BITS, Deflater, Inflater
from grapevine.transport.handshake import MAX_CONTROL_BYTES, parse_control
from grapevine.transport.records import to_wire
from grapevine.wire import gossip_pb2 as wire
from tests.transport.rig import Rig
from tests.transport.test_records import RECORD


def test_messages_of_any_size_arrive_unchanged_and_within_the_limit() -> None:
    deflater, inflater, random = Deflater(), Inflater(), Random(0)
    for size in (0, 11, 12, 500, MAX_PART_BYTES, 20_000, MAX_BYTES - 8, MAX_BYTES, MAX_CONTROL_BYTES - 8, 30):
        for data in (random.randbytes(size), bytes(size)):
            part, other = wire.Part(data=data), wire.Verdict(tensors=data)
            for message in (wire.ControlMessage(part=part), wire.ControlMessage(verdict=other)):
                parsed = parse_control(sent := deflater.serialize(message))
                assert parsed is not None
                assert (inflater.inflate(parsed.deflated) if parsed.deflated else sent) == message.SerializeToString()


def test_a_record_costs_little_more_than_its_changes() -> None:
    deflater = Deflater()
    first, second = (wire.ControlMessage(members=to_wire([RECORD._replace(version=each)])) for each in (1, 2))
    assert len(deflater.serialize(first)) > 100
    assert len(deflater.serialize(second)) < 16


def _deflated(data: bytes, mode: int = zlib.Z_SYNC_FLUSH) -> bytes:
    stream = zlib.compressobj(wbits=-WINDOW_BITS)
    return (stream.compress(data) + stream.flush(mode)).removesuffix(b"\x00\x00\xff\xff")


@pytest.mark.parametrize(
    "data",
    [b"\xff" * 20, _deflated(bytes(10 * MAX_CONTROL_BYTES)), _deflated(b"", zlib.Z_FINISH)],
    ids=["damaged", "too long", "end of the stream"],
)
async def test_an_invalid_compressed_message_closes_the_link(data: bytes) -> None:
    rig = Rig("memory")
    try:
        a, b = await rig.pair()
        vars(a.transport)["_links"][1].control.queue.append(wire.ControlMessage(deflated=data).SerializeToString())
        a.transport.send(1, b"later")
        await b.recorder.until(lambda: (0, "it sent an invalid compressed message") in b.recorder.links)
        assert (b.recorder.dropped, b.recorder.messages) == (["control"], [])
    finally:
        await rig.stop()
