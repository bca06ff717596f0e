"""Tests the simulated training speed against formulas of Non-blocking SGD (He & Dube 2022) and of order statistics.

S is the speed-up if no peer waits: the samples per second when the first finished peer ends each round, divided by those with a barrier. N
is the number of peers, and m the number of chunks in a batch. Both are 8.
"""

from pathlib import Path

import pytest

from grapevine.gossip.core.round import RoundReport
from grapevine.options.config import Config, validated
from grapevine.sim.driver import SimPeer
from grapevine.sim.simulator import Simulation

PEERS = CHUNKS = 8


@pytest.fixture
def no_network(tmp_path: Path) -> str:
    """Return the path of a scenario in which messages take a nanosecond, so that only the computation takes time."""
    file = tmp_path / "instant.toml"
    file.write_text("[network]\nlatency = 1e-9\n")
    return str(file)


def settings(scenario: str, **values: object) -> Config:
    always: dict[str, object] = {
        "peers": PEERS,
        "chunks": CHUNKS,
        "batch_size": CHUNKS,
        "chunk_seconds": 1.0,
        "task": "timing",
        "algorithm": "dpsgd",
        "topology": "ring",
        "round_timeout": 1e6,
        "preset": "wan",
    }
    return validated({**always, "scenario": scenario, **values})


def play(
    scenario: str, closing: str, straggler: str, rounds: int, in_flight: str = "redo", algorithm: str = "dpsgd"
) -> Simulation:
    simulation = Simulation(
        settings(
            scenario,
            closing=closing,
            straggler=straggler,
            max_rounds=rounds,
            in_flight=in_flight,
            algorithm=algorithm,
        )
    )
    simulation.run()
    return simulation


def speed_up(scenario: str, straggler: str, rounds: int, in_flight: str = "redo", algorithm: str = "dpsgd") -> float:
    rates = []
    for closing in ("first", "barrier"):
        simulation = play(scenario, closing, straggler, rounds, in_flight, algorithm)
        rates.append(simulation.samples() / simulation.event_queue.now)
    return rates[0] / rates[1]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_one_peer_three_times_slower_with_redo(no_network: str, algorithm: str) -> None:
    """One peer is k = 3 times slower. At the end of a round, it loses the chunk that it computes, and starts it again in the next round. So
    S = k ((N-1) m + floor(m / k)) / (N m). The last chunk of the run causes a small difference."""
    expected = 3 * ((PEERS - 1) * CHUNKS + CHUNKS // 3) / (PEERS * CHUNKS)
    assert speed_up(no_network, "0=3x", 10, algorithm=algorithm) == pytest.approx(expected, rel=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize(("k", "in_flight"), [(3, "carry"), (10, "carry"), (20, "redo")])
def test_nothing_is_wasted_if_chunks_are_carried(no_network: str, k: int, in_flight: str) -> None:
    """One peer is k times slower. With `carry`, the chunk that it computes at the end of a round counts in the next round. So no work is
    lost, and all peers together finish N - 1 + 1 / k chunks per second. With `redo`, this is also true if a chunk takes longer than a
    round."""
    run = play(no_network, "first", f"0={k}x", 40, in_flight)
    assert run.samples() / run.event_queue.now == pytest.approx(PEERS - 1 + 1 / k, rel=1e-3)


@pytest.mark.slow
def test_iid_exponential_chunks(no_network: str) -> None:
    """The time for each chunk is random, with an exponential distribution. So the time for a batch has an Erlang(8) distribution.

    If no peer waits, a round lasts as long as the fastest of 8 peers needs, on average 4.48. With a barrier, it lasts as long as the
    slowest one needs, on average 12.42. So 56.1 % of the chunks are finished without a barrier, and S = 1.554."""
    rounds = 150
    first = play(no_network, "first", "all=chunk-exp:1", rounds)
    barrier = play(no_network, "barrier", "all=chunk-exp:1", rounds)
    assert first.event_queue.now / rounds == pytest.approx(4.48, abs=0.1)
    assert barrier.event_queue.now / rounds == pytest.approx(12.42, abs=0.15)
    finished = first.samples() / (rounds * PEERS * CHUNKS)
    assert finished == pytest.approx(0.561, abs=0.01)
    assert first.samples() / first.event_queue.now / (barrier.samples() / barrier.event_queue.now) == pytest.approx(
        1.554, abs=0.04
    )


@pytest.mark.slow
def test_one_exponential_draw_a_round(no_network: str) -> None:
    """In each round, every peer draws a random number from Exp(1) and is slower by the factor 1 + this number. Then S = 2.01."""
    assert speed_up(no_network, "all=exp:1", 150) == pytest.approx(2.01, abs=0.06)


class RecordingSimulation(Simulation):
    """A simulation that stores the reports of all rounds."""

    def __init__(self, config: Config) -> None:
        self.reports: list[RoundReport] = []
        super().__init__(config)

    def round_ended(self, peer: SimPeer, report: RoundReport) -> bool:
        self.reports.append(report)
        return super().round_ended(peer, report)


@pytest.mark.parametrize("closing", ["barrier", "first"])
def test_reports_contain_who_closed_a_round_and_who_was_waited_for(no_network: str, closing: str) -> None:
    """Peer 6 is twice as fast as the others, so it closes each round first. Peer 3 is four times slower, so with a barrier, the others wait
    for it."""
    slow = ("3=4x", "6=0.5x")
    run = RecordingSimulation(settings(no_network, closing=closing, straggler=slow, max_rounds=10, in_flight="redo"))
    run.run()
    assert len(run.reports) == 10 * PEERS
    assert {report.closed_by for report in run.reports} == {6}
    waited_for = {report.waited_for for report in run.reports if report.peer != 3}
    assert waited_for == ({(3,)} if closing == "barrier" else {()})
    assert all(not report.waited_for for report in run.reports if report.peer == 3)
    waiting = sum(r.timing.accumulating - r.timing.computing for r in run.reports if r.peer == 6)
    assert waiting == pytest.approx(10 * (4 - 0.5) * CHUNKS if closing == "barrier" else 0.0, abs=1e-3)
