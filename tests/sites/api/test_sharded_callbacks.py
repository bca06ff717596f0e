"""Both callbacks with FSDP2. Two sites with different classes and full batches equal one process."""

import os
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader

from grapevine.callbacks import for_lightning, for_trainer
from grapevine.callbacks.framework_site import BEST_NAME
from grapevine.launch.addresses import free_address
from grapevine.sites.api.shards import is_sharded
from tests.sites.api.groups import StartGroup, X, Y, flat, network, rank, train_on, wrapped

pytestmark = [pytest.mark.scripts, pytest.mark.nightly]

STEPS, RATE, SIZE = 12, 0.2, 120


def _data(site: int) -> Any:
    return [{"x": x, "labels": y} for x, y in zip(X[: 2 * SIZE], Y, strict=False) if y % 2 == site]


def _batch_size() -> int:
    return SIZE // (1 + dist.is_initialized())


def _begin(site: int, algorithm: str) -> dict[str, Any]:
    os.makedirs(f"site{site}", exist_ok=True)
    os.chdir(f"site{site}")
    if dist.is_initialized():
        os.environ.update(RANK=str(rank()), LOCAL_RANK=str(rank()), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # the group exists already
    return {"algorithm": algorithm, "closing": "barrier", "peers": 2, "batch_size": SIZE, "metrics_port": -1}


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = network()

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.cross_entropy(self.net(x), labels)}


def _with_trainer(site: int, address: str, algorithm: str) -> Tensor:
    import transformers
    from accelerate import DistributedType, FullyShardedDataParallelPlugin

    callback = for_trainer(address, **_begin(site, algorithm))
    options = {"use_cpu": True, "disable_tqdm": True, "eval_strategy": "steps", "eval_steps": 4, "save_steps": 4}
    options |= {"optim": "sgd", "lr_scheduler_type": "constant", "max_grad_norm": 0}
    options |= {"per_device_train_batch_size": _batch_size()}
    options |= {"load_best_model_at_end": True, "ddp_backend": "gloo" if dist.is_initialized() else None}
    arguments = transformers.TrainingArguments("out", max_steps=STEPS, learning_rate=RATE, **options)
    held_out = _data(site) if site else [{**each, "labels": (each["labels"] + 1) % 6} for each in _data(site)]
    trainer = transformers.Trainer(
        Classifier(), arguments, train_dataset=_data(site), eval_dataset=held_out, callbacks=[callback]
    )
    if dist.is_initialized():  # accelerate selects FSDP only for GPUs
        state, trainer.is_fsdp_enabled = trainer.accelerator.state, True
        state.distributed_type = DistributedType.FSDP
        state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2, state_dict_type="SHARDED_STATE_DICT")
        # With a sharded state dict, the ranks of a Trainer race between testing for this folder and creating it.
        os.makedirs("out/checkpoint-4", exist_ok=True)
    trainer.train()
    if not site:  # its own validation prefers an early model
        assert trainer.state.best_model_checkpoint.endswith(BEST_NAME)
        trainer._load_best_model()
    assert any(map(is_sharded, trainer.model.state_dict().values())) == dist.is_initialized()
    return flat(trainer.model)


def _with_lightning(site: int, address: str, algorithm: str) -> Tensor:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.net = network()

        def configure_model(self) -> None:
            if dist.is_initialized() and not is_sharded(next(self.parameters())):
                wrapped(self.net, "fsdp")

        def training_step(self, batch: dict[str, Tensor]) -> Tensor:
            return nn.functional.cross_entropy(self.net(batch["x"]), batch["labels"])

        def validation_step(self, batch: dict[str, Tensor]) -> None:
            self.log("val_loss", self.training_step(batch), sync_dist=True)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), RATE)

    callbacks = [for_lightning(address, **_begin(site, algorithm)), best := ModelCheckpoint("best", monitor="val_loss")]
    options: dict[str, Any] = {"logger": False, "enable_progress_bar": False, "accelerator": "cpu"}
    if dist.is_initialized():
        options |= {"devices": 2, "strategy": ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)}
    trainer = lightning.Trainer(
        max_steps=STEPS, callbacks=callbacks, val_check_interval=4, check_val_every_n_epoch=None, **options
    )
    trainer.fit(module := Module(), DataLoader(_data(site), _batch_size()), DataLoader(_data(site), 8))
    final = flat(module)
    trainer.validate(module, DataLoader(_data(site), 8), ckpt_path=best.best_model_path, verbose=False)
    assert any(map(is_sharded, module.state_dict().values())) == dist.is_initialized()
    return torch.cat([final, flat(module)])


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@pytest.mark.parametrize("train", [_with_trainer, _with_lightning])
def test_a_sharded_site_and_a_plain_one_equal_one_process(train: Any, algorithm: str, group: StartGroup) -> None:
    address = free_address()
    sites = [group(ranks, train, site, address, algorithm) for site, ranks in enumerate((2, 0))]
    first, *others = (each for site in sites for each in site.results())
    assert all(torch.equal(first, each) for each in others)
    optimizer = torch.optim.SGD((model := network()).parameters(), RATE)
    for _ in range(STEPS):
        train_on(model, optimizer, torch.arange(2 * SIZE))
    assert (first.view(-1, len(flat(model))) - flat(model)).abs().max() < 1e-5
    assert not any("grapevine: warning" in site.output for site in sites)
