"""The baselines of bench/race.py in plain PyTorch: one machine alone, DDP, and local SGD over gloo.

    python bench/support/baselines.py alone|ddp|ddp-shared|local-sgd --peers N --scenario NAME --chunk-seconds S --lr L
    --target-loss T --out FILE

    alone      one process and one model; no communication
    ddp        DistributedDataParallel: an all-reduce averages the gradients in every step. Each process has a full batch
    ddp-shared the same, but each process has an equal shard of the batch: its chunks, divided by the number of processes and rounded down
    local-sgd  H separate steps, then an all-reduce averages the parameters (Stich 2018, arXiv 1805.09767)

Each process is called a rank. The ranks have the same task, initial parameters, data order, batch size and optimizer (plain SGD) as the
peers of Grapevine. Their devices are emulated in the same way: a step takes as long as a round of Grapevine, in which a peer computes its
batch in several chunks.

To emulate a slower device, a rank sleeps in each step. It does so before the backward pass, because DDP begins its all-reduce during this
pass. The sleep is shorter by the time of the backward pass and the optimizer step, which is measured at the start. Each rank has one
thread. The model has 200 kB and fits into one DDP bucket.

The clock starts when all ranks are ready. A thread in rank 0 evaluates the mean of all models every 0.25 s, like the observer of Grapevine.
"""

import argparse
import json
import math
import os
import socket
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.multiprocessing.spawn import ProcessContext, start_processes
from torch.nn.parallel import DistributedDataParallel

from grapevine.assembly.parts import make_scenario, make_shares, make_stragglers
from grapevine.options.config import Config, validated
from grapevine.training.data.reading import batch_reader
from grapevine.training.data.sampling import Indices, SampleStream
from grapevine.training.evaluate import Evaluator
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.stragglers import Slowness
from grapevine.training.task import build_model

KINDS = ("alone", "ddp", "ddp-shared", "local-sgd")


class Device:
    """Emulates a slower device, on which a baseline step takes as long as a Grapevine round.

    Attributes:
        tail: Seconds that the rest of a step takes after the sleep.
    """

    def __init__(self, slow: Slowness, config: Config, tail: float) -> None:
        self._slow = slow
        self._config = config
        self._tail = tail
        self._started = 0

    def step(self, number: int, begun: float, origin: float) -> None:
        """Sleep so that the step, including its `tail`, takes as long as on the emulated device.

        Args:
            number: The step number.
            begun: When the step began.
            origin: When the run began.
        """
        end = begun - origin
        for _ in range(self._config.batch_chunks):
            seconds = self._slow.chunk_seconds(self._config.chunk_seconds, number, self._started)
            end, self._started = self._slow.finish(end, seconds), self._started + 1
        time.sleep(max(origin + end - self._tail - time.monotonic(), 0.0))


class Batches:
    """The batches of one rank, with the same samples in the same order as on the corresponding Grapevine peer."""

    def __init__(self, config: Config, rank: int) -> None:
        self.task = load_task(config.task)
        data = self.task.train_data()
        shares = make_shares(config, self.task, data)
        self._stream = SampleStream(shares[rank], config.seed, rank, config.chunk_samples)
        self._read = batch_reader(data, self.task.loader)
        self._config = config

    def next(self) -> Any:
        """Return the batch for the next step: (inputs, targets)."""
        return self._pair(self._stream.take(self._config.batch_size))

    def _pair(self, indices: Indices) -> Any:
        (inputs,), targets = self._read(indices, 0)
        return inputs, targets

    def tail_seconds(self) -> float:
        """Return how many seconds a backward pass and an optimizer step take together. This is a median, measured on a copy of the
        model."""
        config, seconds = self._config, []
        flat = FlatModel(build_model(self.task, config.seed))
        optimizer = torch.optim.SGD(flat.parameters(), lr=config.lr)
        inputs, targets = self._pair(np.arange(config.batch_size))
        for _ in range(9):
            loss = self.task.loss(flat.module(inputs), targets)
            begun = time.monotonic()
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            seconds.append(time.monotonic() - begun)
        return sorted(seconds)[len(seconds) // 2]


class EvaluationThread(threading.Thread):
    """Evaluates the averaged model every 0.25 s. At the target loss, it writes the result to the file `out` and ends.

    Args:
        models: The parameters of all ranks, with shape [n, d], in shared memory.
        steps: The step count of each rank, with shape [n], in shared memory.
    """

    def __init__(self, config: Config, models: Tensor, steps: Tensor, origin: float, out: Path) -> None:
        super().__init__(daemon=True)
        self._evaluator = Evaluator(Replica(load_task(config.task), config.seed))
        self._target = config.target_loss or 0.0
        self._models, self._steps, self._origin, self._out = models, steps, origin, out

    def run(self) -> None:
        while True:
            time.sleep(0.25)
            seconds, steps, vector = time.monotonic() - self._origin, int(self._steps.max()), self._models.mean(0)
            if self._evaluator.loss(vector) <= self._target:
                accuracy = self._evaluator.test(vector)[1]
                found = {"seconds_to_target": seconds, "steps": steps, "test_accuracy": accuracy}
                self._out.with_suffix(".partial").write_text(json.dumps(found))
                self._out.with_suffix(".partial").rename(self._out)
                return


def work(
    rank: int, kind: str, local_steps: int, config: Config, port: int, models: Tensor, steps: Tensor, out: str
) -> None:
    """Train as one rank until the parent process kills it.

    Args:
        kind: One of KINDS.
        out: The result file.
    """
    torch.set_num_threads(1)
    together = kind != "alone"
    if together:
        dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=config.peers)
    batches = Batches(config, rank)
    flat = FlatModel(build_model(batches.task, config.seed))
    optimizer = torch.optim.SGD(flat.parameters(), lr=config.lr)
    module = DistributedDataParallel(flat.module) if kind.startswith("ddp") else flat.module
    slow = make_stragglers(config, make_scenario(config))[rank]
    device = Device(slow, config, batches.tail_seconds())
    models[rank] = flat.vector
    if together:
        dist.barrier()
    origin = time.monotonic()
    if rank == 0:
        EvaluationThread(config, models, steps, origin, Path(out)).start()
    step = 0
    while True:
        begun = time.monotonic()
        inputs, targets = batches.next()
        optimizer.zero_grad(set_to_none=True)
        loss = batches.task.loss(module(inputs), targets)
        device.step(step, begun, origin)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        step += 1
        if kind == "local-sgd" and step % local_steps == 0:
            with torch.no_grad():
                dist.all_reduce(flat.vector)
                flat.vector.div_(config.peers)
        models[rank], steps[rank] = flat.vector, step


def simulate_baseline(config: Config, local_steps: int, limit: float) -> float:
    """Simulate DDP or local SGD on equally fast ranks, and evaluate the loss at every second step.

    Args:
        local_steps: Steps between parameter averages. With plain SGD, 1 is equivalent to DDP up to rounding errors.

    Returns:
        The virtual seconds to the target loss, or infinity if they exceed `limit`.
    """
    torch.set_num_threads(1)
    task = load_task(config.task)
    ranks = [(Batches(config, rank), FlatModel(build_model(task, config.seed))) for rank in range(config.peers)]
    optimizers = [torch.optim.SGD(flat.parameters(), lr=config.lr) for _, flat in ranks]
    evaluator = Evaluator(Replica(task, config.seed))
    step_seconds = config.batch_chunks * config.chunk_seconds
    for step in range(1, int(limit / step_seconds) + 1):
        for (batches, flat), optimizer in zip(ranks, optimizers, strict=True):
            inputs, targets = batches.next()
            optimizer.zero_grad()
            task.loss(flat.module(inputs), targets).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        if step % 2 == 0 or step % local_steps == 0:
            mean = torch.stack([flat.vector for _, flat in ranks]).mean(0)
            if step % 2 == 0 and evaluator.loss(mean) <= (config.target_loss or 0.0):
                return step * step_seconds
            if step % local_steps == 0:
                for _, flat in ranks:
                    flat.vector.copy_(mean)
    return math.inf


def part_of(config: Config) -> Config:
    """Return the config of a process that computes an equal shard of each batch."""
    chunks = max(config.batch_chunks // config.peers, 1)
    return config.model_copy(update={"chunks": chunks, "batch_size": chunks * config.chunk_samples})


def shared(config: Config) -> tuple[Tensor, Tensor]:
    """Return two tensors in shared memory: the models [n, d] of all ranks (processes), and the numbers [n] of their steps. The ranks write
    them, and EvaluationThread reads them."""
    size = FlatModel(build_model(load_task(config.task), config.seed)).vector.numel()
    models, steps = torch.zeros(config.peers, size), torch.zeros(config.peers, dtype=torch.int64)
    return models.share_memory_(), steps.share_memory_()  # type: ignore[no-untyped-call]


def arguments(parser: argparse.ArgumentParser, max_seconds: float) -> tuple[argparse.Namespace, Config]:
    """Add the options that all baselines have to the parser, and read the command line. Return the options, and a config for Grapevine's
    functions."""
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--scenario", default="none")
    parser.add_argument("--chunk-seconds", type=float, default=0.01)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--target-loss", type=float, default=0.1)
    parser.add_argument("--local-steps", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--max-seconds", type=float, default=max_seconds)
    parser.add_argument("--out", type=Path, required=True)
    a = parser.parse_args()
    names = ("peers", "scenario", "chunk_seconds", "lr", "target_loss", "seed")
    return a, baseline_config({name: getattr(a, name) for name in names})


def baseline_config(values: Mapping[str, object]) -> Config:
    """Return a config for Grapevine's functions. The algorithm determines only how the data are partitioned: one shard per rank."""
    return validated({**values, "algorithm": "ring-all-reduce"})


def wait_for_file(out: Path, ranks: ProcessContext, seconds: float) -> bool:
    """Wait until the training has reached its target, and EvaluationThread has written the file `out`. Stop waiting after this number of
    seconds, or if a rank (process) has ended. Return whether the file exists."""
    until = time.monotonic() + seconds
    while not out.exists() and time.monotonic() < until and all(p.is_alive() for p in ranks.processes):
        time.sleep(0.1)
    return out.exists()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=KINDS)
    a, config = arguments(parser, max_seconds=1200.0)
    if a.kind == "ddp-shared":
        config = part_of(config)
    torch.set_num_threads(1)  # a thread pool would not survive the fork
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    models, steps = shared(config)
    # The ranks are forked, because a second import of torch would disturb other runs on this machine.
    ranks = start_processes(
        work,
        (a.kind, a.local_steps, config, port, models, steps, str(a.out)),
        nprocs=config.peers,
        join=False,
        start_method="fork",
    )  # type: ignore[no-untyped-call]
    written = wait_for_file(a.out, ranks, a.max_seconds)
    for process in ranks.processes:
        process.kill()
        process.join()
    sys.stdout.flush()
    os._exit(0 if written else 1)


if __name__ == "__main__":
    main()
