"""Tests that the record of each member reaches all peers, despite lost messages, broken connections and restarts.

A member record contains what a peer publishes about itself. Peers forward the records of others.
"""

import math
import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine.members.anomaly import Screened
from grapevine.members.digest import MAX_AGE_SECONDS, MAX_SHARES, RECORDS_A_SECOND, publish_every
from grapevine.members.records import (
    MAX_BROKEN_LINKS,
    MAX_EPOCH,
    MAX_IN_MESSAGE,
    MAX_VERSION,
    Member,
    Members,
    NewRecord,
    Proposal,
    State,
    invalid_member_field,
)
from grapevine_topology import Topology, build
from tests.gossip.records import record

TICK = 0.25


@dataclass
class Cluster:
    """Several peers that exchange member records. The test delivers the messages at once. The peers' clocks differ, as on real machines.

    cut: the pairs of peers whose connection is broken. carried: how many records were sent so far."""

    graph: Topology
    now: float = 0.0
    all: list[Members] = field(default_factory=list)
    cut: set[frozenset[int]] = field(default_factory=set)
    carried: int = 0

    def __post_init__(self) -> None:
        for peer in range(self.graph.num_peers):
            self.all.append(Members(peer, self.graph.num_peers))
            self.all[peer].neighbors = self.graph.neighbors
        for i, j in self.graph.edges:
            self.link(i, j)

    def clock(self, peer: int) -> float:
        return self.now + 1000.0 * peer

    def link(self, i: int, j: int) -> None:
        self.all[i].link_up(j)
        self.all[j].link_up(i)

    def sever(self, i: int, j: int) -> None:
        self.cut.add(frozenset((i, j)))
        self.all[i].link_down(j)
        self.all[j].link_down(i)

    def heal(self, i: int, j: int) -> None:
        self.cut.remove(frozenset((i, j)))
        self.link(i, j)

    def publish(self, peer: int, round: int = 0) -> None:
        broken = tuple(j for j in self.graph.neighbors(peer) if frozenset((peer, j)) in self.cut)
        own = self.all[peer].own._replace(state=State.TRAINING, round=round, broken_links=broken)
        self.all[peer].publish(own, self.clock(peer))

    def tick(self, refuses: float = 0.0, generator: random.Random | None = None) -> None:
        """Let each peer send its neighbours the records that they do not have yet.

        refuses: the fraction of messages that can't be sent, as if the queue of the connection were full."""
        self.now += TICK
        for i, members in enumerate(self.all):
            for j in self.graph.neighbors(i):
                sent = members.unsent(j, self.clock(i))
                assert len(sent) <= MAX_IN_MESSAGE
                if (
                    not sent
                    or frozenset((i, j)) in self.cut
                    or (generator is not None and generator.random() < refuses)
                ):
                    continue
                self.carried += len(sent)
                members.sent(j, sent)
                self.all[j].merge(i, sent, self.clock(j))

    def agreed(self) -> bool:
        """Return whether each peer has the newest record of every peer."""
        newest = {i: members.own.version for i, members in enumerate(self.all)}
        return all({i: held.member.version for i, held in members.held.items()} == newest for members in self.all)


@pytest.mark.parametrize("name", ["ring", "torus", "complete", "star", "exponential", "random-regular"])
def test_all_records_reach_all_peers_and_their_ages_are_right(name: str) -> None:
    cluster = Cluster(build(name, 9, seed=1))
    for peer in range(9):
        cluster.publish(peer)
    ticks = 0
    while not cluster.agreed():
        cluster.tick()
        ticks += 1
        assert ticks <= 9
    for i, members in enumerate(cluster.all):
        for held in members.held.values():
            # All records were published at time 0.
            assert held.published_at == pytest.approx(cluster.clock(i) - cluster.now)
    cluster.tick()  # in the last call, some peers received records that they still have to forward
    before = cluster.carried
    cluster.tick()
    assert cluster.carried == before, "nothing is sent twice"


def test_in_a_complete_graph_no_record_is_forwarded() -> None:
    cluster = Cluster(build("complete", 8))
    for peer in range(8):
        cluster.publish(peer)
    for _ in range(4):
        cluster.tick()
    assert cluster.agreed()
    assert cluster.carried == 8 * 7
    cluster.sever(0, 1)
    cluster.publish(0)
    for _ in range(4):
        cluster.tick()
    assert cluster.agreed(), "other peers forward the record past the broken link"


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(seed=st.integers(0, 10**6), refuses=st.sampled_from([0.0, 0.5, 0.9]))
def test_the_newest_records_arrive_despite_full_queues_and_broken_links(seed: int, refuses: float) -> None:
    generator = random.Random(seed)
    cluster = Cluster(build("random-regular", 8, seed=seed % 7))
    for step in range(40):
        cluster.publish(generator.randrange(8), round=step)
        edge = cluster.graph.edges[generator.randrange(len(cluster.graph.edges))]
        if frozenset(edge) in cluster.cut:
            cluster.heal(*edge)
        elif generator.random() < 0.3:
            cluster.sever(*edge)
        cluster.tick(refuses, generator)
    for i, j in list(map(tuple, cluster.cut)):
        cluster.heal(i, j)
    for peer in range(8):
        cluster.publish(peer, round=99)
    for _ in range(12):
        cluster.tick()
    assert cluster.agreed()
    assert all(held.member.round == 99 for members in cluster.all for held in members.held.values())


def test_the_number_of_records_on_a_link_is_bounded() -> None:
    members = Members(0, 1000)
    members.link_up(1)
    for version in range(1, 4):
        members.merge(2, [Member(slot, version=version) for slot in range(3, 1000)], now=float(version))
    sent = members.unsent(1, now=10.0)
    assert len(sent) == MAX_IN_MESSAGE
    assert {member.version for member in sent} == {3}, "only the newest of a slot is sent"
    assert len(members.held) == 998
    assert publish_every(8) == 1.0
    assert 1000 / publish_every(1000) <= RECORDS_A_SECOND


def test_the_record_with_the_greater_incarnation_and_then_version_is_newer() -> None:
    members = Members(0, 4)
    newest = Member(3, incarnation=1, version=2)
    assert members.merge(1, [newest], 0.0) == [NewRecord(None, newest)]
    for old in (newest, newest._replace(version=1), newest._replace(incarnation=0, version=99)):
        assert members.merge(3, [old], 0.0) == []
    later = newest._replace(incarnation=2, version=0)
    assert members.merge(2, [later], 0.0) == [NewRecord(newest, later)]


def test_a_process_takes_a_slot_with_the_next_incarnation() -> None:
    old, new = Members(2, 4, process=1), Members(2, 4, process=2)
    old.publish(old.own._replace(incarnation=6, state=State.TRAINING), 0.0)
    assert new.merge(1, [old.own], 0.0) == []
    assert new.rival == old.own
    new.outrank_rival(0.0)
    assert new.rival is None
    assert new.own.incarnation == 7
    assert new.own.is_newer_than(old.own)
    assert new.merge(1, [old.own], 0.0) == []
    assert new.rival is None, "an older record is no rival"


def test_a_record_is_not_sent_to_a_peer_that_has_it() -> None:
    members = Members(0, 4)
    members.link_up(1)
    members.merge(2, [Member(3, version=5)], 0.0)
    members.merge(1, [Member(3, version=5)], 1.0)
    assert members.unsent(1, 2.0) == []
    members.merge(2, [Member(3, version=6, age_seconds=1.5)], 2.0)
    assert [member.age_seconds for member in members.unsent(1, 3.0)] == [2.5]
    assert members.unsent(2, 3.0) == [], "there is no link to it"


def test_after_a_lost_link_other_neighbours_send_the_last_record_of_its_other_end() -> None:
    """Peer 2 leaves, and its connection to peer 1 breaks before its last record has arrived there. So peer 0 must send this record to peer
    1."""
    members = Members(0, 3)
    members.neighbors = build("complete", 3).neighbors
    members.link_up(1)
    last_record = record(2, version=9, state=State.DRAINING)
    members.merge(2, [last_record], 0.0)
    assert members.unsent(1, 0.0) == [], "peer 2 has a link to it"
    members.merge(1, [record(1, broken_links=(2,))], 0.0)
    assert members.unsent(1, 0.0) == [last_record]


VALID = record(
    1,
    version=3,
    train_loss=math.inf,
    broken_links=(0,),
    waited_for={2: 0.5},
    closed_by={1: 1.0},
    closed_rounds={"word": 3},
)


@pytest.mark.parametrize(
    ("field", "changes"),
    [
        ("slot", {"slot": 4}),
        ("incarnation", {"incarnation": MAX_VERSION}),
        ("version", {"version": MAX_VERSION}),
        ("address", {"address": "a" * 300}),
        ("address", {"address": "10.0.0.5:7000\n"}),
        ("age_seconds", {"age_seconds": -1.0}),
        ("age_seconds", {"age_seconds": math.nan}),
        ("age_seconds", {"age_seconds": 2 * MAX_AGE_SECONDS}),
        ("round", {"round": 1 << 60}),
        ("screened", {"screened": Screened(math.nan)}),
        ("broken_links", {"broken_links": (4,)}),
        ("broken_links", {"broken_links": (0,) * (MAX_BROKEN_LINKS + 1)}),
        ("seconds", {"seconds": math.inf}),
        ("seconds", {"samples_per_second": -1.0}),
        ("seconds", {"waits_seconds": math.nan}),
        ("counts", {"closed_rounds": {"word": 1 << 60}}),
        ("shares", {"computing": 1.5}),
        ("shares", {"finished_fraction": math.nan}),
        ("shares", {"waited_for": {2: -0.5}}),
        ("peers", {"closed_by": {17: 0.5}}),
        ("peers", {"waits_for": (4,)}),
        ("lengths", {"waits_for": (0,) * (MAX_SHARES + 1)}),
        ("lengths", {"closed_by": dict.fromkeys(range(MAX_SHARES + 1), 0.1)}),
    ],
)
def test_the_name_of_an_invalid_field_is_returned(field: str, changes: dict[str, object]) -> None:
    num_slots = 4 if field != "lengths" else 100
    assert invalid_member_field(VALID, num_slots) is None
    own = {name: value for name, value in changes.items() if name in Member._fields}
    digest = {name: value for name, value in changes.items() if name not in own}
    changed = VALID._replace(digest=VALID.digest._replace(**digest), **own)  # type: ignore[arg-type]
    assert invalid_member_field(changed, num_slots) == field


def test_a_single_record_can_not_use_up_the_incarnations_of_a_slot() -> None:
    victim, other = Members(0, 3, process=1), Members(2, 3, process=2)
    forged = Member(0, incarnation=MAX_VERSION - 1, version=1, process=9, state=State.TRAINING)
    for members in (victim, other):
        members.merge(1, [forged], 0.0)
    victim.outrank_rival(0.0)
    victim.publish(victim.own, 0.0)
    assert invalid_member_field(victim.own, 3) is None
    other.merge(0, [victim.own], 0.0)
    assert other.get(0) == victim.own


def test_a_single_record_can_not_use_up_the_epochs() -> None:
    members = Members(0, 3)
    members.publish(members.own._replace(proposal=Proposal(epoch=5)), 0.0)
    members.merge(1, [record(1, proposal=Proposal(epoch=MAX_EPOCH - 1)), record(2, proposal=Proposal(epoch=6))], 0.0)
    assert members.get(1) is None
    assert members.get(2) is not None
