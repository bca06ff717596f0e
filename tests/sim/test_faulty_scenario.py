"""Scenarios with faulty peers: what each fault computes, and which peers are scored."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from rich.console import Console
from torch.utils.data import TensorDataset

from grapevine.assembly.parts import make_real_scenario, make_scenario
from grapevine.monitoring.terminal.live import summary
from grapevine.options.config import validated
from grapevine.options.scenario import Fault
from grapevine.sim.faults import FaultyGradientWorker
from grapevine.sim.simulate import simulate
from grapevine.system.exit_codes import ConfigError
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.model.replica import Replica
from grapevine.training.tasks.digits import DigitsMLP


@pytest.mark.parametrize(("now", "is_faulty"), [(0.5, False), (1.0, True), (2.0, False)])
def test_a_fault_gives_the_gradient_of_the_wrong_data_while_it_lasts(now: float, is_faulty: bool) -> None:
    task, config, indices = DigitsMLP(), validated({}), np.arange(16)
    data = task.train_data()
    fault = Fault(peer=0, at=1, until=2, gradient_scale=-2, input_scale=16, wrong_labels=True)
    found = FaultyGradientWorker(task, Replica(task, config.seed).model, data, [fault], lambda: now).compute(indices)
    if is_faulty:
        data = TensorDataset(data.tensors[0] * 16, (data.tensors[1] + 1) % 10)
    expected = LocalGradientWorker(task, Replica(task, config.seed).model, data).compute(indices)
    torch.testing.assert_close(found.gradient, expected.gradient * (-2 if is_faulty else 1))


@pytest.mark.slow
def test_only_the_healthy_peers_are_scored() -> None:
    report = simulate(validated({"scenario": "faulty", "algorithm": "dpsgd", "peers": 3, "max_rounds": 1}))
    assert [row["peer"] for row in report["peers"] if row["train_loss"] is not None] == [0, 2]
    assert report["train_loss"] == report["curve"][-1]["loss"] < report["curve"][0]["loss"] + 0.01


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("gradient_scale = 2", ""),
        ("gradient_scale = 30", "withheld none of the updates of peer 1: 8 were unusually large"),
        ("gradient_scale = 1000\nuntil = 2.5", "% of the updates of peer 1: 2 were capped"),
    ],
    ids=["normal", "large", "outliers"],
)
def test_the_summary_says_what_was_withheld_without_a_verdict(tmp_path: Path, fault: str, text: str) -> None:
    (file := tmp_path / "faults.toml").write_text(f"[[fault]]\npeer = 1\n{fault}")
    options = {"scenario": file, "algorithm": "dpsgd", "peers": 3, "max_rounds": 8, "lr": 0.01, "chunks": 1}
    options |= {"chunk_seconds": 1, "eval_every": 100}
    report, plain = (simulate(validated({**options, "quarantine": each})) for each in (True, False))
    is_changed = report["train_loss"] != plain["train_loss"]
    assert [row["withheld_fraction"] > 0 for row in report["peers"]] == [False, is_changed, False]
    assert not any(row["fault"] for row in report["peers"])
    with (console := Console(width=300)).capture() as shown:
        console.print(summary(report, None))
    assert text in shown.get()
    assert ("withheld updates" in shown.get()) == bool(text)


@pytest.mark.slow
def test_a_faulty_peer_with_infinite_gradients_does_not_end_the_run(tmp_path: Path) -> None:
    (file := tmp_path / "faults.toml").write_text("[[fault]]\npeer = 1\ninput_scale = 1e39")
    report = simulate(validated({"scenario": file, "algorithm": "dpsgd", "peers": 3, "max_rounds": 6}))
    assert (report["error"], report["rounds"]) == (None, 6)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("peer = 1", {}, "line 1: fault: it has no effect"),
        ("peer = 8\ninput_scale = 2", {}, "line 2: there is no peer 8"),
        ("peer = 1\ninput_scal = 2", {}, "line 3: .*input_scale"),
        ("peer = 0\ninput_scale = 2", {"peers": 1}, "all peers are faulty"),
        ("peer = 0\ninput_scale = 2", {"task": "timing"}, "has no gradients"),
        ("peer = 0\ninput_scale = 2", {"algorithm": "async-sgd"}, "computes no gradients"),
    ],
)
def test_a_fault_without_effect_is_refused(tmp_path: Path, text: str, options: dict[str, Any], message: str) -> None:
    (file := tmp_path / "faults.toml").write_text(f"[[fault]]\n{text}")
    with pytest.raises(ConfigError, match=message):
        make_scenario(validated({"scenario": file, **options}))


def test_real_processes_refuse_a_faulty_peer() -> None:
    with pytest.raises(ConfigError, match="has a faulty peer, which only `grapevine simulate`"):
        make_real_scenario(validated({"scenario": "faulty"}))
