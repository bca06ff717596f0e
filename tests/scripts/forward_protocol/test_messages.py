"""Messages survive their encoding, and invalid ones raise ValueError and nothing else."""

import random
from contextlib import suppress
from typing import get_args

import pytest

from grapevine.allreduce.decision import AllReducePlan
from grapevine.scripts.forward.protocol import local_messages
from grapevine.scripts.forward.protocol import messages as m
from grapevine.scripts.forward.protocol.encoding import PREFIX, Message, decode, encode
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import join, split
from tests.nightly import nightly_except
from tests.wire.fuzzing import mutated

MARK = Fingerprint((0.1,), (1.0, 2.0), ((3.0, 4.0),))
COSTS = {5: m.CallCost(24, 1, 100.0, 3.0, 2.0, 2.0, 10.0, 1e6)}
ENTRY = m.LogEntry((2, 0), "call", MARK, {0: 3, 1: 3}, {0: 0, 1: 0}, False, 0.1, 0.2, join([b"a", b"b"]))
SHARDS = m.ShardReport((2, 0), "call", MARK, 5, {0: 3, 1: 3}, (1,), seconds=0.1, data=join([b"b"]))
EXAMPLES: list[Message] = [
    ENTRY,
    SHARDS,
    SHARDS._replace(size=2, data=bytes(8)),
    SHARDS._replace(size=1 << 20, data=b""),
    m.ComputeShards((2, 0), {0: 3, 1: 3}, (0, 1)),
    local_messages.StreamProgress(-1),
    m.NewEntry(
        AllReducePlan(1, 0, {0: 1.0, 1: 0.0}, (2,), (1 << 20, 0), "fp32"), m.Route({0: 0, 1: 0, 2: 2}), encode(ENTRY)
    ),
    SHARDS._replace(size=1 << 20, is_streamed=True, num_exact=2, group_size=2, data=b""),
    SHARDS._replace(size=1 << 20, is_streamed=True, offer=m.GroupOffer("cpu", "a", items=(("0", "ff"),)), data=b""),
    m.NewEntry(
        AllReducePlan(1, 0, {0: 1.0, 1: 1.0}, (), (1 << 20, 0), "fp32"),
        m.Route({0: 0, 1: 1}, (), True, m.GroupPlan(1, {0: "a", 1: "b"}, (("0", "ff"),))),
        encode(ENTRY),
    ),
    m.Replicate((2, 0), "it has hooks"),
    m.BroadcastWeights((2, 0)),
    m.FingerprintReport((2, 0), Fingerprint((0.1,), (1.0,), ((2.0,),))),
    m.ShardingPlan({5: {0: 1.0, 1: 2.0}}, {6: "short"}),
    m.PeerStatus((2, 0), (1, 1), (1, 1), costs=COSTS),
    m.PeerStatus((9, 0), (9, 0), (8, 1), has_ended=True, released=(1,)),
    m.Lease((1, 0), {0: 0, 1: 1, 2: 1}),
    m.LeaseEnd((1, 0), encode(ENTRY)),
    SHARDS._replace(is_copy=True),
    m.FetchEntries((1, 0)),
    m.FetchedEntries((3, 0), False, join([encode(ENTRY)])),
    m.StateRequest((2, 1)),
    m.StateOffer((2, 1), 100),
    m.SharedValue(1, False, b"order"),
    m.ProbeRequest(True),
    m.Probe(0, 0.5, bytes(10)),
    m.Notice("a sentence"),
    local_messages.ScriptRequest((2, 0), "entry", costs=COSTS, totals=local_messages.ScriptTotals(loss=1.0), data=b"x"),
    local_messages.DaemonReply(offer=m.StateOffer((2, 1), 100), save_after=(1,), data=b"x"),
]


def test_each_kind_of_message_has_an_example() -> None:
    assert {type(each) for each in EXAMPLES} == set(get_args(Message))


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_a_message_survives_its_encoding(message: Message) -> None:
    assert decode(encode(message)) == message
    assert type(decode(encode(message))) is type(message)


def test_a_division_keeps_its_order() -> None:
    owners = random.Random(0).sample(range(40), 40)
    entry = decode(encode(ENTRY._replace(shard_sizes=dict.fromkeys(owners, 3), sources=dict.fromkeys(owners, 0))))
    assert isinstance(entry, m.LogEntry)
    assert [*entry.shard_sizes] == owners


def test_the_entries_in_checkpoints_stay_readable() -> None:
    entry = bytes.fromhex(
        "ffffffff6f0000000a6d0a020400120463616c6c1a390a089a9999999999b93f1210000000000000f03f00000000000000401a120a1000000000000008400000"
        "000000001040212d431cebe2361a3f22080a020002120206062a080a020002120200003001399a9999999999b93f419a9999999999c93f01000000610100000062"
    )
    assert decode(entry) == ENTRY._replace(is_all_reduce=True)
    assert decode(bytes.fromhex("ffffffff060000005a040802100178")) == m.SharedValue(1, True, b"x")


def test_a_notice_can_name_any_file() -> None:
    assert decode(encode(m.Notice("can't read ä\udc80"))) == m.Notice("can't read ä\\udc80")


def test_parts_survive_joining() -> None:
    assert split(join([b"", b"abc", b""])) == [b"", b"abc", b""]
    with pytest.raises(ValueError, match="invalid"):
        split(join([b"abc"])[:-1])


def test_an_entry_needs_a_source_for_each_shard() -> None:
    with pytest.raises(ValueError, match="invalid"):
        decode(encode(ENTRY._replace(sources={0: 0})))


def damaged(message: Message, chance: random.Random) -> bytes:
    if isinstance(message, m.NewEntry | m.FetchedEntries) and chance.random() < 0.5:
        entry = damaged(ENTRY, chance)
        return encode(message._replace(data=entry if isinstance(message, m.NewEntry) else join([entry])))
    data = encode(message)
    if chance.random() < 0.1 or isinstance(message, local_messages.LocalMessage):
        place = chance.randrange(len(data))
        return data[:place] + chance.randbytes(1) + data[place + 1 :] * chance.randrange(2)
    end = 8 + int.from_bytes(data[4:8], "little")
    header = mutated("shared_calls", data[8:end], chance)
    return PREFIX + len(header).to_bytes(4, "little") + header + data[end:]


def is_valid(message: Message) -> bool:
    with suppress(ValueError):
        return decode(encode(message)) is not None
    return False


def fuzz(seed: int) -> None:
    """Only `decode` and `receive` may raise, and only ValueError. What a member sends afterwards must be valid."""
    chance, now = random.Random(seed), 0.0
    member = Member(chance.randrange(2), LeaderOptions(), host=0)
    peers = [slot for slot in range(3) if slot != member.slot]
    for peer in peers:
        member.link_up(peer, now)
        member.receive(peer, m.PeerStatus((2, 0), costs=COSTS), now)
    for _ in range(80):
        now += chance.choice((0.0, 0.01, 0.11))
        if chance.random() < 0.15:
            own = chance.choice(EXAMPLES[1:4])._replace(shards=(member.slot,))  # type: ignore[call-arg]
            is_up_to_date = chance.random() < 0.7
            member.ask(
                local_messages.ScriptRequest(
                    (2, 0), "entry", is_up_to_date=is_up_to_date, costs=COSTS, data=join([encode(own)] * is_up_to_date)
                ),
                now,
            )
        message = chance.choice([*EXAMPLES, *EXAMPLES[1:4], *EXAMPLES[7:8] * 4])
        with suppress(ValueError):
            data = damaged(message, chance) if chance.random() < 0.7 else encode(message)
            member.receive(chance.choice(peers), decode(data), now)
        member.tick(now)
        for _, sent in member.outbox:
            assert isinstance(sent, m.Probe) or is_valid(sent), sent
        member.outbox.clear()


@pytest.mark.parametrize("first", nightly_except(range(0, 200, 50), 0))
@pytest.mark.slow
def test_damaged_messages_raise_only_value_error(first: int) -> None:
    for seed in range(first, first + 50):
        fuzz(seed)
