"""Tests simulated peers that share their batches. They use the same protocol as real peers (peer/grapevine/shared_batch)."""

import random
from pathlib import Path

import pytest
import torch

from grapevine.options.config import Config, validated
from grapevine.shared_batch.leading.shard_trial import TRIAL_STEPS
from grapevine.sim.simulate import simulate
from grapevine.sim.simulator import Simulation
from tests.nightly import nightly_except
from tests.tasks.test_shared_batch import shared
from tests.virtual.one_machine import train_alone

#: A part of 32 samples takes this time on the fastest machine.
PART_SECONDS = 0.1


def timing(num_peers: int, **values: object) -> Config:
    """Return the options of a simulation without a model, in which the speeds of the peers are between 1 and 10."""
    speeds = [1 + 9 * i / (num_peers - 1) for i in range(num_peers)]
    return validated(
        {
            **{"task": "timing", "peers": num_peers, "batch_size": 32 * num_peers, "chunks": num_peers},
            **{"chunk_seconds": PART_SECONDS, "max_rounds": 200},
            "straggler": tuple(f"{i}={10 / speed:.4f}x" for i, speed in enumerate(speeds)),
            **values,
        }
    )


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [2, 8, pytest.param(32, marks=pytest.mark.nightly)])
def test_peers_of_different_speeds_together_reach_the_sum_of_their_speeds(num_peers: int) -> None:
    report = simulate(timing(num_peers))
    fastest = 32 / PART_SECONDS
    total = sum(fastest * (1 + 9 * i / (num_peers - 1)) / 10 for i in range(num_peers))
    assert report["samples"] / report["wall_seconds"] > 0.85 * total


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [pytest.param("sgd", marks=pytest.mark.nightly), "adamw"])
def test_simulated_peers_reach_the_model_of_one_machine(optimizer: str) -> None:
    settings = shared(peers=4, optimizer=optimizer, lr=0.01)
    run = Simulation(settings)
    run.run()
    assert [peer.round for peer in run.peers] == [100] * 4
    for params in run._params:
        torch.testing.assert_close(params, train_alone(settings, 100), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "event",
    [
        "[[crash]]\npeer = 0\nat = 1\n",
        "[[partition]]\npeers = [0]\nat = 1\nuntil = 6\n",
        "straggler = ['0=pause:2s@1s']\n",
    ],
)
def test_the_others_continue_without_a_peer(tmp_path: Path, event: str) -> None:
    """The lost peer decides which gradients a step contains, until another one replaces it."""
    file = tmp_path / "scenario.toml"
    file.write_text(event)
    run = Simulation(shared(peers=4, max_rounds=100, scenario=str(file)))
    run.run()
    assert run.failure is None
    assert all(peer.round == 100 for peer in run.peers if peer.peer not in run.crashed)
    assert run.event_queue.now < 100 * 0.4 / 3 + 3.5
    others = run._params[1:]
    assert all(torch.equal(params, others[0]) for params in others)
    torch.testing.assert_close(others[0], train_alone(shared(peers=4), 100), rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", nightly_except(range(8), 0, 1))
def test_stragglers_and_faults_do_not_change_the_model(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw, file = random.Random(seed), tmp_path / "scenario.toml"
    if seed % 2:
        monkeypatch.setattr("grapevine.sim.shared_steps.SMALL_BYTES", 0)
    crashed, apart, paused = draw.sample(range(5), 3)
    at = draw.uniform(0.1, 2)
    file.write_text(
        f"straggler = ['all=chunk-exp:1', '{paused}=pause:2s@{draw.uniform(0.1, 3):.2f}s']\n"
        f"[[crash]]\npeer = {crashed}\nat = {draw.uniform(0.1, 3)}\n"
        f"[[partition]]\npeers = [{apart}]\nat = {at}\nuntil = {at + 2}\n"
    )
    settings = shared(peers=5, batch_size=32, max_rounds=60, seed=seed, scenario=str(file))
    run = Simulation(settings)
    run.run()
    alone = train_alone(settings, 60)
    for peer in set(range(5)) - {crashed}:
        torch.testing.assert_close(run._params[peer], alone, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("wire_dtype", "seconds"), [(None, 0.2), ("fp32", 0.8)])
def test_on_slow_links_simulated_peers_send_8_bits_by_default(
    wire_dtype: str | None, seconds: float, tmp_path: Path
) -> None:
    """A step computes for 2 s. Two peers each send one vector in a sum, which takes 0.8 s with 32 bits."""
    file = tmp_path / "scenario.toml"
    file.write_text('[network]\nbandwidth = "40Mbit/s"\n')
    settings = timing(2, straggler=(), chunk_seconds=2.0, scenario=str(file), wire_dtype=wire_dtype)
    report = simulate(settings, num_parameters=1_000_000)
    trial_seconds = (TRIAL_STEPS + 1) * 1.0  # one peer computes three quarters of these batches
    assert (report["wall_seconds"] - trial_seconds) / 200 == pytest.approx(2.0 + seconds, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_a_large_model_is_trained_to_the_end_after_a_partition_and_a_crash(seed: int, tmp_path: Path) -> None:
    draw, file = random.Random(seed), tmp_path / "scenario.toml"
    num_peers, at = draw.randint(3, 5), draw.uniform(0.1, 1.5)
    apart = draw.sample(range(num_peers), draw.randint(1, 2))
    crash = f"[[crash]]\npeer = {draw.randrange(num_peers)}\nat = {draw.uniform(0.1, 3)}\n"
    file.write_text(
        f'[network]\nlatency = "30ms"\n{crash}[[partition]]\npeers = {apart}\nat = {at}\nuntil = {at + 4}\n'
    )
    run = Simulation(timing(num_peers, straggler="0=4x", max_rounds=25, max_seconds=200, scenario=str(file)))
    run.run()
    assert run.event_queue.now < 60
    assert max(peer.round for peer in run.peers) == 25


def test_two_peers_do_not_answer_each_others_old_messages_for_ever(tmp_path: Path) -> None:
    file = tmp_path / "scenario.toml"
    file.write_text('[network]\nlatency = "0ms"\n[[crash]]\npeer = 2\nat = 0.8\n')
    options = {"algorithm": "qg-dsgdm", "peers": 5, "seed": 182, "straggler": "all=chunk-exp:1", "max_rounds": 25}
    run = Simulation(validated({"task": "timing", "scenario": str(file), **options}))
    run.run()
    assert max(peer.round for peer in run.peers) == 25
