"""Tests the daemons of gossip scripts that are lost, late, paused, disconnected or restarted."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from tests.nightly import nightly_except
from tests.virtual.gossip.cluster import Fault, Kind, Plan, simulate
from tests.virtual.gossip.oracles import (
    CLOCK,
    FITTED,
    PROBLEM,
    TALLY,
    check_trained,
    clock_after,
    common_model,
    replicas,
    same_weights,
)
from tests.virtual.gossip.schedule import ENGINES, check, draw

pytestmark = pytest.mark.slow
EACH_ENGINE = pytest.mark.parametrize("engine", ENGINES)


@EACH_ENGINE
def test_the_first_peer_is_killed_and_comes_back(engine: str) -> None:
    options = {**ENGINES[engine], "whole_batches": True}
    result = simulate(plan := Plan(PROBLEM, options, [Fault("kill", 0, 6, 0.5)], steps=20))
    weights, again = common_model(result, range(3)), result.finished[0]
    check_trained(plan, weights)
    assert weights[TALLY][0] > clock_after(10) / 3, "the steps of both processes must count"
    assert min(again.samples) >= 6
    _, momentum = again.states[min(again.states)]
    assert (momentum[CLOCK] < -1.9) == (engine != "graph-of-sites"), "only a private momentum is not copied"


def test_relay_applies_the_updates_of_a_restarted_peer() -> None:
    result = simulate(Plan(PROBLEM, {"algorithm": "relay", "whole_batches": True}, [Fault("kill", 0, 6, 0.5)]))
    weights = common_model(result, range(3))
    assert (weights[FITTED] - 1).abs().max() < 0.2
    assert 0.5 < weights[TALLY][0] / weights[TALLY][1] < 1.1


@EACH_ENGINE
def test_the_others_continue_while_a_peer_is_paused(engine: str) -> None:
    """At the end, a peer gets 3 s for its last steps. So one of the three can skip 6 or 7 steps, which costs the mean a third."""
    pause = Fault("pause", 1, 3, 4.5)
    equal = {"weighting": "peers"} if engine == "mixed" else {}  # with masses, its late steps would add to the run's
    result = simulate(plan := Plan(PROBLEM, {**ENGINES[engine], "whole_batches": True, **equal}, [pause]))
    check_trained(plan, common_model(result, range(3)), lost_steps=7 / 3)
    assert result.reached[pause][0] > 6


@EACH_ENGINE
def test_a_peer_joins_late_and_another_one_is_disconnected(engine: str) -> None:
    options = {**ENGINES[engine], "whole_batches": True, "min_peers": 2}
    faults = Fault("join", 2, 3), Fault("cut", 0, 12, 1.0)
    # With shared data, the cluster grows beyond its first peers.
    result = simulate(plan := Plan(PROBLEM, options, faults, peers=2 + ("sites" in engine)))
    check_trained(plan, weights := common_model(result, range(3)))
    assert weights[TALLY][2] > clock_after(10) / 3


@pytest.mark.parametrize("engine", ["models", "ring"])
def test_only_the_hung_script_is_reported_until_it_continues(engine: str, caplog: pytest.LogCaptureFixture) -> None:
    options = {**ENGINES[engine], "whole_batches": True, "round_timeout": 10}
    simulate(Plan(PROBLEM, options, [Fault("stall", 1, 3, 14.0)], peers=2, steps=24, slowness={0: 4.0, 1: 4.0}))
    reports = [each.getMessage().partition(" for ")[0] for each in caplog.records if each.module == "health_watch"]
    assert reports == ["peer 1: its script has made no progress", "peer 1: its training makes progress again"]


def test_a_late_site_does_not_get_the_momentum_that_another_one_has_saved(tmp_path: Path) -> None:
    options = {**ENGINES["graph-of-sites"], "min_peers": 1, "checkpoint": str(tmp_path), "checkpoint_every": 0.01}
    late = simulate(Plan(PROBLEM, options, [Fault("join", 1, 4)], peers=2, steps=14)).finished[1]
    _, momentum = late.states[min(late.states)]
    assert momentum[CLOCK] == -1


def test_a_gradient_ring_closes_around_two_adjacent_losses() -> None:
    plan = Plan(PROBLEM, ENGINES["ring"], [Fault("kill", 2, 4), Fault("kill", 3, 4)], peers=6, steps=12)
    check_trained(plan, common_model(simulate(plan), [0, 1, 4, 5]))


def test_the_last_member_of_a_ring_waits_without_a_busy_loop() -> None:
    plan = Plan(PROBLEM, {**ENGINES["ring"], "whole_batches": True}, [Fault("kill", 0, 6)])
    check_trained(plan, common_model(simulate(plan), [1, 2]))


@pytest.mark.parametrize("engine", ["models", "ring"])
def test_a_peer_that_stays_disconnected_fails(engine: str) -> None:
    result = simulate(plan := Plan(PROBLEM, ENGINES[engine], [Fault("cut", 0, 4)], steps=12))
    check_trained(plan, common_model(result, [1, 2]))
    assert "without a common model" in result.finished[0].error


@pytest.mark.parametrize(("engine", "kind"), [("ring-of-sites", "crash"), ("graph-of-sites", "stop")])
def test_a_run_without_one_of_its_sites_has_a_model_and_fails(engine: str, kind: Kind) -> None:
    result = simulate(plan := Plan(PROBLEM, ENGINES[engine], [Fault(kind, 1, 4)], steps=12))
    check_trained(plan, same_weights(result.finished.values()))
    assert all("without peer 1" in result.finished[peer].error for peer in (0, 2))


def test_a_site_that_has_ended_waits_for_the_restart_of_another_one() -> None:
    faults = Fault("break", 0, 4), Fault("kill", 1, 8, 5.0)
    plan = Plan(PROBLEM, {"partition": "own", "keep_training": True}, faults, peers=2, steps=16)
    check_trained(plan, common_model(simulate(plan), range(2)))


@pytest.mark.parametrize("engine", ["models", "mixed", "ring"])
@pytest.mark.parametrize(("peer", "delay"), [(0, 0.0), (0, 0.04), (0, 0.08), (2, 0.04)])
def test_a_loss_during_the_final_mean_leaves_a_mean(engine: str, peer: int, delay: float) -> None:
    options = {**ENGINES[engine], "whole_batches": True, "weighting": "peers", "closing": "barrier"}
    if engine == "models":  # otherwise the three replicas would be equal before the final mean
        options["mixing_order"] = "mix-first"
    plan, others = Plan(PROBLEM, options, [Fault("kill", peer, 4, delay=delay)], steps=4), [*{0, 1, 2} - {peer}]
    weights, x = common_model(simulate(plan), others), replicas(plan)
    assert weights.allclose(x.mean(0)) or weights.allclose(x[others].mean(0)), (weights, x)


@pytest.mark.parametrize("kind", ["kill", "stop"])
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
def test_a_run_continues_from_its_checkpoints_as_without_the_interruption(
    algorithm: str, kind: Kind, tmp_path: Path
) -> None:
    saving = {"checkpoint": str(tmp_path), "checkpoint_every": 0.01 if kind == "kill" else 1000}
    plan = Plan(
        PROBLEM, {"algorithm": algorithm, "partition": "own", "closing": "barrier", **saving}, peers=2, steps=10
    )
    assert not simulate(replace(plan, faults=[Fault(kind, peer, 5, delay=0.1) for peer in range(2)])).finished
    result = simulate(plan)
    torch.testing.assert_close(common_model(result, range(2)), replicas(plan).mean(0))
    assert all(4 <= min(each.samples) <= 7 for each in result.scripts)


def test_a_script_that_ends_before_its_checkpoint_fails_and_leaves_it_intact(tmp_path: Path) -> None:
    plan = Plan(PROBLEM, {"algorithm": "dpsgd", "checkpoint": str(tmp_path)}, peers=2, steps=8)
    expected = common_model(simulate(plan), range(2))
    assert [each.error for each in simulate(replace(plan, steps=4)).scripts] == ["premature"] * 2
    torch.testing.assert_close(common_model(simulate(plan), range(2)), expected)


@pytest.mark.parametrize("seed", nightly_except(range(10), 0, 1, 4, 7, 8))  # each engine, and each kind of fault
def test_random_faults(seed: int) -> None:
    check(draw(seed))


def test_a_seed_determines_the_run() -> None:
    plan = Plan(PROBLEM, ENGINES["mixed"], [Fault("kill", 0, 2, 0.1)], peers=2, steps=8)
    assert simulate(plan).digest == simulate(plan).digest != simulate(replace(plan, seed=1)).digest
