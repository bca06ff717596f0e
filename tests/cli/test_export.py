"""Tests `grapevine export`, which saves the mean model of a run. The models come from checkpoints or from running peers."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from rich.console import Console
from safetensors import safe_open
from safetensors.torch import load_file

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read
from grapevine.cli.export import export_checkpoints, export_running
from grapevine.system.exit_codes import ConfigError
from tests.daemon.rig import Rig, config
from tests.daemon.tasks import Normalized
from tests.daemon.test_checkpoints import ROUNDS, settings, train
from tests.transport.rig import KEYRING

TASK = "tests.daemon.tasks:Normalized"


@pytest.mark.slow
def test_the_export_is_the_mean_of_all_peers_and_fits_the_model(tmp_path: Path) -> None:
    _, models = train(**settings(tmp_path, task=TASK))
    newest = files_of(tmp_path, 1)[-1]
    with pytest.raises(ConfigError, match=f"if its code may run here, add --task {TASK}"):
        export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True))
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    model = Normalized().model()
    model.load_state_dict(load_file(tmp_path / "model"))
    exported = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    mean = torch.stack(models).mean(dim=0)[: exported.numel()]
    torch.testing.assert_close(exported, mean)
    assert model.state_dict()["0.num_batches_tracked"] > 0
    with safe_open(tmp_path / "model", "pt") as file:
        assert file.metadata()["rounds"] == str(ROUNDS)

    # Damage the newest checkpoint of a peer. Then the newest round of which all peers have a checkpoint is an earlier one.
    newest.write_bytes(newest.read_bytes()[:-1])
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    with safe_open(tmp_path / "model", "pt") as file:
        assert 0 < int(file.metadata()["rounds"]) < ROUNDS


@pytest.mark.slow
@pytest.mark.parametrize("has_joined_late", [False, True])
def test_the_export_has_the_last_models_of_peers_that_stop_in_different_rounds(
    tmp_path: Path, has_joined_late: bool
) -> None:
    _, models = train(**settings(tmp_path, task=TASK))
    *earlier, last = files_of(tmp_path, 1)
    saved = read(last)
    last.write_bytes(replace(saved, round=saved.round + 1).pack().numpy().tobytes())
    for file in earlier if has_joined_late else ():
        file.unlink()
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    exported = load_file(tmp_path / "model")["0.weight"].flatten()
    torch.testing.assert_close(exported, torch.stack(models).mean(dim=0)[: exported.numel()])


class Adapted(Normalized):
    def model(self) -> torch.nn.Module:
        model = super().model()
        model.register_parameter("base", torch.nn.Parameter(torch.ones(100_000), requires_grad=False))
        return model

    def saved_state(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        return {"adapter": torch.cat([each.flatten() for each in model.parameters() if each.requires_grad])}


@pytest.mark.slow
def test_checkpoints_and_the_export_of_an_adapter_have_no_frozen_weights(tmp_path: Path) -> None:
    task, console = f"{__name__}:Adapted", Console(record=True)
    _, models = train(**settings(tmp_path, task=task))
    assert files_of(tmp_path, 0)[-1].stat().st_size < 100_000
    export_checkpoints([tmp_path], tmp_path / "model", console, task)
    (adapter,) = load_file(tmp_path / "model").values()
    torch.testing.assert_close(adapter, torch.stack(models).mean(dim=0)[: adapter.numel()])
    assert "load_state_dict" not in console.export_text()


class KeepsTheBest(Normalized):
    has_gpu = True
    best = 0.0

    def evaluate(self, model: torch.nn.Module) -> dict[str, float]:
        if not KeepsTheBest.has_gpu:
            raise RuntimeError("this kernel needs a GPU")
        self.best += 1
        return {"score": self.best}

    def saved_state(self, model: torch.nn.Module) -> dict[str, torch.Tensor]:
        return {"best": torch.tensor(self.best)}


@pytest.mark.slow
def test_an_evaluation_that_fails_in_the_export_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    task = f"{__name__}:KeepsTheBest"
    train(**settings(tmp_path, task=task))
    for has_gpu in (True, False):
        monkeypatch.setattr(KeepsTheBest, "has_gpu", has_gpu)
        export_checkpoints([tmp_path], tmp_path / "model", console := Console(record=True, width=400), task)
        assert ("this kernel needs a GPU" in console.export_text()) != has_gpu


@pytest.mark.slow
def test_a_peer_with_only_old_checkpoints_is_not_in_the_mean(tmp_path: Path) -> None:
    _, models = train(**settings(tmp_path, task=TASK))
    for file in files_of(tmp_path, 1):
        file.unlink()
    train(**settings(tmp_path / "other", task=TASK, max_rounds=2))
    (tmp_path / "other" / "peer-1").replace(tmp_path / "peer-1")
    with pytest.raises(ConfigError, match="peer-1 belong to different runs"):
        export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    settings_of_run = read(files_of(tmp_path, 0)[-1]).settings
    for file in files_of(tmp_path, 1):
        file.write_bytes(replace(read(file), settings=settings_of_run).pack().numpy().tobytes())
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    exported = load_file(tmp_path / "model")["0.weight"].flatten()
    torch.testing.assert_close(exported, torch.stack(models[::2]).mean(dim=0)[: exported.numel()])


@pytest.mark.slow
def test_the_final_model_and_the_export_of_unequal_peers_are_the_same_weighted_mean(tmp_path: Path) -> None:
    unequal = {"straggler": ("1=4x", "2=4x"), "closing": "first", "max_rounds": 16, "checkpoint_every": 1000}
    rig, models = train(**settings(tmp_path, task=TASK, **unequal))
    weights = torch.tensor([peer.parts.algorithm.state.weight_in_mean for peer in rig.peers])
    assert weights[0] > 2 * weights[1]
    mean = weights @ torch.stack(models) / weights.sum()
    assert not torch.allclose(mean, torch.stack(models).mean(0), atol=1e-4)
    for peer in rig.peers:
        torch.testing.assert_close(peer.final_model()[0], mean)
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    exported = load_file(tmp_path / "model")["0.weight"].flatten()
    torch.testing.assert_close(exported, mean[: exported.numel()])


@pytest.mark.slow
@pytest.mark.parametrize("first", [{}, {"behind": True}])
def test_each_checkpoint_has_its_weight_in_the_mean(tmp_path: Path, first: dict[str, bool]) -> None:
    train(**settings(tmp_path, task=TASK))
    for peer, (value, more) in enumerate(
        [(8.0, {"weight in mean": 4.0} | first), (1.0, {"weight in mean": 3.0}), (5.0, {})]
    ):
        saved = read(file := files_of(tmp_path, peer)[-1])
        saved = replace(saved, settings={**saved.settings, **more}, model=torch.full_like(saved.model, value))
        file.write_bytes(saved.pack().numpy().tobytes())
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    exported = load_file(tmp_path / "model")["0.weight"]
    torch.testing.assert_close(exported, torch.full_like(exported, (3 + 5) / 4 if first else (4 * 8 + 3 + 5) / 8))


@pytest.mark.slow
@pytest.mark.parametrize(("faulty", "flag"), [(0, "quarantined"), (1, "quarantined"), (0, "behind")])
def test_a_quarantined_or_old_model_is_not_in_the_mean(tmp_path: Path, faulty: int, flag: str) -> None:
    _, models = train(**settings(tmp_path, task=TASK))
    saved = read(file := files_of(tmp_path, faulty)[-1])
    saved = replace(saved, settings={**saved.settings, flag: True}, model=saved.model + 100)
    file.write_bytes(saved.pack().numpy().tobytes())
    export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
    exported = load_file(tmp_path / "model")["0.weight"].flatten()
    torch.testing.assert_close(exported, ((models[1 - faulty] + models[2]) / 2)[: exported.numel()])


@pytest.mark.slow
def test_if_all_checkpoints_are_damaged_the_error_has_their_number(tmp_path: Path) -> None:
    train(**settings(tmp_path, max_rounds=1))
    for peer in range(3):
        for file in files_of(tmp_path, peer):
            file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(ConfigError, match="none of the 3 checkpoints in"):
        export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True))


@pytest.mark.slow
async def test_the_export_of_running_peers_is_their_mean(tmp_path: Path) -> None:
    rig = Rig(config(task=TASK, peers=3, max_rounds=3), "grpc").build()
    exported_all = asyncio.Event()
    running = [asyncio.create_task(peer.run(rig.address_book, linger=exported_all.wait)) for peer in rig.peers]
    while any(peer.state != "finished" for peer in rig.peers):
        await asyncio.sleep(0.01)
    await export_running(rig.peers[1].bound.address, [KEYRING], tmp_path / "model", Console(quiet=True), TASK)
    exported_all.set()
    await asyncio.gather(*running)
    model = Normalized().model()
    model.load_state_dict(load_file(tmp_path / "model"))
    exported = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    weights = torch.tensor([peer.parts.algorithm.state.weight_in_mean for peer in rig.peers])
    mean = weights @ torch.stack([peer.runner.master.params for peer in rig.peers]) / weights.sum()
    torch.testing.assert_close(exported, mean[: exported.numel()])


def test_a_folder_without_checkpoints_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no checkpoint in"):
        export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True))
    assert not list(tmp_path.iterdir())
