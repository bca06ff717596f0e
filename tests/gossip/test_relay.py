"""Tests the relay algorithm: the weight of each process's changes, and that all processes have the same model."""

import numpy as np
import pytest
import torch

from grapevine.gossip.algorithms.relay import RelaySGD
from grapevine.gossip.algorithms.relay.message import decode
from grapevine.gossip.algorithms.relay.rule import LARGEST_WEIGHT, OVERLAP, Arrived, Relay, VectorSizes
from grapevine.gossip.core.algorithm import PeerState
from tests.gossip.lockstep import PlainSGD

SIZE, BATCH = 50, 16
ONES = torch.ones(SIZE)


class Cluster:
    """Processes that train with relay. The test calls `step` for each batch.

    speeds: how many batches each process can compute per second. delay: after how many seconds a message arrives."""

    def __init__(
        self, speeds: list[float], delay: float = 0.0, *, buffers: int = 0, different_data: bool = False
    ) -> None:
        layout = VectorSizes(SIZE - buffers, buffers)
        ids = [bytes([i]) * 16 for i in range(len(speeds))]
        self.relays = [Relay(each, layout, len(speeds), different_data=different_data) for each in ids]
        self.models = [torch.zeros(SIZE) for _ in speeds]
        self.inboxes: list[Arrived] = [[] for _ in speeds]
        self.delays = [delay] * len(speeds)
        self.now = 0.0
        self._sent_at: dict[tuple[bytes, int], float] = {}
        self._due = [1 / speed for speed in speeds]
        self._speeds = speeds

    def step(self, i: int, change: torch.Tensor) -> None:
        """Let process i change its model in this way after a batch."""
        relay, before = self.relays[i], self.models[i].clone()
        arrived = [each for each in self.inboxes[i] if self._arrives_at(i, *each[:2]) <= self.now]
        self.inboxes[i] = [each for each in self.inboxes[i] if self._arrives_at(i, *each[:2]) > self.now]
        self.models[i] += change
        message = decode(relay.step(self.models[i], before, BATCH, arrived, self.now), relay.layout)
        assert message is not None
        number = relay.applied[relay.origin]
        self._sent_at[relay.origin, number] = self.now
        for j, inbox in enumerate(self.inboxes):
            if j != i:
                inbox.append((relay.origin, number, message))

    def _arrives_at(self, receiver: int, origin: bytes, number: int) -> float:
        return self._sent_at[origin, number] + max(self.delays[receiver], self.delays[origin[0]])

    def run(self, seconds: float) -> None:
        """Let all processes train for this time. Each batch changes all values of a model by 1."""
        until = self.now + seconds
        while (first := min(self._due)) <= until:
            i = self._due.index(first)
            self.now = first
            self.step(i, ONES)
            self._due[i] += 1 / self._speeds[i]

    def receive_all(self) -> list[torch.Tensor]:
        """Let all messages arrive. Return what each process would share of its model with a new process."""
        for relay, model, inbox in zip(self.relays, self.models, self.inboxes, strict=True):
            relay.add(model, inbox)
            inbox.clear()
        return [model - relay.pending for relay, model in zip(self.relays, self.models, strict=True)]


def test_all_processes_have_the_same_model() -> None:
    cluster = Cluster([1.0, 1.0, 0.7, 0.1], delay=1.5, buffers=10)
    cluster.run(20)
    models = cluster.receive_all()
    for model in models[1:]:
        torch.testing.assert_close(model, models[0], atol=1e-4, rtol=0)
    assert float(models[0].min()) > 10


def test_a_single_process_trains_as_without_relay() -> None:
    cluster = Cluster([1.0])
    cluster.run(5)
    assert torch.equal(cluster.models[0], 5 * ONES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("speeds", "total"), [([1.0] * 2, 2.0), ([1.0] * 8, 8.0), ([2.0, 1.0, 1.0], 2.0), ([1.0, 0.1], 1.1)]
)
def test_the_weight_of_a_change_depends_on_the_sum_of_the_speeds(speeds: list[float], total: float) -> None:
    cluster = Cluster(speeds)
    cluster.run(100)
    for relay in cluster.relays:
        assert relay.weight == pytest.approx(1 / (1 + OVERLAP * (total - 1)), rel=0.02)


@pytest.mark.slow
def test_late_changes_have_less_weight() -> None:
    cluster = Cluster([1.0] * 4, delay=4.0)
    cluster.run(200)
    for relay in cluster.relays:
        assert relay.weight == pytest.approx(1 / (1 + OVERLAP * 5 * 3), rel=0.1)


@pytest.mark.slow
def test_a_distant_process_does_not_reduce_the_steps_of_the_others() -> None:
    cluster = Cluster([1.0] * 5)
    cluster.delays[4] = 6.0
    cluster.run(100)
    assert cluster.relays[0].weight == pytest.approx(1 / (1 + OVERLAP * 4), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 4.0])
def test_late_changes_do_not_make_the_model_oscillate(delay: float) -> None:
    """Four processes minimise x^2 / 2 with a step size that is right for a single process."""
    cluster, generator = Cluster([1.0] * 4, delay), np.random.default_rng(0)
    sizes = []
    for model in cluster.models:
        model.fill_(5.0)
    for _ in range(200):
        cluster.now += 1.0
        for i, model in enumerate(cluster.models):
            gradient = model + torch.from_numpy(generator.normal(size=SIZE)).float()
            cluster.step(i, -0.2 * gradient)
        sizes.append(float(torch.stack(cluster.models).mean(0).norm()) / SIZE**0.5)
    assert np.mean(sizes[100:]) < 1.0


@pytest.mark.slow
def test_processes_with_different_data_have_equal_influence() -> None:
    """The fourth process is ten times slower."""
    cluster = Cluster([1.0, 1.0, 1.0, 0.1], different_data=True)
    cluster.run(100)
    before = np.array([relay.progress[relay.origin] for relay in cluster.relays])
    cluster.run(200)
    progress = np.array([relay.progress[relay.origin] for relay in cluster.relays]) - before
    progress *= [relay.weight for relay in cluster.relays]
    assert progress / progress.sum() == pytest.approx([1 / 4] * 4, rel=0.1)


@pytest.mark.slow
def test_the_change_of_a_very_slow_process_is_limited() -> None:
    cluster = Cluster([1.0] * 7 + [0.01], different_data=True)
    cluster.run(300)
    assert cluster.relays[-1].weight == LARGEST_WEIGHT


def test_a_new_process_does_not_send_its_initial_model() -> None:
    """A new process copies the model of another one. Meanwhile, more messages arrive than it can store. The difference between its initial
    model and the copied one must not count as its own change."""
    models = [torch.zeros(SIZE), torch.full((SIZE,), 5.0)]
    source, new_process = (RelaySGD(PeerState(i, 2, x, PlainSGD(x, 0.1), BATCH, "peers")) for i, x in enumerate(models))
    origin = source.relay.origin
    new_process.relay.applied[origin] = new_process.broadcast.counts[origin] = 60
    source.relay.applied[origin] = 40
    new_process.origins = source.origins
    new_process.continue_with(source.model_to_share())
    assert not new_process.relay.pending.any()
    assert torch.equal(new_process.state.params, models[0])


def test_a_resumed_process_expects_the_other_processes() -> None:
    """After a restart, a process has not received messages of the others yet. But its first change must not have the full weight, as if it
    trained alone."""
    cluster = Cluster([1.0] * 4)
    relay = cluster.relays[0]
    relay.applied |= {bytes([9, i]) * 8: 50 for i in range(4)}
    relay.progress |= {bytes([9, i]) * 8: 800.0 for i in range(4)}
    cluster.step(0, ONES)
    assert relay.weight == pytest.approx(1 / (1 + OVERLAP * 3))


def test_a_process_whose_neighbours_are_silent_trains_alone() -> None:
    cluster = Cluster([1.0] * 4)
    cluster.run(30)
    for _ in range(10):
        cluster.now += 1.0
        cluster.step(0, ONES)
    assert cluster.relays[0].weight == 1.0
    assert cluster.relays[0].num_active == 1


def test_a_message_with_an_extreme_speed_does_not_stop_the_others() -> None:
    cluster = Cluster([1.0] * 2)
    cluster.run(3)
    (origin, number, message), *_ = cluster.inboxes[0]
    cluster.inboxes[0] = [(origin, number, message._replace(speed=1e30))]
    cluster.now += 1.0
    cluster.step(0, ONES)
    assert cluster.relays[0].weight > 0.8


@pytest.mark.parametrize(("smaller_group", "mean"), [({3}, 0.5), ({2, 3}, 0.0)])
def test_two_groups_continue_with_the_mean_of_all_models_after_a_long_separation(
    smaller_group: set[int], mean: float
) -> None:
    """Two groups of processes were separated for so long that they can't send each other the missed changes any more. Each group has
    trained a different model."""
    models = [torch.full((SIZE,), -1.0 if i in smaller_group else 1.0) for i in range(4)]
    peers = [RelaySGD(PeerState(i, 4, model, PlainSGD(model, 0.1), BATCH, "peers")) for i, model in enumerate(models)]
    origins = {i: peer.relay.origin for i, peer in enumerate(peers)}
    for i, peer in enumerate(peers):
        group = smaller_group if i in smaller_group else set(range(4)) - smaller_group
        peer.relay.num_active = len(group)
        peer.relay.applied = {origins[j]: 500 for j in group}
        peer.broadcast.counts = dict(peer.relay.applied)
    source = next(peer for i, peer in enumerate(peers) if i not in smaller_group)
    total = source.model_to_share()
    for i in smaller_group:
        peers[i].origins = source.origins
        peers[i].continue_with(source.model_to_share())
        total += peers[i].relay.pending
    assert torch.allclose(total, torch.full((SIZE,), mean), atol=1e-5)
