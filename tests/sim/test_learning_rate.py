"""Tests that all peers reduce the learning rate at the same time, even if some are slow."""

from collections import defaultdict

import pytest

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.round import RoundReport
from grapevine.options.config import Config
from grapevine.options.methods import METHODS
from grapevine.sim.driver import SimPeer
from grapevine.sim.simulator import Simulation
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import Linear
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

PEERS, ROUNDS = 4, 12
SAMPLES = ROUNDS * PEERS * 8


class Decaying(Linear):
    """A task that halves the learning rate after each quarter of the run."""

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return float(0.5 ** (4 * samples // SAMPLES))


def slow_peer(algorithm: str, **options: object) -> Config:
    return config(
        algorithm=algorithm,
        task="tests.sim.test_learning_rate:Decaying",
        peers=PEERS,
        straggler=("0=10x",),
        max_rounds=ROUNDS,
        chunk_seconds=0.001,
        **options,
    )


class RecordingSimulation(Simulation):
    """A simulation that records by which factor each peer has reduced its learning rate.

    by_round: the factors of all peers in each round. at: (time, peer, factor) after each round of a peer."""

    def __init__(self, config: Config) -> None:
        self.by_round: dict[int, set[float]] = defaultdict(set)
        self.at: list[tuple[float, int, float]] = []
        super().__init__(config)

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool:
        state = peer.algorithm.state
        factor = state.learning_rate_factor(state.samples_clock)
        self.by_round[report.round].add(factor)
        self.at.append((self.event_queue.now, peer.peer, factor))
        return super().round_ended(peer, report)


@pytest.mark.parametrize(
    ("algorithm", "local_steps"),
    [
        (name, steps)
        for name, kind in ALGORITHMS.items()
        for steps in (1, 3)
        if kind.has_rounds and (steps == 1 or "local_steps" in METHODS[name].model_fields)
    ],
)
def test_all_peers_have_the_same_learning_rate_in_a_round(algorithm: str, local_steps: int) -> None:
    run = RecordingSimulation(slow_peer(algorithm, **({"local_steps": local_steps} if local_steps > 1 else {})))
    run.run()
    assert all(len(factors) == 1 for factors in run.by_round.values())
    assert run.by_round[ROUNDS - 1] != run.by_round[0]


def test_a_slow_peer_of_ad_psgd_has_about_the_learning_rate_of_the_others() -> None:
    run = RecordingSimulation(slow_peer("ad-psgd"))
    run.run()
    slow = [(now, factor) for now, peer, factor in run.at if peer == 0]
    assert len(slow) > 2
    for now, factor in slow:
        others = [other for when, peer, other in run.at if peer and now - 0.02 <= when <= now + 0.02]
        assert not others or min(others) / 2 <= factor <= 2 * max(others)
    assert slow[-1][1] < 0.5


@in_virtual_time
async def test_all_peers_of_the_daemon_count_the_same_number_of_samples() -> None:
    rig = Rig(slow_peer("dpsgd"))
    summaries = await rig.run()
    assert summaries[0].finished_fraction < 0.9
    (clock,) = {peer.parts.algorithm.state.samples_clock for peer in rig.peers}
    assert clock == pytest.approx(sum(summary.samples for summary in summaries), rel=0.02)
