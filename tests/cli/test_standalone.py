"""Tests how `grapevine peer` ends, with an object in the place of the peer."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest import mock
from unittest.mock import Mock

import pytest
import torch
from rich.console import Console

from grapevine.cli import standalone
from grapevine.gossip.core.run_length import RunLength
from grapevine.launch.slots.restarts import Restarts
from grapevine.launch.slots.start import Slot
from grapevine.members.limits import Limits
from grapevine.members.run_id import RunId
from grapevine.members.validation import Validation
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import validated
from grapevine.options.plan import Workload, resolve
from grapevine.security.keyring import new_keyring
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.tasks.results import Results
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica
from tests.daemon.tasks import Linear

REPORT = {
    **{"peer": 0, "round": 40, "rounds": 0, "samples": 0, "stop_reason": ""},
    **{"seconds": 1.0, "train_loss": 0.5, "idle_fraction": 1.0},
}


class Failing(Linear):
    """A task whose loss function raises an error."""

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        raise ArithmeticError("the flux capacitor is empty")


def totals_with(train_loss: float | None) -> SimpleNamespace:
    return SimpleNamespace(train_loss=train_loss, slow_edge=lambda peer: None)


class Host:
    """Takes the place of a peer that trains. It ends only after a call of `request_stop`."""

    state = "training"
    parts = SimpleNamespace(
        algorithm=SimpleNamespace(
            state=SimpleNamespace(plan=resolve({}, Workload()), samples_clock=0, length=RunLength())
        ),
        memory=None,
        model_bytes=0,
    )
    has_reached_limit = has_own_limit = False
    newer_peer: int | None = None
    stop_seconds = 60.0
    split = outcome = ending = None
    resumed = missing_sites = ""
    task: Linear = Failing()

    def __init__(self) -> None:
        self.peer, self.stop_reason, self.monitor = 0, "", Mock()
        self.end = Mock(check_target=lambda loss_of, seconds: loss_of(torch.zeros(7), None), is_stopped=False)
        self.on_start: list[object] = []
        self.on_ending: list[object] = []
        self.identity = SimpleNamespace(run_id=RunId())
        self.fault_watch = SimpleNamespace(summary=list, shortened=str)
        self.limits = SimpleNamespace(own=Limits(), applied=Limits(), agreed=Limits())
        self.health = SimpleNamespace(watch=lambda name, work: None)
        final = Validation(1, 0, "mean", 40, 320, 1.0, 0.25, None, (("F1", 0.5),))
        self.validator = SimpleNamespace(
            listeners=[],
            best_model=SimpleNamespace(described=lambda: None),
            validate_final=lambda *_, **__: final,
            good_model=SimpleNamespace(lowest=None),
        )
        self.runner = SimpleNamespace(master=SimpleNamespace(rounds=40))
        self.stopped = asyncio.Event()
        self.config, self.edge_advice = validated({}), str
        self.totals = totals_with(None)

    async def run(self, *_: object) -> object:
        await self.stopped.wait()
        return self.summary()

    def summary(self) -> object:
        return SimpleNamespace(as_dict=lambda: REPORT)

    def final_model(self) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        return torch.zeros(7), {}

    @property
    def replica(self) -> Replica:
        return Replica(self.task)

    def make_evaluator(self) -> Evaluator:
        return Evaluator(self.replica)

    def load_final_state(self) -> None:
        pass

    def seconds(self) -> float:
        return 1.0

    def request_stop(self, reason: str, *, has_failed: bool) -> None:
        assert has_failed
        self.stopped.set()


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host()

    @asynccontextmanager
    async def open_peer(*_: object) -> AsyncIterator[Host]:
        yield made

    monkeypatch.setattr(standalone, "open_peer", open_peer)
    monkeypatch.setattr(standalone, "configure_logs", lambda *_: None)
    return made


async def output_of(**options: object) -> str:
    """Run the peer, and return what it prints."""
    console = Console(file=StringIO())
    await standalone.run_peer(Slot(0, validated(options), new_keyring(), {}), Reporter(console))
    return cast(StringIO, console.file).getvalue()


async def test_a_peer_that_has_rested_saves_its_model_and_says_that_it_is_old(host: Host, tmp_path: Path) -> None:
    host.task, host.newer_peer = Linear(), 2
    host.stopped.set()
    output = await output_of(save=tmp_path / "model")
    assert "peer 0 has only an old model, from round 40; peer 2 has a newer one\n" in output
    assert "40 rounds (it took part in 0)" in output
    assert (tmp_path / "model").exists()


async def test_a_restarted_peer_counts_its_rounds_since_the_start(host: Host) -> None:
    host.resumed = "round 40, from its checkpoint"
    host.stopped.set()
    output = await output_of(save="none")
    assert "40 rounds (0 since this start)" in output
    assert "peer 0 has only its own replica, from round 40, and not the final model" in output


async def test_a_missing_tracker_is_reported_before_the_data_are_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    monkeypatch.setattr(standalone, "_run", lambda *_: pytest.fail("the peer loads its data"))
    with pytest.raises(ConfigError, match="--track wandb needs the package wandb"):
        await output_of(save="none", track="wandb")


async def test_a_failed_evaluation_of_the_target_ends_the_peer_with_a_report(host: Host) -> None:
    host.config = config = validated({"target_loss": 0.1, "eval_every": 0.001, "save": "none"})
    host.limits.agreed = Limits(target_loss=0.1)
    slot, reporter = Slot(0, config, new_keyring(), {}), Reporter(Console(quiet=True))
    with Results(config, reporter) as results:
        async with asyncio.timeout(20):
            report, _ = await standalone._run(slot, reporter, results, Restarts(slot.config, 0), print, None)
    assert results.fatal is not None
    assert results.fatal.code is ExitCode.TASK
    assert "the flux capacitor is empty" in results.fatal.message
    assert report["error"] == report["stop_reason"] == results.fatal.message


async def test_a_restart_repeats_the_error_with_which_the_run_ended(host: Host, tmp_path: Path) -> None:
    vars(host).update(has_own_limit=True, missing_sites="a site is missing")
    host.stopped.set()
    (tmp_path / "peer-0").mkdir()
    for expected in ("^a site is missing", "already ended with an error: a site is missing"):
        with pytest.raises(Fatal, match=expected):
            await output_of(save="none", checkpoint=tmp_path)


async def test_a_restart_saves_the_model_that_could_not_be_written(host: Host, tmp_path: Path) -> None:
    vars(host).update(has_own_limit=True, task=Linear(), totals=totals_with(1.0))
    host.stopped.set()
    (tmp_path / "peer-0").mkdir()
    with (
        mock.patch("grapevine.system.output.write_whole", side_effect=OSError),
        mock.patch.object(Path, "unlink", side_effect=PermissionError),
        pytest.raises(Fatal, match="--save"),
    ):
        await output_of(save=tmp_path / "model", checkpoint=tmp_path)
    await output_of(save=tmp_path / "model", checkpoint=tmp_path)
    assert (tmp_path / "model").exists()


async def test_a_small_batch_loss_does_not_hide_the_divergence_of_a_model_with_batch_norm(host: Host) -> None:
    model = torch.full((7,), 1e10), {"num_batches_tracked": torch.tensor(40)}
    vars(host).update(has_own_limit=True, totals=totals_with(0.5), final_model=lambda: model)
    host.stopped.set()
    output = await output_of(save="none")
    assert "not checked for divergence" in output
    assert "its replica has test loss 0.2500, F1 0.5" in output
    host.task = Linear()
    with pytest.raises(Fatal, match="has diverged"):
        await output_of(save="none")
