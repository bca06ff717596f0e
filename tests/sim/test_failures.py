"""Tests crashes, broken connections, pauses and the end of a run in the simulator. The effects are the same as in the tests of the daemon.

test_contract_without_rounds.py has these tests for algorithms without common rounds.
"""

import inspect
import json
import sys
from pathlib import Path
from typing import Any, cast

import pytest
import torch

from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.allreduce.ring import RingAlgorithm
from grapevine.gossip.core.coordination import Status
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ExitCode
from grapevine.training.stragglers import TraceEnded
from tests.daemon.rig import TASK, config
from tests.gossip import CLOSINGS


def fixed_ring(tmp_path: Path) -> str:
    """Return a ring of six peers as a user's graph, which keeps its edges to lost peers."""
    (file := tmp_path / "ring.json").write_text(json.dumps([[i, (i + 1) % 6] for i in range(6)]))
    return str(file)


def play(tmp_path: Path, scenario: str, **options: object) -> Simulation:
    file = tmp_path / "scenario.toml"
    file.write_text(scenario)
    small: dict[str, object] = {
        "peers": 6,
        "chunk_seconds": 0.1,
        "max_rounds": 60,
        "task": "timing",
        "closing": "barrier",
    }
    simulation = Simulation(config(**{**small, **options, "scenario": str(file)}))
    simulation.run()
    return simulation


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "first", "second"),
    [("ring", [(0, 7)], []), ("ring", [(0, 7)], [(3, 4)]), ("torus", [(0, 1)], [])],
    ids=["one-edge", "bit-by-bit", "torus"],
)
def test_a_cut_link_drops_exchanges_without_delay(
    tmp_path: Path, topology: str, first: list[tuple[int, int]], second: list[tuple[int, int]]
) -> None:
    """A connection breaks, but its two ends still receive each other's messages through other peers. So neither counts as lost, and a
    barrier still waits for both. Only the exchanges between them are dropped."""
    file = tmp_path / "scenario.toml"
    file.write_text("[network]\nlatency = '5ms'\njitter = '3ms'\n")
    small = {"chunks": 1, "chunk_seconds": 0.1, "task": "timing", "closing": "barrier"}
    run = Simulation(config(peers=8, topology=topology, scenario=str(file), max_rounds=60, **small))
    run.event_queue.call_at(1.03, run._cut, first)
    if second:
        run.event_queue.call_at(4.03, run._cut, second)
    run.run()
    assert [peer.totals.rounds_by_reason for peer in run.peers] == [{"barrier": 60}] * 8
    assert run.event_queue.now < 60 * 0.2
    lost = {
        reason: sum(peer.totals.edges_lost.get(reason, 0) for peer in run.peers) for reason in ("link_down", "suspect")
    }
    if not second:
        assert lost["link_down"] > 10 * lost["suspect"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "closing"),
    [
        *(("dpsgd", closing) for closing in CLOSINGS),
        *((name, "first") for name in ("matcha", "qg-dsgdm", "gradient-tracking")),
    ],
)
def test_a_crash_drops_the_exchanges_of_that_peer_and_delays_no_other(
    tmp_path: Path, algorithm: str, closing: str
) -> None:
    run = play(
        tmp_path,
        "[[crash]]\npeer = 2\nat = '5s'\n",
        algorithm=algorithm,
        closing=closing,
        topology=fixed_ring(tmp_path),
    )
    rounds = [peer.round for peer in run.peers]
    assert rounds[2] < 15
    assert all(rounds[i] == 60 for i in (0, 1, 3, 4, 5))
    lost = [sum(peer.totals.edges_lost.values()) for peer in run.peers]
    assert lost[0] == lost[4] == lost[5] == 0
    assert lost[1] > 0
    assert all(run.peers[i].device.seconds_computing > 0.9 * run.event_queue.now for i in (0, 1, 3, 4, 5)), (
        "none waits for the crashed one"
    )
    assert run.event_queue.now < 1.1 * 60 * 0.4
    summary = run.summaries()[2]
    assert summary["stop_reason"] == "crashed"


@pytest.mark.slow
@pytest.mark.parametrize("closing", ["first", "barrier"])
@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "slowmo", "diloco"])
def test_a_ring_continues_without_a_crashed_peer(tmp_path: Path, algorithm: str, closing: str) -> None:
    run = play(tmp_path, "[[crash]]\npeer = 2\nat = '5s'\n", algorithm=algorithm, closing=closing)
    assert (run.failure, run.stop_reason) == (None, "60 rounds are done")
    assert [peer.round for peer in run.peers] == [60, 60, 12, 60, 60, 60]
    assert {cast(RingAlgorithm, run.peers[i].algorithm).ring.view.members for i in run.alive()} == {(0, 1, 3, 4, 5)}
    assert run.event_queue.now == pytest.approx(60 * 0.4, rel=0.02), "no peer waits for the crashed one"


def test_a_smaller_ring_sends_larger_shards(tmp_path: Path) -> None:
    """A member of a ring of N peers sends 2 (N - 1) / N times the model in a round. Here 2 of 3 peers remain."""
    file = tmp_path / "crash.toml"
    file.write_text("[[crash]]\npeer = 2\nat = '1ms'\n")
    chosen = config(peers=3, algorithm="ring-all-reduce", task="timing", max_rounds=10, scenario=str(file))
    run = Simulation(chosen, num_parameters=1_000_000)
    run.run()
    assert run.peers[0].bytes_sent == pytest.approx(10 * 4_000_000, rel=0.05)


def ring_with_model(tmp_path: Path, scenario: str, **options: object) -> Simulation:
    """Run ring all-reduce with AdamW on a slow network. Check that all remaining peers end with the same bits."""
    scenario += "[network]\nlatency = '50ms'\njitter = '20ms'\n"
    run = play(tmp_path, scenario, algorithm="ring-all-reduce", task=TASK, chunks=1, optimizer="adamw", **options)
    assert run.failure is None
    assert {run.peers[i].round for i in run.alive()} == {run.config.max_rounds}
    assert all(torch.equal(model, run.models()[0]) for model in run.models())
    return run


@pytest.mark.slow
def test_the_remaining_peers_of_a_ring_use_each_gradient_once_whenever_a_peer_crashes(tmp_path: Path) -> None:
    """If no peer has finished the interrupted sum, all repeat it. Otherwise the others copy the state of a peer that has the result."""
    crashed_samples_in_last_sum = set()
    for at in range(40, 90, 2):
        run = ring_with_model(tmp_path, f"[[crash]]\npeer = 2\nat = {at / 100}\n", max_rounds=5, weighting="samples")
        batch, clock = run.config.batch_size, run.peers[0].algorithm.state.samples_clock
        assert [run.peers[i].totals.samples for i in run.alive()] == [5 * batch] * 5
        crashed_samples_in_last_sum.add((clock - run.samples()) / batch)
    assert crashed_samples_in_last_sum == {0, 1}, "both cases have occurred"


@pytest.mark.slow
def test_a_ring_is_joined_again_after_a_partition(tmp_path: Path) -> None:
    """The two peers that were cut off copy the state of the larger group, which has trained on more samples."""
    run = ring_with_model(tmp_path, "[[partition]]\npeers = [0, 1]\nat = 1\nuntil = 12\n", max_rounds=50)
    assert {cast(RingAlgorithm, peer.algorithm).ring.view.members for peer in run.peers} == {tuple(range(6))}
    assert run.peers[0].totals.rounds < run.peers[3].totals.rounds == 50


@pytest.mark.slow
@pytest.mark.parametrize("closing", CLOSINGS)
def test_both_sides_of_a_partition_continue_and_exchange_again_afterwards(tmp_path: Path, closing: str) -> None:
    """For 10 s, the two halves of a ring of 6 peers are disconnected. Meanwhile, exchanges between them are dropped at both ends."""
    run = play(
        tmp_path,
        "[[partition]]\npeers = [0, 1, 2]\nat = 5\nuntil = 15\n",
        closing=closing,
        max_rounds=100,
        topology=fixed_ring(tmp_path),
    )
    assert all(peer.round == 100 for peer in run.peers)
    for at, other in ((0, 5), (5, 0), (2, 3), (3, 2)):
        totals = run.peers[at].totals
        assert set(totals.lost_by_neighbor) == {other}
        assert 10 < totals.lost_by_neighbor[other] < 40, "about the number of rounds during the cut"
        assert run.peers[at].coordination.status(other) is not Status.SUSPECT
    assert not run.peers[1].totals.lost_by_neighbor
    assert not run.peers[4].totals.lost_by_neighbor


@pytest.mark.slow
def test_a_short_cut_delays_exchanges_and_drops_none(tmp_path: Path) -> None:
    run = play(tmp_path, "[[partition]]\npeers = [0, 1, 2]\nat = 5\nuntil = 6\n")
    assert all(not peer.totals.edges_lost for peer in run.peers)
    assert run.event_queue.now == pytest.approx(60 * 0.4 + 1.0, abs=0.5)


@pytest.mark.slow
@pytest.mark.parametrize("closing", ["first", "barrier"])
def test_a_peer_takes_part_again_after_a_long_pause(tmp_path: Path, closing: str) -> None:
    run = play(tmp_path, "straggler = ['3=pause:20s@2s']\n", closing=closing, max_rounds=100)
    assert all(peer.round == 100 for peer in run.peers)
    resting = run.peers[3].totals
    if closing == "first":
        assert run.peers[0].totals.chunks * 0.1 == pytest.approx(run.event_queue.now, rel=0.02)
        assert resting.chunks * 0.1 == pytest.approx(run.event_queue.now - 20, rel=0.02)
    else:
        assert run.event_queue.now == pytest.approx(100 * 0.4 + 20, rel=0.05)
        assert resting.finished_fraction == 1.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("closing", "in_flight"), [("first", "redo"), ("barrier", "carry"), ("quorum", "drain"), ("deadline", "carry")]
)
@pytest.mark.parametrize("algorithm", [name for name, algorithm in ALGORITHMS.items() if algorithm.has_rounds])
def test_all_samples_are_accounted_for_and_times_are_in_order(
    tmp_path: Path, algorithm: str, closing: str, in_flight: str
) -> None:
    scenario = "straggler = ['0=6x', '1=exp:1', '2=chunk-exp:1', '3=pause:1s@1s/3s']\n[network]\nlatency = '20ms'\njitter = '5ms'\n"
    run = play(tmp_path, scenario, algorithm=algorithm, closing=closing, in_flight=in_flight, max_rounds=10)
    for summary in run.summaries():
        fates = [summary[f"samples{name}"] for name in ("", "_redone", "_nonfinite", "_abandoned")]
        assert summary["samples_started"] == sum(fates)  # type: ignore[arg-type]
        assert summary["rounds"] == 10
        assert in_flight == "redo" or summary["samples_redone"] == 0
        assert in_flight != "drain" or summary["max_staleness"] == 0
        for begin, computed, closed, end in summary["timeline"]:  # type: ignore[attr-defined]
            assert begin <= computed + 1e-9
            assert computed <= closed + 1e-9
            assert closed <= end + 1e-9
        assert 0 <= summary["seconds_computing"] <= summary["seconds"] + 1e-9  # type: ignore[operator]
    if algorithm == "ring-all-reduce":
        assert len({peer.algorithm.state.samples_clock for peer in run.peers}) == 1


def test_the_error_for_a_short_trace_names_file_and_line(tmp_path: Path) -> None:
    trace = tmp_path / "device.txt"
    trace.write_text("0.1\n" * 30)
    with pytest.raises(TraceEnded, match=r"device.txt, line 30: the trace ends after 30 chunks"):
        play(tmp_path, f"straggler = ['0=trace:{trace}']\n")


@pytest.mark.slow
def test_a_link_under_two_overlapping_cuts_returns_after_both(tmp_path: Path) -> None:
    """Peer 0 is disconnected from 5 s to 20 s, and also from 10 s to 60 s. So its connections must not return before 60 s. Each round still
    takes 0.4 s, because no peer waits for an exchange over a broken connection."""
    cuts = "".join(f"[[partition]]\npeers = [0]\nat = {at}\nuntil = {until}\n" for at, until in ((5, 20), (10, 60)))
    run = play(tmp_path, cuts, closing="first", max_rounds=200, topology=fixed_ring(tmp_path))
    assert run.peers[0].round == 200
    assert run.event_queue.now == pytest.approx(200 * 0.4, rel=0.15)
    lost = run.peers[0].totals.lost_by_neighbor
    assert set(lost) == {1, 5}
    assert all(110 < count < 150 for count in lost.values()), "about the number of rounds between 5 s and 60 s"


@pytest.mark.slow
def test_a_run_reports_that_all_peers_have_crashed(tmp_path: Path) -> None:
    crashes = "".join(f"[[crash]]\npeer = {peer}\nat = 2\n" for peer in range(6))
    file = tmp_path / "all.toml"
    file.write_text(crashes)
    report = simulate(config(peers=6, chunk_seconds=0.1, max_rounds=60, task="digits", scenario=str(file)))
    assert report["error"] == "all peers have crashed"
    assert report["simulation"]["exit_code"] == ExitCode.LOST
    assert report["train_loss"] is None


@pytest.mark.slow
def test_a_run_that_diverges_ends_with_the_same_error_as_in_the_daemon() -> None:
    report = simulate(config(task="digits", lr=1e9, max_rounds=None, target_loss=0.1))
    assert "chunks in a row had NaN or infinite gradients; lower --lr" in report["error"]
    assert report["simulation"]["exit_code"] == ExitCode.NONFINITE


@pytest.mark.slow
def test_the_event_queue_stays_small() -> None:
    """With ring all-reduce, an exchange may take up to 300 s. If the queue kept an event for the end of this time, the exchanged vectors
    would also stay in memory until then."""
    run = Simulation(config(peers=8, algorithm="ring-all-reduce", task="timing", max_rounds=40))
    most, play = 0, run.round_ended

    def watch(*arguments: Any) -> bool:
        nonlocal most
        most = max(most, len(run.event_queue))
        return play(*arguments)

    run.round_ended = watch  # type: ignore[method-assign,assignment]
    run.run()
    assert 0 < most < 8 * 10


@pytest.mark.slow
def test_phases_whose_vectors_have_already_arrived_do_not_nest_calls(tmp_path: Path) -> None:
    """Peer 0 is much slower than the others. When it is ready, the vectors of all 118 phases of the sum have already arrived. The simulator
    must not process them with nested calls, because these would exceed the recursion limit of this test."""
    file = tmp_path / "far.toml"
    file.write_text("straggler = ['0=200x']\n")
    settings = {"peers": 60, "algorithm": "ring-all-reduce", "in_flight": "drain", "task": "timing", "max_rounds": 1}
    run = Simulation(config(**settings, scenario=str(file)))
    usual = sys.getrecursionlimit()
    sys.setrecursionlimit(len(inspect.stack(0)) + 2 * 59)
    try:
        run.run()
    finally:
        sys.setrecursionlimit(usual)
    assert all(peer.round == 1 for peer in run.peers)


@pytest.mark.slow
def test_the_rounds_of_the_loss_curve_are_those_of_the_peers_that_have_not_crashed(tmp_path: Path) -> None:
    run = play(tmp_path, "[[crash]]\npeer = 2\nat = '1s'\n", task=TASK, max_rounds=10)
    assert run.crashed == {2}
    assert run.curve[-1].rounds == 10
