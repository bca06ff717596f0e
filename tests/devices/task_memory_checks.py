"""Checks the device memory of a task's peer, and what it does when that runs out. test_checks.py runs this program."""

import gc
import logging
import math
import queue
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.gossip.core.algorithm import apply_own
from grapevine.options.config import validated
from grapevine.tasks.parts import assemble
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine.training.devices import ModelLock
from tests.devices import fake
from tests.devices.device import open_device
from tests.training.chunks.split_tasks import Plain

DEVICE = open_device()
WIDTH, DEPTH = 128, 12
SIZE = WIDTH * WIDTH * DEPTH
LOG = BufferingHandler(1000)
logging.getLogger("grapevine.peer").addHandler(LOG)


class Deep(Plain):
    """Its vector is much larger than its batches and its layers."""

    def layer(self) -> nn.Module:
        layers = [nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(DEPTH)]
        for each in layers:
            nn.init.orthogonal_(each.weight)
        return nn.Sequential(nn.Linear(8, WIDTH), *layers, nn.Linear(WIDTH, 8))


class Halves(Deep):
    def model(self) -> nn.Module:
        model: Any = super().model()
        model[1].bfloat16().register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
        model[1].register_forward_hook(lambda _, __, outputs: outputs.float())
        assert isinstance(model, nn.Module)
        return model


class Greedy(torch.optim.Optimizer):
    """Allocates its state between its updates, and changes the gradients."""

    def __init__(self, parameters: Any, lr: float) -> None:
        super().__init__(parameters, {"lr": lr})
        self.count = 0

    def zeros(self, param: Tensor) -> Tensor:
        return torch.zeros(2, *param.shape, device=param.device)

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.count += 1
        for param in self.param_groups[0]["params"]:
            if not self.state[param]:
                self.state[param]["sums"] = self.zeros(param)
            sums = self.state[param]["sums"].mul_(0.5).add_(param.grad.mul_(2))
            param.data.sub_(sums[0], alpha=self.param_groups[0]["lr"] / self.count)


class ForCpu(Greedy):
    def zeros(self, param: Tensor) -> Tensor:
        return torch.zeros(2, *param.shape)


class Own(Deep):
    kind: Any = Greedy

    def optimizer(self, parameters: Mapping[str, nn.Parameter], name: str, lr: float) -> torch.optim.Optimizer:
        optimizer: torch.optim.Optimizer = self.kind(parameters.values(), lr)
        return optimizer


class OwnForCpu(Own):
    kind = ForCpu


class Hungry(Greedy):
    """Needs the most memory before its first parameter, so its second step has a higher peak than its first one."""

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        torch.empty(SIZE, device=self.param_groups[0]["params"][0].device)
        super().step()


class OwnHungry(Own):
    kind = Hungry


class HungryHook(Deep):
    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        for param in params.values():
            param.mul_(0.999)
        torch.empty(SIZE, device=param.device)


class Held(Own):
    def model(self) -> nn.Module:
        self.net = super().model()
        return self.net


class HeldAdam(Held):
    kind = torch.optim.AdamW


class MuonAndAdamW(Own):
    """AdamW comes first, so it has already changed its parameters when Muon runs out of memory."""

    def optimizer(self, parameters: Mapping[str, nn.Parameter], name: str, lr: float) -> Any:
        hidden = [each for each in parameters.values() if each.shape == (WIDTH, WIDTH)]
        others = [each for each in parameters.values() if each.shape != (WIDTH, WIDTH)]
        return torch.optim.AdamW(others, lr), torch.optim.Muon(hidden, lr)


class Activations(Deep):
    """From its third pass on, each sample needs 2 bytes per parameter, and a pass needs `fixed` more."""

    fixed, passes = 0, 0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self.passes += 1
        torch.empty(
            (2 * len(outputs) + self.fixed) * SIZE * (self.passes > 2), dtype=torch.uint8, device=outputs.device
        )
        return super().loss(outputs, targets)


class LargeActivations(Activations):
    fixed = 6


class Normalized(Activations):
    def layer(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(8, affine=False), super().layer())


class Run(NamedTuple):
    """The change of the model, where that is, the peak of the device in bytes per parameter, and the events of the warnings."""

    change: Tensor
    place: str
    peak: float
    events: list[str]


@contextmanager
def room(bytes_per_parameter: float) -> Iterator[int]:
    gc.collect()
    fake.counts["peak_bytes"] = used = fake.counts["bytes"]
    fake.settings.max_bytes = used + bytes_per_parameter * SIZE
    yield used
    fake.settings.max_bytes = math.inf


def train(
    task: str,
    device: object = DEVICE,
    memory: float = math.inf,
    *,
    restarts: bool = False,
    receives: bool = False,
    **options: object,
) -> Run:
    """Run four rounds of a peer without neighbours. With `receives`, its last gradient comes from the host."""
    usual = {"algorithm": "dpsgd", "peers": 2, "lr": 0.001, "batch_size": 4, "addresses": ("a:1", "b:1")}
    usual |= {} if issubclass(globals()[task], Own) else {"optimizer": "adamw"}
    config = validated({**usual, "task": f"__main__:{task}", "device": str(device), **options})
    events = queue.Queue[ChunkEvent]()
    LOG.flush()
    with room(memory) as used:
        parts = assemble(config, 0, events.put)
        params = parts.algorithm.state.params
        start, lock = params.to("cpu", copy=True), ModelLock(params.device)
        parts.trainer.start()
        for round in range(4):
            parts.trainer.open(round, params, lock, 0)
            while not (event := events.get(timeout=60)).quota_done:
                assert event.error is None, event.error
            done = parts.trainer.close(round, "test")
            with lock:
                is_received = receives and round == 3
                apply_own(parts.algorithm, done._replace(grad_sum=done.grad_sum.cpu()) if is_received else done)
                if restarts:
                    optimizer: Any = parts.algorithm.state.optimizer
                    optimizer.load_state_dict(optimizer.state_dict())
        assert parts.trainer.stop(timeout=60)
    names = [vars(each)["event"]["event"] for each in LOG.buffer if each.levelno >= logging.WARNING]
    names = [name for name in names if name != "memory-short" and (name != "one-gradient" or "chunks" in options)]
    return Run(params.cpu() - start, params.device.type, (fake.counts["peak_bytes"] - used) / SIZE, names)


def assert_equal(run: Run, task: str, **options: Any) -> None:
    expected = train(task, "cpu", **options).change
    assert (run.change - expected).norm() < 2e-2 * expected.norm(), task


def check_a_peer_needs_one_vector_more_than_a_plain_loop() -> None:
    for task, most in (("Deep", 21), ("Own", 21), ("Held", 21), ("Halves", 19)):
        run = train(task)
        assert (run.place, run.events) == (DEVICE.type, []), task
        assert most - 1 <= run.peak < most, (task, run.peak)
    assert train("Deep", local_steps=2).peak < 21
    assert train("Deep", algorithm="ring-all-reduce").peak < 21


def check_a_received_gradient_that_does_not_fit_moves_the_optimizer() -> None:
    run = train("Deep", memory=22, algorithm="ring-all-reduce", receives=True)
    assert (run.place, run.events) == (DEVICE.type, ["optimizer-on-host"]), run
    assert_equal(run, "Deep", algorithm="ring-all-reduce")


def check_bfloat16_parameters_keep_small_updates() -> None:
    change = train("Halves", "cpu", lr=1e-6).change
    assert (change != 0).float().mean() > 0.99


def check_an_optimizer_that_does_not_fit_loses_no_step() -> None:
    for task, memory in {"Deep": 18, "Held": 18, "OwnForCpu": math.inf, "OwnHungry": 22, "HungryHook": 22}.items():
        run = train(task, memory=memory, restarts=task == "Deep")
        assert (run.place, run.events) == (DEVICE.type, ["optimizer-on-host"]), (task, run)
        assert_equal(run, task)


def check_several_optimizers_step_on_the_device_or_move_together() -> None:
    for memory, events in ((math.inf, []), (15, ["optimizer-on-host"])):
        run = train("MuonAndAdamW", memory=memory, restarts=True)
        assert (run.place, run.events) == (DEVICE.type, events), run
        assert_equal(run, "MuonAndAdamW")


def check_chunks_need_no_second_gradient_if_memory_is_short() -> None:
    run = train("Deep", memory=22, chunks=2)
    assert run.events == ["one-gradient"]
    assert_equal(run, "Deep", chunks=2)
    run = train("Activations", memory=25, chunks=4)
    assert run.events == ["one-gradient"], run


def check_a_model_stays_on_the_host_without_room_for_its_copy() -> None:
    for task in ("Deep", "HeldAdam"):
        run = train(task, memory=11)
        assert (run.place, run.events) == ("cpu", ["optimizer-on-host"]), (task, run)
        assert_equal(run, task)


def check_a_pass_is_split_before_the_optimizer_moves_unless_that_changes_the_gradient() -> None:
    for task, expected in (
        ("Activations", ["out-of-memory"]),
        ("LargeActivations", ["out-of-memory", "out-of-memory", "optimizer-on-host", "out-of-memory"]),
        ("Normalized", ["optimizer-on-host"]),
    ):
        run = train(task, memory=25)
        assert run.events == expected, (task, run.events)
        assert_equal(run, task)


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
