"""Runs a scenario in two processes that share each batch, and in one process with whole batches."""

import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.optim import Optimizer

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.launch.forking import forkserver
from grapevine.scripts.runtime.step_gradients.hooks import Gradients

STEPS = 6
BATCH = 8
#: The first process computes 5 of the 8 samples in each batch.
FIRST_PART = 5


class GlooAdder:
    """Adds up gradients with torch.distributed, and records each contribution."""

    def __init__(self) -> None:
        self.contributions: list[Contribution] = []

    def allocate(self, num_elements: int) -> Tensor:
        return torch.zeros(num_elements, dtype=torch.float32, device="cpu")

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        self.contributions.append(contribution)
        with torch.device("cpu"):
            everyone: list[Any] = [None] * dist.get_world_size()
            dist.all_gather_object(everyone, contribution)
            assert len({each.kind for each in everyone}) == 1, everyone
            weights = [each.weight if each.is_finite else 0.0 for each in everyone]
            vector.mul_(weights[dist.get_rank()] / (sum(weights) or 1.0))
            dist.all_reduce(vector)
        present = 0
        for each in everyone:
            present |= each.present
        return AllReduceResult(sum(weights), present, all(each.is_finite for each in everyone), everyone[0].settings)


class LocalAdder:
    """Belongs to a cluster of one machine."""

    def __init__(self) -> None:
        self.num_sums = 0

    def allocate(self, num_elements: int) -> Tensor:
        return torch.zeros(num_elements, dtype=torch.float32, device="cpu")

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        self.num_sums += 1
        return AllReduceResult(contribution.weight, contribution.present, contribution.is_finite, contribution.settings)


class Machine:
    """One of the machines that share each batch, or the only one. rank: None if there is only one."""

    def __init__(self, rank: int | None) -> None:
        self.rank = rank
        self.adder = GlooAdder()
        self.num_steps = 0
        self._samples = self._last = 0
        self.warnings: list[str] = []
        self.gradients = Gradients(
            self.adder, self._weight, self.warnings.append, on_step=self._count_step, num_whole=lambda: self.num_whole
        )
        self.num_whole = 0

    def _count_step(self, _: Optimizer) -> None:
        self.num_steps += 1

    def _weight(self) -> float:
        self._last, self._samples = self._samples or self._last, 0
        return self._last

    def part(self, batch: Tensor, *, is_whole: bool = False) -> Tensor:
        """Return this machine's part of a batch."""
        if self.rank is None:
            return batch
        own = batch if is_whole else batch[:FIRST_PART] if self.rank == 0 else batch[FIRST_PART:]
        self._samples += len(own)
        return own

    @property
    def num_sums(self) -> int:
        return len(self.adder.contributions)


Scenario = Callable[[Machine], list[Tensor]]


class Result(NamedTuple):
    values: list[list[float]]
    num_sums: int
    num_steps: int


def run(scenario: Scenario, rank: int | None) -> Result:
    torch.manual_seed(0)
    machine = Machine(rank)
    if rank is None:
        values = scenario(machine)
    else:
        with machine.gradients.active():
            values = scenario(machine)
    return Result([value.detach().double().flatten().tolist() for value in values], machine.num_sums, machine.num_steps)


def serve(rank: int, store: Path, connection: Connection) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    while True:
        scenario = connection.recv()
        try:
            connection.send(run(scenario, rank))
        except BaseException:
            connection.send(traceback.format_exc())


Share = Callable[[Scenario], list[Result]]


@contextmanager
def two_processes(store: Path) -> Iterator[Share]:
    """Yield a function that runs a scenario in two processes, and returns their results. store: a file through which they meet."""
    context = forkserver.context()
    pipes = [context.Pipe() for _ in range(2)]
    processes = [context.Process(target=serve, args=(rank, store, pipes[rank][1]), daemon=True) for rank in range(2)]
    for process in processes:
        process.start()

    def run_shared(scenario: Scenario) -> list[Result]:
        for ours, _ in pipes:
            ours.send(scenario)
        results = []
        for ours, _ in pipes:
            assert ours.poll(60), "a process hangs"
            results.append(ours.recv())
        assert all(isinstance(result, Result) for result in results), "\n".join(map(str, results))
        return results

    yield run_shared
    for process in processes:  # a regular exit of torch takes seconds
        process.kill()
        process.join()


def check(share: Share, scenario: Scenario, tolerance: float = 1e-5) -> Result:
    """Check that the machines reach the same result as one machine with whole batches. Return the result of the first machine."""
    alone = run(scenario, None)
    first, second = share(scenario)
    assert first.values == second.values, "the machines differ"
    for own, expected in zip(first.values, alone.values, strict=True):
        torch.testing.assert_close(torch.tensor(own), torch.tensor(expected), rtol=tolerance, atol=tolerance)
    assert first.num_sums == second.num_sums > 0
    return first


def make_model() -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def batches(machine: Machine, num: int = STEPS, num_whole: int = 0) -> Iterator[tuple[Tensor, Tensor]]:
    generator = torch.Generator().manual_seed(1)
    for number in range(num):
        x = torch.randn(BATCH, 4, generator=generator)
        x = machine.part(x, is_whole=number < num_whole)
        yield x, x.sum(1, keepdim=True).sin()


def train(machine: Machine, make_optimizer: Callable[..., Optimizer], **options: Any) -> list[Tensor]:
    model = make_model()
    optimizer = make_optimizer(model.parameters(), **options)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
    return [*model.parameters()]
