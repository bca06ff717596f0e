"""During a lease, an exchange takes one network hop. However it ends, all peers use and log the same entries."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from grapevine.scripts.forward.protocol import lease
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import (
    ComputeShards,
    Lease,
    LeaseEnd,
    LogEntry,
    NewEntry,
    PeerStatus,
    Replicate,
    ShardingPlan,
    ShardReport,
    join,
)
from tests.scripts.forward_protocol.schedule import LARGE, Fault, Schedule, prepare, simulate
from tests.scripts.forward_protocol.script import USED, Job

AT = (9, 0)
OWNERS = {0: 0, 1: 1, 2: 2}


class Hosts:
    """Three hosts with a lease. Messages wait while their (sender, receiver) is in `stalled`."""

    def __init__(self, *stalled: tuple[int, int], num_peers: int = 3) -> None:
        self.node_leaders = hosts = {slot: slot % 3 for slot in range(num_peers)}
        self.num_entries_sent = 0
        self.now = 0.0
        self.stalled = set(stalled)
        self.members = {slot: Member(slot, LeaderOptions(), host=host) for slot, host in hosts.items()}
        for slot, member in self.members.items():
            member.status = PeerStatus((8, 0), host=hosts[slot])
            member.plan = member.leader.plan = ShardingPlan({1: dict.fromkeys(hosts, 1.0)})
            member.leader.make_plan = lambda *_: None  # type: ignore[method-assign]
            member.leader.record((8, 0), hosts, 0.0)
            member.leader._agreement._agreed_signatures.add(1)
            for peer in hosts.keys() - {slot}:
                member.link_up(peer, 0.0)
                member.receive(peer, PeerStatus((8, 0), host=hosts[peer]), 0.0)
            member._receive(0, Lease((8, 0), hosts), 0.0)

    def report(self, *slots: int, change: Callable[[ShardReport], ShardReport] = lambda same: same) -> None:
        sizes = dict.fromkeys(self.node_leaders, 4)
        for slot in slots:
            report = ShardReport(AT, "call", Fingerprint(), 1, sizes, (slot,), data=join([b"x"]))
            self.members[slot].report(change(report), self.now)
        self.run(0.03)

    def run(self, seconds: float) -> None:
        for _ in range(round(100 * seconds)):
            self.now += 0.01
            for slot, member in self.members.items():
                member.tick(self.now)
                messages, member.outbox = member.outbox, []
                for peer, message in messages:
                    if (slot, peer) in self.stalled or peer not in self.members:
                        member.outbox.append((peer, message))
                    else:
                        self.num_entries_sent += isinstance(message, NewEntry | LeaseEnd) and bool(message.data)
                        self.members[peer].receive(slot, message, self.now)

    def kill(self, slot: int) -> None:
        del self.members[slot]
        for member in self.members.values():
            member.link_down(slot, self.now)

    def entries(self) -> list[LogEntry | None]:
        return [each.log.get(AT) for each in self.members.values()]

    def decisions(self) -> set[type]:
        return {type(each._request.compute) for each in self.members.values()} & {ComputeShards, Replicate}


@pytest.mark.parametrize(("lost", "leader"), [(2, 0), (0, 1)], ids=["follower", "leader"])
def test_the_leader_waits_for_the_entry_of_a_host_that_got_a_lost_peers_shard(lost: int, leader: int) -> None:
    hosts, witness = Hosts((lost, leader)), 3 - lost - leader
    hosts.report(0, 1, 2)
    used = hosts.entries()[witness]
    assert used is not None
    hosts.stalled.add((witness, leader))
    hosts.kill(lost)
    hosts.run(0.2)
    hosts.stalled.clear()
    hosts.run(0.1)
    assert (hosts.entries(), hosts.decisions()) == ([used, used], set())


def test_a_pass_that_a_silent_host_has_committed_is_not_replicated() -> None:
    hosts = Hosts((2, 0), (2, 1))
    hosts.report(0, 1, 2)
    hosts.report(2, change=lambda report: report._replace(position=(10, 0)))
    hosts.run(0.6)
    assert hosts.decisions() == {ComputeShards}
    hosts.stalled.clear()
    hosts.run(0.1)
    assert Replicate not in hosts.decisions()
    assert [each and each.sources for each in hosts.entries()] == [OWNERS] * 3


@pytest.mark.slow
@pytest.mark.parametrize("cut_off", [(), (0, 1)], ids=["to all peers", "only to secondaries"])
def test_the_last_entry_spreads_with_a_few_messages_per_peer(cut_off: tuple[int, ...]) -> None:
    hosts = Hosts((5, 0), (5, 1), *((2, each) for each in cut_off), num_peers=30)
    hosts.report(*range(30))
    used = hosts.entries()[2]
    assert used is not None
    hosts.kill(5)
    hosts.run(0.05)
    assert (hosts.entries(), hosts.decisions()) == ([used] * 29, set())
    assert hosts.num_entries_sent < 6 * 30


def test_a_host_that_was_suspended_commits_nothing() -> None:
    hosts = Hosts()
    hosts.report(0, 1)
    suspended = hosts.members.pop(2)
    hosts.run(0.6)
    hosts.members[2] = suspended
    hosts.report(2)
    assert hosts.entries() == [None] * 3


@pytest.mark.parametrize(
    ("change", "decision"),
    [
        (lambda report: report._replace(fingerprint=Fingerprint(weights=(1.0,))), ComputeShards),
        (lambda report: report._replace(is_finite=False), ComputeShards),
        (lambda report: report._replace(shard_sizes={0: 3, 1: 4, 2: 5}), ComputeShards),
        (lambda report: report._replace(shard_sizes={}, shards=(), data=b""), Replicate),
        (lambda report: report._replace(position=(10, 0)), Replicate),
    ],
    ids=["weights", "NaN", "shard sizes", "veto", "skipped pass"],
)
def test_a_mismatch_goes_to_the_leader_at_once(change: Callable[[ShardReport], ShardReport], decision: type) -> None:
    hosts = Hosts()
    hosts.report(0, 1)
    hosts.report(2, change=change)
    assert (hosts.entries(), hosts.decisions()) == ([None] * 3, {decision})
    assert not any(each.leader.lease.is_active for each in hosts.members.values())


@pytest.mark.slow
def test_a_lease_saves_a_network_hop_per_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    schedule = Schedule(Job(steps=40, forward=0.1, validate_every=99), (1.0,) * 3, delay=0.02)
    with_lease = simulate(schedule).now
    monkeypatch.setattr(lease, "MAX_HOSTS", 0)
    assert simulate(schedule).now - with_lease > 0.7 * 2 * schedule.job.steps * schedule.delay


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(n, marks=pytest.mark.nightly) for n in range(3, 40))])
def test_results_that_depend_on_the_shards_are_equal_after_random_faults(seed: int) -> None:
    """The faults are too short for a second leader. A late peer shows what the log contains."""
    chance = random.Random(seed)
    job = Job(steps=45, size=chance.choice((USED, USED, LARGE)), is_noisy=True, validate_every=chance.choice((3, 99)))
    job = replace(job, streams=job.size == LARGE)
    kind = chance.choice(("kill", "exit", "restart", "stall", "pause", "pause script"))
    slot, other = chance.sample(range(3), 2)
    faults = Fault(chance.uniform(1.5, 2.2), kind, slot, chance.uniform(0.1, 0.7), other), Fault(3.0, "join", 4)
    copies = chance.randrange(2)
    simulation = prepare(Schedule(job, (1.0,) * 4, faults, copies, chance.choice((0.0002, 0.005)), seed=seed))
    simulation.run(200)
    first, *others = (each for each in simulation.processes if each.outcome not in ("killed", "exited", "needless"))
    assert any(each.member.leader.lease.terms.start for each in simulation.processes)
    for each in others:
        assert (each.outcome, each.script.figures) == ("right", first.script.figures)
        assert each.script.optimizer.weights.equal(first.script.optimizer.weights)
