"""Tests the periodic validation, the best model and early stopping, with real peers in virtual time."""

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from grapevine.daemon.mean_model import MeanModel
from grapevine.members.validation import Validation
from grapevine.monitoring.report.totals import Totals
from grapevine.system.exit_codes import ExitCode, Fatal
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import NUM_INPUTS, NUM_SAMPLES, Linear
from tests.daemon.test_metrics import scrape
from tests.nightly import nightly_except
from tests.virtual.trainer import in_virtual_time


class Overfitting(Linear):
    """The test targets are half of the training targets. So the test loss falls, and then rises again."""

    def test_data(self) -> Dataset[Any]:
        inputs, targets = self.train_data().tensors  # type: ignore[attr-defined]
        return TensorDataset(inputs, targets / 2)

    def evaluate(self, model: nn.Module) -> dict[str, Any]:
        inputs, targets = self.test_data().tensors  # type: ignore[attr-defined]
        return {"fit": -self.loss(model(inputs), targets), "first": model(inputs)[:2, 0]}


class _Counting(nn.Linear):
    """Its output depends on a counter, which is not in the vector of the model."""

    passes: Tensor

    def __init__(self) -> None:
        super().__init__(NUM_INPUTS, 1)
        self.register_buffer("passes", torch.tensor(0))

    def forward(self, inputs: Tensor) -> Tensor:
        self.passes += self.training
        return super().forward(inputs) + self.passes / 1000


class WithState(Overfitting):
    def model(self) -> nn.Module:
        return _Counting()


class Running:
    """A cluster, and the validations that each of its peers has seen. With a `folder`, each peer saves its own file there."""

    def __init__(self, task: type[Linear] = Overfitting, folder: Path | None = None, **values: object) -> None:
        usual = {"peers": 3, "chunks": 1, "chunk_seconds": 0.1, "lr": 0.01, "max_rounds": 100}
        self.rig = Rig(config(task=f"{__name__}:{task.__name__}", **usual | values))
        for i in range(self.rig.config.peers if folder else 0):
            self.rig.configs[i] = self.rig.config.model_copy(update={"save": folder and folder / str(i)})
        self.peers = self.rig.build().peers
        self.seen: list[list[Validation]] = [[] for _ in self.peers]
        for peer, seen in zip(self.peers, self.seen, strict=True):
            peer.validator.listeners.append(seen.append)


def loss_of_file(path: Path, task: type[Linear] = Overfitting) -> float:
    model = task().model().eval()
    model.load_state_dict(load_file(path))
    inputs, targets = task().test_data().tensors  # type: ignore[attr-defined]
    return task().loss(model(inputs), targets).item()


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "model"), [("dpsgd", "mean"), ("shared-batch", "replica")])
@in_virtual_time
async def test_all_peers_show_the_same_validations_by_default(algorithm: str, model: str) -> None:
    run = Running(algorithm=algorithm, max_rounds=None, max_seconds=7.0)
    await run.rig.run()
    assert len(run.seen[0]) >= 3
    assert run.seen[0] == run.seen[1] == run.seen[2]
    assert {(each.peer, each.model) for each in run.seen[0]} == {(0, model)}
    last, page = run.seen[0][-1], scrape(run.peers[2].metrics)
    assert list(last.values()) == ["loss", "fit", "first/0", "first/1"]
    assert page["grapevine_eval_loss"] == {(): last.loss}
    assert page["grapevine_eval_metric"]["fit",] == pytest.approx(-last.loss)
    assert page["grapevine_evaluated_model"] == {(model,): 1}


@pytest.mark.slow
@pytest.mark.parametrize(("monitor", "model"), [(None, "replica"), ("loss", "mean")])
@in_virtual_time
async def test_a_slow_mean_is_used_only_if_an_option_needs_it(monitor: str | None, model: str) -> None:
    run, gather = Running(max_rounds=None, max_seconds=9.0, monitor=monitor), MeanModel.gather

    async def slowly(*arguments: Any) -> object:
        await asyncio.sleep(6.0)
        return await gather(*arguments)

    with mock.patch.object(MeanModel, "gather", slowly):
        await run.rig.run()
    assert [each.model for each in run.seen[1]] == [model]


@pytest.mark.slow
@pytest.mark.parametrize(("monitor", "model"), [(None, "replica"), ("loss", "mean")])
@in_virtual_time
async def test_a_mean_that_a_link_would_delay_begins_only_if_an_option_needs_it(
    monitor: str | None, model: str
) -> None:
    run = Running(algorithm="dpsgd", max_rounds=None, max_seconds=7.0, monitor=monitor)
    with mock.patch.object(Totals, "transfer_seconds", return_value=60.0):
        await run.rig.run()
    assert {each.model for each in run.seen[1]} == {model}


@pytest.mark.slow
@in_virtual_time
async def test_a_host_with_little_memory_does_not_validate_by_default(caplog: pytest.LogCaptureFixture) -> None:
    with mock.patch("grapevine.tasks.peer.host_bytes", return_value=100):
        run = Running(peers=2, max_rounds=30)
    await run.rig.run()
    assert run.seen == [[], []]
    assert "its host has little memory" in caplog.text


@pytest.mark.slow
@in_virtual_time
async def test_validations_do_not_change_the_training() -> None:
    runs = [Running(closing="barrier", max_rounds=40, eval_steps=steps) for steps in (0, 10)]
    for run in runs:
        await run.rig.run()
    assert [[each.round for each in run.seen[1]][:3] for run in runs] == [[], [10, 20, 30]]
    assert torch.equal(runs[0].peers[1].final_model()[0], runs[1].peers[1].final_model()[0])


@pytest.mark.slow
@in_virtual_time
async def test_the_validated_model_is_the_mean_of_the_replicas() -> None:
    run = Running(max_rounds=None)
    running = asyncio.create_task(run.rig.run())
    await asyncio.sleep(1.0)
    for i, peer in enumerate(run.peers):
        peer.runner.master.params.fill_(3.0 * i)
    model, outcome = await run.peers[0].end.current_model()
    assert (model.tolist(), outcome.num_peers) == ([3.0] * 7, 3)
    assert all(peer.end.means.received is None for peer in run.peers)
    for peer in run.peers:
        peer.request_stop("the test is over")
    await running


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    nightly_except(
        ["dpsgd", "shared-batch", "ring-all-reduce", "matcha", "relay", "ad-psgd", "sync-sgd", "async-sgd"],
        "dpsgd",
        "shared-batch",
        "ring-all-reduce",
        "async-sgd",
    ),
)
@in_virtual_time
async def test_early_stopping_ends_all_peers_and_keeps_the_best_model(algorithm: str, tmp_path: Path) -> None:
    run = Running(algorithm=algorithm, max_rounds=2000, early_stopping_patience=3, save=tmp_path / "net.safetensors")
    summaries = await run.rig.run()
    assert {each.stop_reason for each in summaries} == {"stopped early: loss has not improved for 3 epochs"}
    best, last = min(run.seen[0], key=lambda each: each.loss), run.seen[0][-1]
    assert last.samples // NUM_SAMPLES - round(best.samples / NUM_SAMPLES) == 3
    assert loss_of_file(tmp_path / "net.best.safetensors") == pytest.approx(best.loss, rel=1e-5)
    for peer in run.peers:
        assert torch.equal(peer.final_model()[0], run.peers[0].final_model()[0])
        assert scrape(peer.metrics)["grapevine_best_metric"] == {("loss",): best.loss}
    assert os.listdir(tmp_path) == ["net.best.safetensors"]


@pytest.mark.slow
@in_virtual_time
async def test_the_best_file_has_the_state_outside_the_vector(tmp_path: Path) -> None:
    run = Running(WithState, monitor="fit", monitor_mode="max", eval_steps=5, save=tmp_path / "net")
    await run.rig.run()
    best = min(run.seen[0], key=lambda each: each.loss)
    assert best != run.seen[0][-1]
    assert loss_of_file(tmp_path / "net.best", WithState) == pytest.approx(best.loss, rel=1e-5)


@pytest.mark.slow
@in_virtual_time
async def test_the_next_peer_continues_the_validations_and_knows_the_best_value(tmp_path: Path) -> None:
    run = Running(monitor="loss", eval_steps=10, max_rounds=150, save=tmp_path / "net")
    running = asyncio.create_task(run.rig.run())
    while len(run.seen[1]) < 8:
        await asyncio.sleep(0.1)
    run.rig.transports[0].kill()  # type: ignore[attr-defined]
    run.peers[0].request_stop("the test killed it")
    await running
    best = min(run.seen[2], key=lambda each: each.loss)
    assert (best.peer, run.seen[2][-1].peer) == (0, 1)
    assert loss_of_file(tmp_path / "net.best") == pytest.approx(best.loss, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("resume", ["auto", "path", "never"])
@in_virtual_time
async def test_the_best_model_survives_a_resume(resume: str, tmp_path: Path) -> None:
    options: dict[str, Any] = {
        "monitor": "loss",
        "eval_steps": 10,
        "checkpoint": tmp_path / "saved",
        "save": tmp_path / "net",
    }
    first = Running(**options, max_rounds=60)
    await first.rig.run()
    best = min(each.loss for each in first.seen[0])
    other = Running(monitor="loss", eval_steps=2, max_rounds=5, save=tmp_path / "net")  # overwrites the file
    await other.rig.run()
    assert loss_of_file(tmp_path / "net.best") > 2 * best
    if resume == "path":
        resume = shutil.move(str(tmp_path / "saved"), str(tmp_path / "moved"))
    second = Running(**options, resume=resume, max_rounds=75, mixing_order="step-first", lr=1e-4)
    await second.rig.run()
    later = min(each.loss for each in second.seen[0])
    assert later > best
    assert loss_of_file(tmp_path / "net.best") == pytest.approx(later if resume == "never" else best, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_rounds": 60}, {"early_stopping_patience": 2}])
@in_virtual_time
async def test_every_host_gets_the_best_model(limit: dict[str, Any], tmp_path: Path) -> None:
    run = Running(peers=5, monitor="loss", eval_steps=10, folder=tmp_path, **limit)
    with mock.patch("grapevine.tasks.validation.best_model.PIECE_BYTES", 200):
        await run.rig.run()
    best = min(each.loss for each in run.seen[0])
    assert [loss_of_file(tmp_path / f"{i}.best") for i in range(5)] == pytest.approx([best] * 5, rel=1e-5)
    assert len(os.listdir(tmp_path)) == 5


@pytest.mark.slow
@in_virtual_time
async def test_a_host_refuses_a_best_model_that_is_too_large(tmp_path: Path) -> None:
    with mock.patch("grapevine.tasks.validation.best_model.FILE_BYTES", 0):
        run = Running(peers=2, monitor="loss", eval_steps=5, max_rounds=12, folder=tmp_path)
    await run.rig.run()
    assert os.listdir(tmp_path) == ["0.best"]
    assert all(peer.outcome is not None for peer in run.peers)


@pytest.mark.slow
@in_virtual_time
async def test_nobody_takes_over_the_validation_of_a_peer_that_looks_idle() -> None:
    run = Running(algorithm="shared-batch", eval_steps=20, max_rounds=35)
    first, evaluate = run.peers[0].validator, run.peers[0].validator.thread.run

    async def slowly(function: Any) -> Any:
        await asyncio.sleep(0.03)
        for peer in run.peers:
            peer.validator.rests = lambda j: j == 0
        await asyncio.sleep(0.2)
        return await evaluate(function)

    with mock.patch.object(first.thread, "run", slowly):
        await run.rig.run()
    assert [peer.validator.seconds[1] for peer in run.peers] == [1, 0, 0]


class Odd(Linear):
    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"loss": 1.0, "ratio": float("nan")}


@pytest.mark.slow
@in_virtual_time
async def test_a_monitored_metric_that_is_ambiguous_or_not_finite_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(Fatal, match="built-in name; rename it"):
        await Running(Odd, peers=1, monitor="loss").rig.run()
    await Running(Odd, peers=1, monitor="ratio", monitor_mode="min", max_rounds=30).rig.run()
    assert caplog.text.count("ratio is nan in round") == 1


@pytest.mark.slow
@in_virtual_time
async def test_an_unknown_metric_is_an_error() -> None:
    with pytest.raises(Fatal, match=r"--monitor: the validation has no metric 'fitt'.*'fit'") as raised:
        await Running(monitor="fitt", monitor_mode="max").rig.run()
    assert raised.value.code is ExitCode.CONFIG


@pytest.mark.slow
@in_virtual_time
async def test_private_sites_get_the_best_model_by_the_test_set_of_peer_0(tmp_path: Path) -> None:
    run = Running(partition="own", monitor="loss", eval_steps=4, max_rounds=7, folder=tmp_path)
    await run.rig.run()
    run.peers[1].validator.validate_final(torch.tensor([0.5, 1, 1.5, 2, 2.5, 3, 0]), 7, 168, bool)  # the optimum
    best = [peer.validator.best_model.described() or {} for peer in run.peers]
    assert {(each["round"], each["peer"]) for each in best} == {(7, 0)}
    assert [loss_of_file(Path(each["path"])) for each in best] == pytest.approx([best[0]["value"]] * 3, rel=1e-5)


@pytest.mark.slow
@in_virtual_time
async def test_private_sites_warn_if_the_monitored_one_is_lost(caplog: pytest.LogCaptureFixture) -> None:
    run = Running(partition="own", monitor="loss", max_rounds=60)
    running = asyncio.create_task(run.rig.run())
    await asyncio.sleep(1.0)
    run.rig.transports[0].kill()  # type: ignore[attr-defined]
    run.peers[0].request_stop("the test killed it")
    await running
    assert caplog.text.count("nor the patience for now: the model lacks the data of peer 0") == 1
    assert not run.seen[2][-1].counts


@pytest.mark.slow
@in_virtual_time
async def test_the_patience_of_a_resumed_run_has_its_new_intervals(tmp_path: Path) -> None:
    first = Running(peers=2, monitor="loss", eval_steps=20, max_rounds=45, checkpoint=tmp_path)
    await first.rig.run()
    second = Running(peers=2, early_stopping_patience=10, eval_steps=2, checkpoint=tmp_path)
    await second.rig.run()
    assert second.seen[0][-1].round - (second.peers[0].validator.best_model.described() or {})["round"] in (20, 21)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"monitor": "rmse"}, "--monitor-mode min"),
        ({"monitor_mode": "min"}, "needs --monitor"),
        ({"early_stopping_threshold": 0.1}, "needs --early-stopping-patience"),
        ({"early_stopping_patience": 1, "eval_steps": 0}, "turns off"),
    ],
)
def test_options_that_would_have_no_effect_are_errors(values: dict[str, object], message: str) -> None:
    with pytest.raises(Exception, match=message):
        config(**values)
