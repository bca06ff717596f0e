"""Tests what the summary of a simulated gossip run names as the limit of its speedup."""

from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from grapevine.monitoring.terminal.live import advice, summary
from grapevine.sim.simulate import simulate
from tests.daemon.rig import config

#: A model of 1 MB takes 40 steps.
THIN = "latency = 0\nbandwidth = '25kB/s'"


def timed(folder: Path, network: str, size: int = 250_000, **options: Any) -> dict[str, Any]:
    """Return the report of two peers with steps of one second. The task `timing` has no model, and exchanges only headers."""
    (scenario := folder / "link.toml").write_text(f"[network]\n{network}\n")
    base = {"task": "timing", "peers": 2, "chunks": 1, "chunk_seconds": 1.0, "max_rounds": 130}
    return simulate(config(**base | options, scenario=str(scenario)), num_parameters=size)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "options", "rounds", "ending"),
    [
        (THIN.replace("25k", "5k"), {}, 16, "the bandwidth; use a faster link"),
        (THIN, {"wire_dtype": "fp32"}, 44, "the bandwidth; leave out --wire-dtype to send quantized slices"),
        (THIN, {"mixing_order": "mix-first"}, 40, "the link; leave out --mixing-order to send slices"),
        ("latency = 5", {}, 21, "the latency; choose a --topology that connects nearby peers"),
    ],
    ids=["quantized", "fp32", "whole models", "latency"],
)
def test_the_summary_names_a_slow_link_and_its_fix(
    tmp_path: Path, network: str, options: dict[str, Any], rounds: int, ending: str
) -> None:
    report = timed(tmp_path, network, **options)
    assert [peer["slow_edge_rounds"] for peer in report["peers"]] == pytest.approx([rounds] * 2, abs=2)
    if "bandwidth" in ending:
        assert [peer["slices_per_model"] for peer in report["peers"]] == pytest.approx([rounds] * 2, abs=1)
    (message,) = advice(report)
    assert message.startswith("peers 0 and 1 need ")
    assert message.endswith(f"rounds to exchange a model, limited by {ending}")
    (console := Console(width=200, record=True)).print(summary(report, None))
    assert message in console.export_text()


def test_the_summary_is_silent_about_a_fast_link(tmp_path: Path) -> None:
    report = timed(tmp_path, "latency = 0.001", peers=4, max_rounds=10)
    assert [peer["slow_edge_cause"] for peer in report["peers"]] == [None] * 4
    assert advice(report) == []


@pytest.mark.slow
def test_sgd_gets_the_advice_to_scale_its_rate_for_the_batches_that_the_peers_have_computed() -> None:
    equal, uneven = (simulate(config(max_rounds=8, straggler=each)) for each in ((), ("0=4x", "1=4x")))
    assert advice(equal)[0].startswith("the global batch is 4.0 times that of a peer; --scale-lr raises")
    assert advice(uneven)[0].startswith("the global batch is 2.5 times")
    assert advice(equal | {"error": "the loss is NaN"}) == []


@pytest.mark.slow
def test_non_iid_data_get_that_advice_only_with_the_drift_correction() -> None:
    on, off = (advice(simulate(config(max_rounds=3, partition="own", correct_drift=each))) for each in (True, False))
    assert "--scale-lr" in on[0]
    assert not off


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "dpsgd"])
def test_a_batch_of_four_times_the_size_sends_a_quarter_for_the_same_samples(algorithm: str) -> None:
    small, large = (simulate(config(algorithm=algorithm, batch_size=size, max_rounds=64 // size)) for size in (8, 32))
    assert small["samples"] == large["samples"]
    assert small["bytes_sent"] == pytest.approx(4 * large["bytes_sent"], rel=0.05)
