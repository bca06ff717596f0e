"""Tests the output of `grapevine plan`: the properties of a topology, and which edges exchange in which round."""

import json

import pytest

from grapevine_topology import MatchaSchedule, build, describe, draw_schedule
from tests.topology.test_matcha import graph_0


def test_describe_returns_json_with_the_documented_keys() -> None:
    facts = json.loads(json.dumps(describe(graph_0, 0.5)))
    assert list(facts) == [
        "num_peers",
        "num_edges",
        "matchings",
        "activation_probabilities",
        "lambda2",
        "alpha",
        "rho",
        "spectral_gap",
        "expected_matchings_per_round",
    ]
    assert (facts["num_peers"], facts["num_edges"], len(facts["matchings"])) == (8, 12, 5)
    assert facts["expected_matchings_per_round"] == pytest.approx(2.5, abs=1e-5)
    assert describe(build("ring", 8), 1.0)["spectral_gap"] == pytest.approx(1 - 0.804738, abs=1e-6)


def test_chart_shows_when_each_matching_is_active() -> None:
    schedule = MatchaSchedule(graph_0, 0.5, seed=0)
    lines = draw_schedule(schedule, rounds=10).splitlines()
    assert len(lines) == 1 + 5 + 1
    for j in range(5):
        blocks = lines[1 + j][-10:]
        assert [k for k, block in enumerate(blocks) if block == "█"] == [
            k for k in range(10) if j in schedule.active(k)
        ]
    assert lines[-1].split()[-1] == "".join(str(len(schedule.active(k))) for k in range(10))


def test_complete_output() -> None:
    schedule = MatchaSchedule(graph_0, 0.5, seed=0)
    facts = describe(graph_0, 0.5)
    numbers = [facts[name] for name in ("lambda2", "alpha", "rho", "spectral_gap")]
    assert numbers == pytest.approx([0.561202, 0.396430, 0.643975, 0.138611], abs=1e-6)
    assert draw_schedule(schedule, rounds=8, width=12) == EXPECTED_OUTPUT


EXPECTED_OUTPUT = """\
matching            p  rounds 0 .. 7
0-4 1-5 ...     0.984  ████████
1-7 3-6         0.000  ········
0-1 3-7 5-6     0.758  ·██····█
0-7 1-2         0.758  █·██·█·█
1-3             0.000  ········
active at once         22321213"""
