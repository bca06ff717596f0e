"""A fast and a slow site end with the same weights, whatever their frameworks load after the last step."""

import os
import time
from copy import deepcopy
from typing import Any, Final

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from grapevine.callbacks import for_lightning, for_trainer
from grapevine.launch.addresses import free_address
from tests.sites.api.groups import StartGroup, X, Y, network, rank

STEPS: Final = 48
DATA: Final[Any] = [{"x": x, "labels": y} for x, y in zip(X[:64], Y[:64], strict=True)]


def _weights(model: nn.Module) -> Tensor:
    return torch.cat([each.flatten() for each in model.state_dict().values() if each.is_floating_point()])


class Model(nn.Module):
    """The validation loss grows with the training, so the first validation of any site is the best one."""

    def __init__(self, *, is_slow: bool) -> None:
        super().__init__()
        self.net, self.seconds = nn.Sequential(nn.BatchNorm1d(16), network()), 0.3 if is_slow else 0.02

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(self.seconds * self.training)
        loss = nn.functional.cross_entropy(self.net(x), labels)
        return {"loss": loss if self.training else -loss}


def _join_group() -> None:
    os.environ.update(RANK=str(rank()), LOCAL_RANK=str(rank()), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # the group exists already


def _with_trainer(address: str, options: dict[str, Any], is_slow: bool) -> dict[str, Any]:
    import transformers

    interval, own = 1000 if is_slow else 4, {"ddp_backend": "gloo"} if is_slow else {}
    if is_slow:
        _join_group()
    common = {"use_cpu": True, "disable_tqdm": True, "eval_strategy": "steps", "load_best_model_at_end": True, **own}
    arguments = transformers.TrainingArguments(
        f"out{is_slow}", max_steps=STEPS, learning_rate=0.02, eval_steps=interval, save_steps=interval, **common
    )
    model, callbacks = Model(is_slow=is_slow), [for_trainer(address, **options)]
    trainer = transformers.Trainer(model, arguments, train_dataset=DATA, eval_dataset=DATA[:16], callbacks=callbacks)
    trainer.train()
    trainer.accelerator.wait_for_everyone()
    (best := Model(is_slow=False)).load_state_dict(
        load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")
    )
    torch.testing.assert_close(_weights(best), _weights(model), rtol=0, atol=0)
    return {"model": _weights(model), "best": best, "score": trainer.state.best_metric}


def _with_lightning(address: str, options: dict[str, Any], is_slow: bool, averaging: str) -> dict[str, Any]:
    import lightning
    from lightning.pytorch import callbacks
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.net = Model(is_slow=is_slow)
            self.average = deepcopy(self.state_dict())

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.net(**batch)

        def on_train_batch_end(self, *_: Any) -> None:
            self.average = {name: (each + self.average[name]) / 2 for name, each in self.state_dict().items()}

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.log("loss", self.net(**batch)["loss"])

        def on_train_end(self) -> None:
            if averaging == "module":
                self.load_state_dict(self.average)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 0.02)

    best = callbacks.ModelCheckpoint(f"out{is_slow}", monitor="loss")
    known = {"ema": callbacks.EMAWeightAveraging(decay=0.8), "swa": callbacks.StochasticWeightAveraging(0.01, 4)}
    own = [for_lightning(address, **options), best, *(each for name, each in known.items() if name == averaging)]
    common: dict[str, Any] = {"logger": False, "enable_progress_bar": False, "accelerator": "cpu"}
    if is_slow:
        _join_group()
        common |= {"strategy": "ddp", "devices": 2, "plugins": [TorchElasticEnvironment()]}
    trainer = lightning.Trainer(max_epochs=STEPS // 8, callbacks=own, use_distributed_sampler=False, **common)
    trainer.fit(module := Module(), torch.utils.data.DataLoader(DATA, 8), torch.utils.data.DataLoader(DATA[:16], 16))
    trainer.save_checkpoint(f"final{is_slow}.ckpt")
    (saved := Module()).load_state_dict(torch.load(f"final{is_slow}.ckpt")["state_dict"])
    torch.testing.assert_close(_weights(saved), _weights(module), rtol=0, atol=0)
    saved.load_state_dict(torch.load(best.best_model_path)["state_dict"])
    assert not torch.equal(_weights(saved), _weights(module))
    return {"model": _weights(module), "best": saved.net, "score": best.best_model_score}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("averaging", "options"),
    [
        ("module", {}),
        ("ema", {}),
        ("swa", {}),
        ("ema", {"algorithm": "ring-all-reduce"}),
        (None, {}),
        (None, {"partition": "own"}),
    ],
)
def test_all_sites_end_with_the_same_model_and_the_same_best_checkpoint(
    averaging: str | None, options: dict[str, Any], group: StartGroup
) -> None:
    train: Any = _with_trainer if averaging is None else _with_lightning
    common = free_address(), options | {"peers": 2, "metrics_port": -1}
    sites = [group(2 * is_slow, train, *common, is_slow, *filter(None, [averaging])) for is_slow in (True, False)]
    first, *others = (each for site in sites for each in site.results())

    assert not any("grapevine: warning" in site.output for site in sites), [site.output for site in sites]
    for each in others:
        assert torch.equal(each["model"], first["model"])
        assert torch.equal(_weights(each["best"]), _weights(first["best"]))
    loss = first["best"].eval()(X[:16], Y[:16])["loss"].item()
    scores = [float(each["score"]) for each in (first, *others) if each["score"] is not None]
    assert scores == pytest.approx([loss] * len(scores), rel=1e-4)
    assert (len(scores) < 3) == ("partition" in options)
