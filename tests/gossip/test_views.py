"""Tests that the members of a sum agree on its contributions (peer/grapevine/gossip/allreduce/views.py), while peers stop, restart and lose
connections.

If a member is lost during a sum, the others repeat the sum, or copy its result from a member that has finished it. In these tests, the
state of a peer is not a model, but the list of all contributions that it contains. So a missing or repeated contribution is visible.
"""

import random
from dataclasses import dataclass, field

import pytest

from grapevine.gossip.actions import StateId
from grapevine.gossip.allreduce.views import MINORITY_SECONDS, Views
from grapevine.gossip.core.effects import View
from grapevine.members.records import State
from grapevine_topology import RingSchedule, build
from tests.gossip.test_coordination import Cluster

Contribution = tuple[int, int]  # (process, number of the contribution)


@dataclass
class Host:
    """One peer. It uses `Views` in the same way as the daemon.

    activity: what the peer does now: beginning (a round), computing, ready (to add its gradient to the sum of
    all peers), summing, copying (the state of another peer) or
    dead.
    links: the connections that the peer had at the beginning of the sum.
    counted_contributions: this peer's own contributions to the sums that are already in its model."""

    slot: int
    cluster: Cluster
    state: list[Contribution] = field(default_factory=list)
    finished_in: int = 0
    activity: str = "beginning"
    activity_before_copy: str = ""
    view: View | None = None
    links: dict[int, int] = field(default_factory=dict)
    counted_contributions: list[Contribution] = field(default_factory=list)
    num_contributions: int = 0

    def __post_init__(self) -> None:
        self.coordination = self.cluster.peers[self.slot]
        self.process = self.coordination.members.own.process
        self.views = Views(self.coordination, self.state_id)

    def state_id(self) -> StateId:
        return StateId(len(self.state), self.finished_in)

    @property
    def contribution(self) -> Contribution:
        return self.process, self.num_contributions

    def end_round(self, state: list[Contribution], finished_in: int) -> None:
        self.state, self.finished_in = state, finished_in
        self.counted_contributions.append(self.contribution)
        self.num_contributions += 1
        self.coordination.round += 1
        self.activity = "beginning"
        self.views.state_is_whole()


class Simulation:
    def __init__(self, num_peers: int, seed: int) -> None:
        self.generator = random.Random(seed)
        self.now = 0.0
        self.cluster = Cluster(RingSchedule(build("ring", num_peers)), all_train=False)
        self.pairs = [(i, j) for i in range(num_peers) for j in range(i)]
        self.hosts = [Host(i, self.cluster) for i in range(num_peers)]
        self.heal()
        #: For each sum, identified by (id of the view, round), and each of its members: the state before the sum, and the contribution
        self.sums: dict[tuple[int, int], dict[int, tuple[list[Contribution], Contribution]]] = {}
        for host in self.hosts:
            host.coordination.announce(State.TRAINING, 0.0)

    @property
    def running_hosts(self) -> list[Host]:
        return [host for host in self.hosts if host.activity != "dead"]

    def kill(self, slot: int) -> None:
        if len(self.running_hosts) > 1 and self.hosts[slot].activity != "dead":
            self.hosts[slot].activity = "dead"
            self.cluster.kill(slot)

    def restart(self, slot: int) -> None:
        self.kill(slot)
        if self.hosts[slot].activity == "dead":
            self.cluster.restart(slot)
            for host in self.running_hosts:
                self.cluster.link(slot, host.slot)
            self.cluster.deliver()
            self.cluster.peers[slot].claim_slot(self.now)
            self.cluster.peers[slot].announce(State.TRAINING, self.now)
            self.hosts[slot] = Host(slot, self.cluster)

    def heal(self) -> None:
        for i, j in self.pairs:
            if "dead" not in (self.hosts[i].activity, self.hosts[j].activity) and (i, j) not in self.cluster.links:
                self.cluster.link(i, j)

    def step(self) -> None:
        """Deliver some messages, advance the time, and let one random peer continue its work."""
        self.cluster.deliver(self.generator, most=self.generator.randrange(6))
        self.now += self.generator.choice([0.0, 0.01, 0.1])
        for host in self.running_hosts:
            host.views.update(self.now)
        self.act(self.generator.choice(self.running_hosts))

    def act(self, host: Host) -> None:
        views = host.views
        if host.activity == "computing":
            host.activity = "ready"
        elif host.activity == "beginning" and views.view is not None and views.is_current:
            views.begin_round()
            host.activity = "computing"
        elif host.activity == "ready" and views.view is not None and views.is_current:
            host.view, host.links = views.begin_sum(), dict(host.coordination.links)
            members = self.sums.setdefault((host.view.id, host.coordination.round), {})
            members[host.slot] = host.state, host.contribution
            host.activity = "summing"
        elif host.activity == "ready" and views.view is not None and not views.contains_contribution():
            host.activity = "beginning"
            host.num_contributions += 1  # the computed contribution is dropped
        elif host.activity in ("beginning", "ready") and views.view is not None:
            host.activity_before_copy, host.activity = host.activity, "copying"
            views.begin_copy()
        elif host.activity == "copying":
            self.copy(host)
        elif host.activity == "summing":
            self.sum(host)

    def sum(self, host: Host) -> None:
        """Continue the sum of this peer. If all contributions have arrived, it can end the round. If a member is lost, the sum fails.

        When this peer has finished, other members may still be summing. They may stop before they finish, too."""
        assert host.view is not None
        members = self.sums[host.view.id, host.coordination.round]
        if len(members) == len(host.view.members) and self.generator.random() < 0.7:
            assert all(state == host.state for state, _ in members.values()), (
                "the members of a sum have different states"
            )
            host.end_round(host.state + [members[slot][1] for slot in sorted(members)], host.view.id)
        elif host.views.is_sum_broken or any(
            host.links.get(slot) != host.coordination.links.get(slot) for slot in host.view.members
        ):
            host.views.sum_failed(self.now)
            host.activity = "ready"

    def copy(self, host: Host) -> None:
        views, contains = host.views, host.activity_before_copy == "ready"
        sources = [host, *(self.hosts[slot] for slot in views.sources if host.coordination.is_linked(slot))]
        source = next((source for source in sources if source.state_id() == views.target), None)
        host.activity = host.activity_before_copy
        if source is not None:
            host.coordination.round = views.target_round - contains
            if contains:
                assert host.contribution in source.state
                host.end_round(source.state, source.finished_in)
            host.state, host.finished_in = source.state, source.finished_in
        views.state_is_whole()

    def settle(self) -> None:
        """Restore all connections. Check that all running peers then finish some rounds together and have the same state."""
        self.heal()
        goal = max(host.coordination.round for host in self.running_hosts) + 3
        for _ in range(20_000):
            if all(host.coordination.round >= goal for host in self.running_hosts):
                break
            self.step()
        else:
            raise AssertionError([(host.activity, host.state_id(), host.views.view) for host in self.running_hosts])
        finished = {host.coordination.round: host.state for host in self.running_hosts}
        for host in self.running_hosts:
            assert host.state == finished[host.coordination.round]
            assert len(set(host.state)) == len(host.state), "a contribution must not count twice"


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [3, 5])
@pytest.mark.parametrize("seed", range(7))
def test_after_deaths_and_restarts_each_contribution_of_a_survivor_counts_once(num_peers: int, seed: int) -> None:
    simulation = Simulation(num_peers, seed)
    for _ in range(400):
        simulation.step()
        if simulation.generator.random() < 0.03:
            simulation.generator.choice([simulation.kill, simulation.restart])(
                simulation.generator.randrange(num_peers)
            )
    simulation.settle()
    for host in simulation.running_hosts:
        assert host.num_contributions == len(host.counted_contributions), "no contribution may be dropped"
        assert set(host.counted_contributions) <= set(host.state)


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [2, 5])
@pytest.mark.parametrize("seed", [*range(6), 33])
def test_after_broken_links_all_peers_have_the_same_state_and_no_contribution_counts_twice(
    num_peers: int, seed: int
) -> None:
    simulation = Simulation(num_peers, seed)
    for _ in range(600):
        simulation.step()
        chance = simulation.generator.random()
        if chance < 0.03:
            simulation.cluster.cut(*simulation.generator.choice(simulation.pairs))
        elif chance < 0.04:
            isolated = simulation.generator.randrange(num_peers)
            for pair in simulation.pairs:
                if isolated in pair:
                    simulation.cluster.cut(*pair)
        elif chance < 0.05:
            simulation.heal()
        elif chance < 0.055:
            simulation.restart(simulation.generator.randrange(num_peers))
        elif chance < 0.06:
            simulation.now += MINORITY_SECONDS
    simulation.settle()


def test_a_single_survivor_continues_alone_after_a_delay() -> None:
    """The survivor can't distinguish stopped peers from broken connections. So it first waits for MINORITY_SECONDS, in case the others
    return."""
    simulation = Simulation(3, seed=0)
    simulation.settle()
    for slot in (0, 2):
        simulation.kill(slot)
    (survivor,) = simulation.running_hosts
    began, round = simulation.now, survivor.coordination.round
    while survivor.coordination.round < round + 2:
        simulation.step()
    assert survivor.views.view is not None
    assert survivor.views.view.members == (1,)
    assert simulation.now >= began + MINORITY_SECONDS
