"""Trains a task with real peers and with a plain PyTorch loop, and compares the saved files.

As a program, it compares the cases in its arguments with one peer and with a ring of two. Its process is rank 0 of DDP, and forks rank 1.
"""

import asyncio
import importlib
import multiprocessing
import sys
import tempfile
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console
from safetensors.torch import load
from torch import Tensor, nn
from torch.utils.data import default_collate

from grapevine.assembly.parts import make_shares, make_stream
from grapevine.checkpoints.registered import Registry
from grapevine.cli.export import export_checkpoints
from grapevine.monitoring.report.model_file import pack_model
from grapevine.options.config import Config, validated
from grapevine.sim.simulator import Simulation
from grapevine.tasks.parts import warm_up
from grapevine.tasks.peer import TaskPeer
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from grapevine.training.task import Batch, Task, build_model
from tests.daemon.rig import PATIENT, Rig
from tests.training.conformance import tasks

UNFUSED: dict[str, Callable[..., torch.optim.Optimizer]] = {
    "sgd": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "adamw": torch.optim.AdamW,
}


type State = dict[str, Tensor]


def spec_of(task: type[Task]) -> str:
    return f"{task.__module__}:{task.__name__}"


def settings_of(case: str | type[Task], peers: int, **options: Any) -> Config:
    """Return the options of a case: a class, or "Task" or "Task-optimizer" from tasks.py. None leaves an option out."""
    name, _, optimizer = (f"{tasks.__name__}:{case}" if isinstance(case, str) else spec_of(case)).partition("-")
    usual = {"task": name, "optimizer": optimizer or "sgd", "peers": peers, "preset": PATIENT, "metrics_port": -1}
    usual |= {"algorithm": "dpsgd" if peers == 1 else "ring-all-reduce", "closing": "barrier"}
    usual |= {"chunks": 0, "max_rounds": 6, "batch_size": 8, "lr": 1 / 32}
    return validated({key: value for key, value in (usual | options).items() if value is not None})


def plain_loop(settings: Config, rank: int = 0) -> nn.Module:
    return _plain_loop(settings, rank)[1]


def plain_file(settings: Config) -> State:
    """Return what a plain loop saves."""
    task, module = _plain_loop(settings, 0)
    return dict(task.saved_state(module))


@Registry().active()  # otherwise, the registered objects would belong to the scripts of later tests
def _plain_loop(settings: Config, rank: int) -> tuple[Task, nn.Module]:
    """Train on the samples of one peer, with DDP if there are several. Only the order of the samples comes from Grapevine.

    bfloat16 parameters have float32 master copies.
    """
    path, _, class_name = settings.task.partition(":")
    task = getattr(importlib.import_module(path), class_name)()
    torch.manual_seed(settings.seed)
    module, data = task.model(), task.train_data()
    model = module if settings.peers == 1 else nn.parallel.DistributedDataParallel(module, find_unused_parameters=True)
    stream = make_stream(settings, make_shares(settings, task, data), rank)
    stream.take_part(0, settings.batch_size)
    indices = [stream.next() for _ in range((settings.max_rounds or 0) * settings.local_steps)]
    batches = [Batch.of(default_collate([data[i] for i in each])) for each in indices]
    if getattr(task, "initializes_itself", False):
        task.loss_and_outputs(model, batches[0])
    params = {name: p for name, p in module.named_parameters() if p.requires_grad}
    masters = {name: nn.Parameter(p.float()) for name, p in params.items() if p.dtype == torch.bfloat16}
    if type(task).optimizer is Task.optimizer:
        made: Any = UNFUSED[settings.optimizer]((params | masters).values(), settings.lr)
    else:
        made = task.optimizer(params | masters, settings.optimizer, settings.lr)
    pairs = [each if isinstance(each, tuple) else (each, None) for each in (made if isinstance(made, list) else [made])]
    for step, batch in enumerate(batches, 1):
        model.zero_grad()
        torch.autograd.backward(task.loss_and_outputs(model, batch)[0])
        for name, master in masters.items():
            master.grad = None if (grad := params[name].grad) is None else grad.float()
        with torch.no_grad():
            task.before_optimizer_step(params | masters)
            before = {p: p.clone() for p in (params | masters).values()}
            for optimizer, _ in pairs:
                optimizer.step()
            # For the optimizers of these tasks, scaling the update equals scaling the rate.
            if (factor := task.learning_rate_factor(step * settings.batch_size)) != 1:
                for param, old in before.items():
                    param.lerp_(old, 1 - factor)
            for name, master in masters.items():
                params[name].copy_(master)
        for _, scheduler in pairs:
            if scheduler is not None:
                scheduler.step()
    return task, module


def file_of(peer: TaskPeer) -> State:
    """Return what a finished peer saves."""
    peer.load_final_state()
    return _file(peer.config, peer.replica, peer.final_model()[0])


def _file(settings: Config, replica: Replica, vector: Tensor) -> State:
    packed = pack_model(settings, replica, vector, {})
    data = b"".join(packed.pieces)
    assert not packed.error
    return load(data)


async def train(settings: Config) -> list[TaskPeer]:
    rig = Rig(settings).build()
    for peer in rig.peers:
        warm_up(settings, peer.parts)
    await rig.run()
    return rig.peers


def simulated_file(settings: Config) -> State:
    simulation = Simulation(settings, exact=True)
    simulation.run()
    assert simulation.failure is None
    return _file(settings, simulation.replica, simulation.models().mean(0))


def exported_file(settings: Config) -> State:
    assert settings.checkpoint is not None
    path = settings.checkpoint / "exported"
    export_checkpoints([settings.checkpoint], path, Console(quiet=True), settings.task)
    return load(path.read_bytes())


def assert_same(actual: State, expected: State, source: str = "the file") -> None:
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=2e-6, msg=lambda text: f"{source}: {text}")


async def compare(settings: Config, expected: nn.Module) -> None:
    """Check that all peers save this model. A ring averages buffers, but DDP keeps those of rank 0, so they differ."""
    state = expected.state_dict() if settings.peers == 1 else dict(expected.named_parameters())
    start = build_model(load_task(settings.task), settings.seed)
    assert any((state[name] - param).abs().max() > 1e-3 for name, param in start.named_parameters())
    for saved in map(file_of, await train(settings)):
        assert saved.keys() == expected.state_dict().keys()
        for name, value in state.items():
            if name.endswith("weight_fake_quant.scale"):  # torch's fused kernel and `calculate_qparams` differ by 1/255
                torch.testing.assert_close(saved[name], value, rtol=0.005, atol=0)
            else:
                assert_same({name: saved[name]}, {name: value}, settings.task)


def _with_ddp(cases: list[str], rank: int, folder: str) -> list[nn.Module]:
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(seconds=120), world_size=2, rank=rank)
    models = [plain_loop(settings_of(case, 2), rank) for case in cases]
    dist.barrier()
    dist.destroy_process_group()
    return models


def main(cases: list[str]) -> None:
    torch.set_num_threads(1)
    for case in cases:  # rank 1 inherits the imports
        build_model(load_task(settings_of(case, 1).task), seed=0)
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
