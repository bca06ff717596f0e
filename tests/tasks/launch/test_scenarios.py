"""Tests scenarios of `grapevine up`, which emulate failures and slow networks with real processes."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import Grapevine

pytestmark = pytest.mark.processes


def up(grapevine: Grapevine, folder: Path, scenario: str, *words: str) -> dict[str, Any]:
    """Run `grapevine up` with a scenario, and return the report of the run. scenario: the text of the scenario file. words: further
    options."""
    file, report = folder / "scenario.toml", folder / "report.json"
    file.write_text(scenario)
    done = grapevine("up", "--scenario", str(file), "--report", str(report), "--metrics-port", "-1", *words)
    assert done.code == 0, done.err
    loaded: dict[str, Any] = json.loads(report.read_text())
    return loaded


@pytest.mark.slow
def test_a_peer_is_killed_at_the_set_time_and_the_others_continue(grapevine: Grapevine, tmp_path: Path) -> None:
    crash = "[[crash]]\npeer = 2\nat = '500ms'\n"
    report = up(
        grapevine,
        tmp_path,
        crash,
        "--algorithm",
        "dpsgd",
        "--peers",
        "4",
        "--chunk-seconds",
        "0.01",
        "--max-rounds",
        "25",
    )
    assert [peer["peer"] for peer in report["peers"]] == [0, 1, 3]
    assert all(peer["rounds"] == 25 for peer in report["peers"])
    assert report["lost"].keys() == {"2"}
    for peer in report["peers"]:
        # No peer waits at the end. So the last exchanges of a slower one are stale, because its neighbours have finished.
        assert bool(peer["edges_lost"].keys() - {"stale"}) == (peer["peer"] in (1, 3))


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "steps"), [("fp32", 2), pytest.param("bf16", 6, marks=pytest.mark.nightly)])
def test_each_step_of_a_ring_all_reduce_takes_the_latency_of_the_network(
    grapevine: Grapevine, tmp_path: Path, wire: str, steps: int
) -> None:
    """Each message takes 30 ms, so the number of steps determines how long a round lasts. The N = 4 peers can exchange whole vectors, which
    needs N / 2 steps. Or they exchange parts of the vectors, which needs 2 (N - 1) steps. The format of the vectors determines which way
    they use."""
    slow = "[network]\nlatency = '30ms'\nbandwidth = '1Gbit/s'\n"
    words = (
        "--peers",
        "4",
        "--algorithm",
        "ring-all-reduce",
        "--closing",
        "barrier",
        "--chunk-seconds",
        "0.001",
        "--max-rounds",
        "8",
        "--wire-dtype",
        wire,
    )
    report = up(grapevine, tmp_path, slow, *words)
    for peer in report["peers"]:
        assert len(peer["timeline"]) == 8
        assert peer["timeline"][-1][-1] >= (8 * steps - 1) * 0.03, "the messages of a round are sequential"


def test_a_scenario_that_only_the_simulator_supports_is_refused_before_a_process_starts(
    grapevine: Grapevine, tmp_path: Path
) -> None:
    file = tmp_path / "cut.toml"
    file.write_text("[[partition]]\npeers = [0]\nat = 1\nuntil = 2\n")
    done = grapevine("up", "--scenario", str(file))
    assert done.code == 2
    assert done.err.strip().endswith("has a partition, which only `grapevine simulate` can emulate")
    assert "listens" not in done.out
