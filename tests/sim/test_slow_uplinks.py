"""Tests simulated runs on very slow links: the outer momentum, the time of the mixing, and the warnings about non-IID data."""

import logging
from pathlib import Path
from typing import Any, Self

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine.assembly.non_iid import BATCH_NORM
from grapevine.monitoring.terminal.live import advice
from grapevine.sim.simulate import simulate
from grapevine.tasks.parts import assemble
from tests.daemon.rig import config
from tests.sim.test_advice import timed
from tests.sim.test_slices import Bowl, D, Links
from tests.training.chunks.split_tasks import Plain

#: A quantized model of 1 MB takes 16 steps.
VERY_THIN = "latency = 0\nbandwidth = '5kB/s'"


class Slope(Bowl):
    """The mean gradient is 1 in each element, and that of a sample is noisy."""

    def train_data(self) -> Dataset[Any]:
        noise = 50 * torch.randn(200, D, generator=torch.Generator().manual_seed(0))
        return TensorDataset(torch.zeros(400, dtype=torch.long), 1 + torch.cat([noise, -noise]))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs * targets).sum(1).mean()


@pytest.mark.slow
@pytest.mark.parametrize(("momentum", "low", "high"), [(0, 0.95, 1.05), (0.5, 1.5, 2.0)])
def test_the_momentum_multiplies_the_rate(momentum: float, low: float, high: float) -> None:
    options: dict[str, Any] = {"peers": 2, "max_rounds": 200, "lr": 1e-4, "outer_momentum": momentum}
    run = Links(lambda i, j: 20.0, f"{__name__}:Slope", is_random=False, **options)
    assert low < (run.before - run.after).mean() / (200 * 1e-4) < high


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "options", "momentum"),
    [
        (VERY_THIN, {}, 0.4),
        (VERY_THIN, {"algorithm": "matcha", "budget": 1}, 0.4),
        (VERY_THIN, {"outer_momentum": 0.6}, 0.6),
        (VERY_THIN, {"outer_momentum": 0}, 0),
        (VERY_THIN, {"wire_dtype": "int8"}, 0),
        ("latency = 5", {}, 0),
    ],
    ids=["default", "matcha", "given", "off", "int8", "latency"],
)
def test_the_report_has_the_momentum(tmp_path: Path, network: str, options: dict[str, Any], momentum: float) -> None:
    report = timed(tmp_path, network, **options)
    assert [peer["outer_momentum"] for peer in report["peers"]] == pytest.approx([momentum] * 2)
    assert not any("--scale-lr" in each for each in advice(report | {"train_loss": 1.0}))


@pytest.mark.slow
def test_a_rate_near_the_limit_of_one_machine_is_stable_with_some_latency() -> None:
    run = Links(lambda i, j: 0.3, "Bowl", peers=4, max_rounds=80, lr=1.7)
    assert run.after.norm() < 0.01 * run.before.norm()


def test_a_round_that_waits_for_its_exchange_is_charged_for_the_mixing(tmp_path: Path) -> None:
    """The model has 250,000 elements, so 400 ns for each are 0.1 s."""
    options: dict[str, Any] = {"mixing_order": "step-first", "max_staleness": 0, "max_rounds": 10}
    free, costly = (
        timed(tmp_path, f"latency = 0\n{costs}", **options)["wall_seconds"]
        for costs in ("", "[mixing]\nencode_fp32 = 400\nmix_fp32 = 800")
    )
    assert costly - free == pytest.approx(10 * 0.3, rel=0.01)


@pytest.mark.slow
def test_a_cpu_gives_the_mixing_a_share_of_the_step_and_an_accelerator_all_of_it(tmp_path: Path) -> None:
    costs = "latency = 0\n[mixing]\nencode_fp32 = 40\nmix_fp32 = 80\non_accelerator = "
    cpu, accelerator = (
        timed(tmp_path, costs + each, 25_000_000, wire_dtype="fp32")["peers"][0] for each in ("false", "true")
    )
    assert cpu["slow_edge_cause"] == accelerator["slow_edge_cause"] == "cpu"
    assert 3 <= accelerator["slow_edge_rounds"] <= 5
    assert cpu["slow_edge_rounds"] >= 2 * accelerator["slow_edge_rounds"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partition", "bandwidth", "is_warned"),
    [("sorted", "4kB/s", True), ("iid", "4kB/s", False), ("sorted", "1GB/s", False)],
)
def test_non_iid_data_on_a_slow_link_get_one_early_warning(
    partition: str, bandwidth: str, is_warned: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (scenario := tmp_path / "link.toml").write_text(f"[network]\nbandwidth = '{bandwidth}'\n")
    options: dict[str, Any] = {"peers": 2, "chunks": 1, "chunk_seconds": 1.0, "max_rounds": 90, "wire_dtype": "fp32"}
    with caplog.at_level(logging.WARNING):
        report = simulate(config(task="digits", partition=partition, scenario=str(scenario), eval_every=1e6, **options))
    warnings = [message for message in caplog.messages if message.startswith("the data are non-IID")]
    assert len(warnings) == is_warned
    for message in warnings:
        steps = int(message.split(" need ")[1].split()[0])
        assert steps == pytest.approx(report["peers"][0]["slow_edge_rounds"], rel=0.2)
        assert "Shuffle the data among the peers" in message


class Frozen(nn.Sequential):
    def train(self, mode: bool = True) -> Self:
        return super().train(False)


class Normalized(Plain):
    def layer(self) -> nn.Module:
        return nn.BatchNorm1d(8).eval()


class Pretrained(Plain):
    def layer(self) -> nn.Module:
        return Frozen(nn.BatchNorm1d(8))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "partition", "is_warned"),
    [("Normalized", "sorted", True), ("Normalized", "iid", False), ("Pretrained", "sorted", False)],
)
def test_batch_statistics_of_non_iid_data_get_one_warning(
    task: str, partition: str, is_warned: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        for peer in range(2):
            assemble(config(task=f"{__name__}:{task}", partition=partition, peers=2), peer, lambda event: None)
    assert caplog.messages.count(BATCH_NORM) == is_warned
