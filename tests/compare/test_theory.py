"""Tests the formulas that predict the speed of a run: their results are compared with known values and with the simulator."""

from pathlib import Path

import pytest

from grapevine.compare.theory import expected_speed_up, one_slow, own_rate, theory
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.training.stragglers import parse


def test_expected_speed_ups_match_known_values() -> None:
    assert [one_slow(8, 8, k, "redo") for k in (2, 3, 4, 10)] == pytest.approx([1.875, 2.71875, 3.625, 8.875])
    assert [one_slow(8, 8, k, "carry") for k in (2, 4, 10)] == pytest.approx([1.875, 3.625, 8.875])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "rate"),
    [
        ("0=2x", 100.0),
        ("0=exp:1", 200.0 * 0.596347),  # E[1 / (1 + E)] = e E_1(1)
        ("0=chunk-exp:2", 100.0),
        ("0=pareto:2", 200.0 * 2 / 3),
        ("0=bimodal:0.1,10", 200.0 * 0.91),
        ("0=pause:5s@5s/20s", 150.0),
        ("0=pause:30s@20s", 140.0),
        ("0=pause:60s@70s/80s", 140.0),
    ],
)
def test_the_throughput_of_a_slow_device(spec: str, rate: float) -> None:
    """At normal speed, the device computes 2 samples in 10 ms, which are 200 samples per second. `spec` makes it slower. The run takes 100
    s."""
    assert own_rate(parse([spec], 1)[0], 0.01, 2, 100.0) == pytest.approx(rate, rel=1e-5)


def test_the_expected_speed_up_is_none_without_a_formula() -> None:
    for specs in (["0=2x", "1=3x"], ["all=exp:1"], ["0=pause:3s@1s"], ["all=chunk-exp:1", "0=2x"]):
        assert expected_speed_up(parse(specs, 4), 8, "redo") is None
    assert expected_speed_up(parse([], 4), 8, "carry") == 1.0
    assert expected_speed_up(parse(["0=2x"], 4), 8, "drain") is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param("none", marks=pytest.mark.nightly),
        "one-4x",
        pytest.param("hetero-1-to-4", marks=pytest.mark.nightly),
    ],
)
def test_only_non_blocking_training_nearly_reaches_the_highest_throughput(scenario: str) -> None:
    shares = {}
    for closing in ("first", "barrier"):
        config = validated(
            {
                "task": "timing",
                "algorithm": "dpsgd",
                "scenario": scenario,
                "closing": closing,
                "max_rounds": 150,
                "chunk_seconds": 0.1,
            }
        )
        expected = theory(config, simulate(config))
        assert expected["share_of_ceiling"] is not None
        shares[closing] = expected["share_of_ceiling"]
    assert 0.97 < shares["first"] <= 1.0 + 1e-9
    # With a barrier, all eight devices are as slow as the slowest one, which has a quarter of the normal speed.
    ceilings = {"none": 8.0, "one-4x": 7.25, "hetero-1-to-4": sum(7 / (7 + 3 * i) for i in range(8))}
    speed = 1.0 if scenario == "none" else 0.25
    assert shares["barrier"] == pytest.approx(8 * speed / ceilings[scenario], abs=0.01)


def test_the_highest_throughput_needs_the_chunk_time_of_every_device(tmp_path: Path) -> None:
    trace = tmp_path / "trace.txt"
    trace.write_text("0.01\n" * 500)
    report = {"wall_seconds": 10.0, "samples": 500}
    config = validated({"peers": 2, "straggler": (f"0=trace:{trace}",)})
    assert theory(config, report)["ceiling_samples_per_second"] is None
    assert theory(config, report, 0.01)["ceiling_samples_per_second"] == pytest.approx(400.0)


def test_a_killed_peer_does_not_count_after_its_end(tmp_path: Path) -> None:
    file = tmp_path / "crash.toml"
    file.write_text("[[crash]]\npeer = 1\nat = 5\n")
    found = theory(validated({"peers": 2, "scenario": str(file)}), {"wall_seconds": 10.0, "samples": 500}, 0.01)
    assert found["ceiling_samples_per_second"] == pytest.approx(200.0 * 1.5)
