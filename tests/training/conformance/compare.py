"""Trains a task with real peers and with a plain PyTorch loop, and compares the models.

As a program, it compares the cases in its arguments with one peer and with a ring of two. Its process is rank 0 of DDP, and forks rank 1.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import sys
import tempfile
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import default_collate

from grapevine.assembly.parts import make_model, make_shares, make_stream
from grapevine.options.config import Config
from grapevine.training.task import Batch, build_model, load_task, overrides
from tests.daemon.rig import PATIENT, Rig, config

UNFUSED: dict[str, Callable[..., torch.optim.Optimizer]] = {
    "sgd": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "adamw": torch.optim.AdamW,
}


def settings_of(case: str, peers: int, **options: Any) -> Config:
    """Return the options of a case, which is "Task" or "Task-optimizer"."""
    name, _, optimizer = case.partition("-")
    # A run needs two peers, so a single one gets a parameter server that computes no gradients.
    alone = {"algorithm": "sync-sgd", "head": 1, "head_computes": False}
    options |= alone if peers == 1 else {"algorithm": "ring-all-reduce"}
    options = {"closing": "barrier", "chunks": 0, "max_rounds": 6, "batch_size": 8, "lr": 1 / 32} | options
    task = f"tests.training.conformance.tasks:{name}"
    return config(task=task, optimizer=optimizer or "sgd", peers=2, preset=PATIENT, **options)


def plain_loop(settings: Config, rank: int = 0) -> nn.Module:
    """Train on the samples of one peer, with DDP if there are several. bfloat16 parameters have float32 master copies."""
    task = load_task(settings.task, check=False)
    torch.manual_seed(settings.seed)
    module, data = task.model(), task.train_data()
    model = (
        module
        if settings.num_computing == 1
        else nn.parallel.DistributedDataParallel(module, find_unused_parameters=True)
    )
    params = dict(module.named_parameters())
    masters = {name: nn.Parameter(p.float()) for name, p in params.items() if p.dtype == torch.bfloat16}
    if overrides(task, "optimizer"):
        optimizer = task.optimizer(params | masters, settings.optimizer, settings.lr)
    else:
        optimizer = UNFUSED[settings.optimizer]((params | masters).values(), settings.lr)
    stream = make_stream(settings, make_shares(settings, task, data), rank)
    for _ in range(settings.max_rounds or 0):
        batch = Batch.of(default_collate([data[i] for i in stream.next(settings.batch_chunks)]))
        model.zero_grad()
        torch.autograd.backward(task.loss_and_outputs(model, batch)[0])
        for name, master in masters.items():
            master.grad = None if (grad := params[name].grad) is None else grad.float()
        task.before_optimizer_step(params | masters)
        optimizer.step()
        for name, master in masters.items():
            params[name].detach().copy_(master.detach())
    return module


async def compare(settings: Config, expected: nn.Module) -> None:
    """Check that all peers end with this model. A ring averages buffers, but DDP keeps those of rank 0, so they differ."""
    rig = Rig(settings)
    await rig.run()
    model = make_model(settings, load_task(settings.task, check=False))
    names = model.layout.names if settings.num_computing == 1 else model.layout.parameter_slices()
    assert (rig.peers[0].runner.master.params - model.vector)[: model.layout.num_params].abs().max() > 1e-3
    for peer in rig.peers:
        model.load(peer.runner.master.params)
        states = [{name: each.state_dict()[name] for name in names} for each in (model.module, expected)]
        torch.testing.assert_close(
            states[0], states[1], rtol=1e-5, atol=2e-6, msg=lambda text: f"{settings.task}: {text}"
        )


def _with_ddp(cases: list[str], rank: int, folder: str) -> list[nn.Module]:
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(seconds=120), world_size=2, rank=rank)
    models = [plain_loop(settings_of(case, 2), rank) for case in cases]
    dist.barrier()
    dist.destroy_process_group()
    return models


def main(cases: list[str]) -> None:
    torch.set_num_threads(1)
    for case in cases:  # rank 1 inherits the imports
        build_model(load_task(settings_of(case, 1).task, check=False), seed=0)
    with tempfile.TemporaryDirectory() as folder:
        other = multiprocessing.get_context("fork").Process(target=_with_ddp, args=(cases, 1, folder), daemon=True)
        other.start()
        models = _with_ddp(cases, 0, folder)
        other.join()
    for case, model in zip(cases, models, strict=True):
        asyncio.run(compare(settings_of(case, 1), plain_loop(settings_of(case, 1))))
        asyncio.run(compare(settings_of(case, 2), model))


if __name__ == "__main__":
    main(sys.argv[1:])
