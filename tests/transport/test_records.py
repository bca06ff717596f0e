"""Tests how peers send each other member records, which contain what a peer publishes about itself.

Records must arrive unchanged over each kind of connection. Invalid ones are dropped.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest

from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.members.digest import Digest
from grapevine.members.links import MAX_LINKS, LinkStatus
from grapevine.members.records import MAX_IN_MESSAGE, Closed, State, Tally
from grapevine.members.records import Member as Record
from grapevine.transport.link import MAX_MALFORMED, Link
from grapevine.transport.records import from_wire, to_wire
from grapevine.wire import gossip_pb2 as wire
from tests.transport.rig import PATIENCE_SECONDS, Rig

DIGEST = Digest(
    seconds=3.5,
    samples=400,
    samples_per_second=120.5,
    train_loss=0.5,
    neighbor_distance=0.125,
    computing=0.5,
    waiting=0.25,
    exchanging=0.125,
    mixing=0.0625,
    finished_fraction=0.75,
    max_staleness=3,
    closed_rounds={"quota": 5, "word": 7},
    waited_for={1: 0.25},
    closed_by={0: 0.5, 1: 0.5},
    waits_for=(1,),
    waits_seconds=12.5,
    links=(LinkStatus(1, "forwarded", "peer 2", 0.125, 0.25, 4.0),),
    history=(2.0, 1.0),
    page="127.0.0.1:9100",
)
RECORD = Record(
    0,
    incarnation=2,
    version=1_700_000_000_000,
    process=2**64 - 1,
    state=State.TRAINING,
    address="10.0.0.5:7000",
    round=12,
    broken_links=(1,),
    digest=DIGEST,
    age_seconds=0.25,
    revision=7,
    watch=3,
    checksums=tuple(range(32)),
)


@pytest.fixture(params=["memory", "grpc"])
async def rig(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    rig = Rig(request.param)
    yield rig
    await rig.stop()


async def test_records_arrive_unchanged(rig: Rig) -> None:
    a, b = await rig.pair()
    other = RECORD._replace(slot=1, digest=DIGEST._replace(closed_rounds={}))
    assert a.transport.send_members(1, [RECORD, other], at_once=True)
    await b.recorder.until(lambda: len(b.recorder.members) == 2)
    assert b.recorder.members == [(0, RECORD), (0, other)]
    assert not a.transport.send_members(0, [RECORD], at_once=True), "there is no such link"


async def test_only_urgent_records_are_queued_behind_other_messages(rig: Rig) -> None:
    a, b = await rig.pair()
    for round in range(3):
        assert a.transport.send_closed(1, Closed(0, round))
        assert not a.transport.send_members(1, [RECORD], at_once=False), "the message has not been written yet"
    assert a.transport.send_members(1, [RECORD], at_once=True)
    await b.recorder.until(lambda: len(b.recorder.members) == 1)
    assert len(b.recorder.closed) == 3
    async with asyncio.timeout(PATIENCE_SECONDS):
        while not a.transport.send_members(1, [RECORD], at_once=False):
            await asyncio.sleep(0.001)


async def test_invalid_records_are_dropped_and_counted(rig: Rig) -> None:
    a, b = await rig.pair()
    link = vars(a.transport)["_links"][1]
    assert isinstance(link, Link)
    bad = [
        to_wire([RECORD._replace(slot=2)]),
        to_wire([RECORD, RECORD._replace(digest=DIGEST._replace(computing=math.nan))]),
        wire.Members(members=[wire.Member(slot=1, state=wire.STATE_UNSPECIFIED)]),
        to_wire([RECORD] * (MAX_IN_MESSAGE + 1)),
    ]
    for message in bad * MAX_MALFORMED:
        link.control.put(wire.ControlMessage(members=message))
    await b.recorder.until(lambda: len(b.recorder.dropped) == 4 * MAX_MALFORMED)
    assert set(b.recorder.dropped) == {"member"}
    assert b.recorder.members == [(0, RECORD)] * MAX_MALFORMED, "the valid records of a message are accepted"
    assert b.recorder.links == [(0, "up")], (
        "the link stays open, because a peer may forward an invalid record of another one"
    )
    a.transport.send_closed(1, Closed(0, 9))
    await b.recorder.until(lambda: b.recorder.closed == [(0, Closed(0, 9))])


async def test_only_valid_tallies_arrive(rig: Rig) -> None:
    a, b = await rig.pair()
    valid = Tally(0, 2, 5, 20, 6.5)
    for tally in (valid._replace(rate=math.nan), valid._replace(peer=1 << 30), valid._replace(rounds=0), valid):
        assert a.transport.send_tally(1, tally)
    assert await vars(a.transport)["_links"][1].control.is_alive(PATIENCE_SECONDS)
    assert b.recorder.tallies == [valid]


async def test_a_closed_message_arrives_with_its_other_peers_unless_one_does_not_exist(rig: Rig) -> None:
    a, b = await rig.pair()
    for others in ((0, 1 << 16), (0,)):
        assert a.transport.send_closed(1, Closed(1, 4, others=others))
    await b.recorder.until(lambda: bool(b.recorder.closed))
    assert (b.recorder.closed, b.recorder.dropped) == ([(0, Closed(1, 4, others=(0,)))], ["closed"])


async def test_a_batch_of_closed_messages_arrives_up_to_an_invalid_one(rig: Rig) -> None:
    a, b = await rig.pair()
    with mock.patch.object(b.recorder, "on_closed") as on_closed:
        assert a.transport.send_closed(1, Closed(0, 4), Closed(1, 3), Closed(1 << 30, 3))
        assert await vars(a.transport)["_links"][1].control.is_alive(PATIENCE_SECONDS)
    assert on_closed.mock_calls == [mock.call(0, Closed(0, 4)), mock.call(0, Closed(1, 3))]


@pytest.mark.parametrize(
    "values", [{"age_seconds": -1.0}, {"checksums": (1,)}, {"digest": Digest(history=(1.0,) * 65)}]
)
def test_an_invalid_copy_of_a_valid_record_is_dropped(values: dict[str, Any]) -> None:
    assert from_wire(to_wire([RECORD, RECORD._replace(**values)]), 2) == [RECORD]


def test_fields_of_a_later_version_are_ignored() -> None:
    later = to_wire([RECORD]).SerializeToString() + b"\xfa\x3f\x03new"  # field 127 of Members, with 3 bytes
    parsed = wire.Members.FromString(later)
    assert from_wire(parsed, 2) == [RECORD]


def test_a_record_contains_all_reasons_for_closing_a_round() -> None:
    reasons = {str(reason): 1 + i for i, reason in enumerate(CloseReason)}
    [back] = from_wire(to_wire([RECORD._replace(digest=DIGEST._replace(closed_rounds=reasons))]), 2)
    assert back.digest.closed_rounds == reasons


def test_reasons_without_a_protobuf_field_are_left_out() -> None:
    [back] = from_wire(to_wire([RECORD._replace(digest=DIGEST._replace(closed_rounds={"quota": 5, "whim": 1}))]), 2)
    assert back.digest.closed_rounds == {"quota": 5}


@pytest.mark.parametrize(
    "links",
    [
        (LinkStatus(2, "direct"),),
        (LinkStatus(1, "other"),),
        (LinkStatus(1, "forwarded", "two\nlines"),),
        (LinkStatus(1, "direct", "", -1.0),),
        (LinkStatus(1, "direct", exchanges_per_second=float("inf")),),
        (LinkStatus(1, "direct", staleness_rounds=-1.0),),
        (LinkStatus(1, "direct"),) * (MAX_LINKS + 1),
    ],
)
def test_a_record_with_invalid_links_is_dropped(links: tuple[LinkStatus, ...]) -> None:
    assert from_wire(to_wire([RECORD._replace(digest=DIGEST._replace(links=links))]), 2) == []


def test_a_repeated_conversion_sees_every_change() -> None:
    changes: list[dict[str, Any]] = [{}, {"age_seconds": 7.0}, {"age_seconds": 0.0}, {"checksums": (1,) * 32}, {}]
    for change in changes:
        record = RECORD._replace(**change)
        assert from_wire(to_wire([record]), 2) == [record]
    assert not from_wire(to_wire([RECORD]), 1)  # it names peer 1
