"""A training script for the simulation. It uses the real client of the protocol, and a model of integers, so that all results are exact."""

import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.calls.dispatch import MISSING, ShardableCall, rows_of, run_forward
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.profile.sharding_spec import ShardingSpec
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.recovery.fast_forward import FastForward
from grapevine.scripts.forward.hooks.recovery.state import TrainingObjects
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.messages import LogEntry, join, split
from grapevine.scripts.runtime.recovery.inventory import Inventory

#: All values are less than this prime, so that float32 holds their sums exactly.
PRIME: Final = 1009
#: The model uses so many of its weights. The others only make its gradient large.
USED: Final = 8
ROWS: Final = 24
NUM_VALIDATION_BATCHES: Final = 3


@dataclass(frozen=True)
class Job:
    """size: the number of weights. result_bytes: of the results of a shard, besides its loss. forward, loading: seconds for a batch.
    patience: the script stops after so many validations without a new best one. streams: whether it tries a streamed sum first.
    is_noisy: whether results depend on the shard sizes, as with dropout."""

    steps: int = 60
    size: int = USED
    result_bytes: int = 8
    forward: float = 0.06
    loading: float = 0.002
    accumulation: int = 1
    validate_every: int = 7
    patience: int = 99
    streams: bool = False
    is_noisy: bool = False


class Optimizer:
    """Momentum, modulo a prime. It has the attributes that `FastForward` reads."""

    def __init__(self, size: int) -> None:
        self.weights, self.momentum = torch.arange(size, dtype=torch.float32) % PRIME, torch.zeros(size)
        self.param_groups = [{"params": [self.weights], "lr": 3}]
        self.state: dict[Tensor, dict[str, Tensor]] = {}

    def step(self) -> None:
        if self.weights.grad is not None:
            self.state[self.weights] = {"momentum": self.momentum}
            self.momentum[:USED] = (2 * self.momentum[:USED] + self.weights.grad[:USED]) % PRIME
            self.weights[:USED] = (self.weights[:USED] + 3 * self.momentum[:USED]) % PRIME


def read_state(training: TrainingObjects, *, is_final: bool) -> dict[str, Any]:
    """Replaces the real function, which would find the models of all simulated machines."""
    optimizer: Any = training.optimizers[0]
    return {"weights": optimizer.weights, "momentum": optimizer.momentum}


def restore_state(training: TrainingObjects, state: dict[str, Any]) -> bool:
    optimizer: Any = training.optimizers[0]
    optimizer.weights.data.copy_(state["weights"])
    optimizer.momentum.copy_(state["momentum"])
    return True


class Call(ShardableCall):
    """One call of the model, which returns the loss. sources: the rows of each machine; empty if the call was whole."""

    is_pure, can_shard_submodules = True, False

    def __init__(self, script: Script, signature: CallSignature, batch: int) -> None:
        super().__init__(
            script.communicator, signature, str(signature.number), ROWS, ROWS, is_training=signature.number == 1
        )
        self.sources: dict[int, list[int]] = {}
        self._script = script
        self._inputs = (np.arange(ROWS) * 37 + batch * 101 + script.data_offset) % PRIME
        self._weights = script.optimizer.weights[:USED].numpy().astype(int)

    def _start_fingerprint(self) -> Callable[[], Fingerprint]:
        return lambda: Fingerprint(
            self.communicator.settings, tuple(map(float, self._weights)), ((float(self._inputs[0]),),)
        )

    def prepare(self) -> bool:
        return self.position[0] not in self._script.refused

    def _losses(self, rows: Sequence[int], passes: float) -> Any:
        self._script.compute(passes * len(rows) / ROWS)
        inputs = self._inputs[list(rows)]
        return (self._weights[inputs % USED] * inputs + self._weights.sum()) % PRIME

    def gradient(self, rows: Sequence[int], passes: float) -> Tensor:
        sums = np.bincount(self._inputs[list(rows)] * 3 % USED, self._losses(rows, passes), USED)
        return torch.from_numpy(sums).float()

    def shard(self, rows: range) -> tuple[bytes, bool]:
        loss = float(self._losses(rows, 1).sum()) + self._script.job.is_noisy * rows.start
        if self._script.computes_nan and len(rows) < ROWS:
            loss = float("nan")
        return join([b"", struct.pack("d", loss), bytes(self._script.job.result_bytes)]), loss == loss

    def take(self, entry: LogEntry) -> Any:
        shards = [split(each) for each in split(entry.data)]
        if not shards or (self.communicator.is_up_to_date and any(len(each) < 3 for each in shards)):
            return MISSING
        for shard, rows in rows_of(entry.shard_sizes).items():
            self.sources.setdefault(entry.sources[shard], []).extend(rows)
        return sum(struct.unpack("d", each[1])[0] for each in shards)

    def run_replicated(self) -> tuple[Any, bytes]:
        data, _ = self.shard(range(ROWS))
        return struct.unpack("d", split(data)[1])[0], data

    def run_unchanged(self) -> Any:
        return self.run_replicated()[0]


class Script:
    """figures: what it has printed. sleep: lets virtual time pass. slowness: multiplies the time of the model.
    data_offset, computes_nan: make this machine differ. shared_at: the steps in which it has computed a shard.
    refused: the training calls that it can't divide."""

    def __init__(self, job: Job, communicator: Communicator, sleep: Callable[[float], object]) -> None:
        self.job, self.communicator, self.forward = job, communicator, FastForward(communicator, Inventory())
        self.optimizer = Optimizer(job.size)
        self.figures: list[tuple[str, int, float]] = []
        self.slowness = 1.0
        self.data_offset, self.computes_nan = 0, False
        self.shared_at: list[int] = []
        self.refused: Sequence[int] = ()
        self._sleep = sleep
        self._signatures = communicator.profiler.signatures = [
            CallSignature(1, "training", 0),
            CallSignature(2, "validation", 0),
        ]
        for signature in self._signatures:
            signature.sharding_spec = ShardingSpec("")
        self._signatures[0].costs.trained_bytes = 4 * job.size

    def compute(self, passes: float) -> None:
        self._sleep(passes * self.job.forward * self.slowness)

    def train(self, steps: int) -> None:
        job, communicator, best, num_worse = self.job, self.communicator, float("inf"), 0
        first = Call(self, self._signatures[0], 0)
        self._signatures[0].costs.num_calls = 1  # the trial
        communicator.begin(first.fingerprint, first.name)
        communicator.profiler.begin()
        if not communicator.is_up_to_date:
            communicator.profiler.interrupt()
        for step in range(steps):
            self._step(step)
            if step % job.validate_every == job.validate_every - 1:
                losses = [self._call(self._signatures[1], -batch)[1] for batch in range(NUM_VALIDATION_BATCHES)]
                self.figures += [("validation", step, loss) for loss in losses]
                best, num_worse = min(best, sum(losses)), 0 if sum(losses) < best else num_worse + 1
                if num_worse >= job.patience:
                    break
        self.forward.renew()

    def _call(self, signature: CallSignature, batch: int) -> tuple[Call, float]:
        """Do what the hook around a module does."""
        self._sleep(self.job.loading)
        signature.costs.num_calls += 1
        position = self.communicator.next_position(is_training=signature.number == 1)
        self.forward.renew()
        call = Call(self, signature, batch)
        return call, run_forward(call, position)

    @contextmanager
    def _timed(self, account: str) -> Iterator[None]:
        breakdown = self.communicator.profiler.breakdown
        with breakdown.also_record_in(self._signatures[0].costs.call_timer.accounts), breakdown.on(account):
            yield

    def _step(self, step: int) -> None:
        communicator, weights, divided = self.communicator, self.optimizer.weights, list[Call]()
        weights.grad, own = torch.zeros(self.job.size), torch.zeros(USED)
        for batch in range(step * self.job.accumulation, (step + 1) * self.job.accumulation):
            call, loss = self._call(self._signatures[0], batch)
            self.figures.append(("loss", step, loss))
            began = time.monotonic()
            if call.sources:
                divided.append(call)
                with self._timed("shards"):
                    own += call.gradient(call.sources.get(communicator.slot, []), 2)
                self._signatures[0].costs.backward += time.monotonic() - began
                if rows := call.sources.get(communicator.slot):
                    communicator.profiler.add_shard(self._signatures[0], len(rows) / ROWS, time.monotonic() - began)
            elif communicator.is_up_to_date:
                weights.grad[:USED] += call.gradient(range(ROWS), 2)
                communicator.profiler.add_replicated_backward(time.monotonic() - began)
        if any(communicator.slot in call.sources for call in divided):
            self.shared_at.append(step)
        with self._timed("sharing"):
            total = self._add_up(divided, own) if divided else None
        if total is not None:
            weights.grad += total
            self._signatures[0].costs.num_sums += 1
            self._signatures[0].costs.gradient_bytes += 4 * self.job.size
            communicator.drift.record_all_reduce([weights])
        optimizer: Any = self.optimizer
        self.forward.before_step(optimizer)
        optimizer.step()
        communicator.profiler.steps += 1
        communicator.profiler.step()
        self.forward.after_step(optimizer)

    def _add_up(self, calls: list[Call], own: Tensor) -> Tensor | None:
        """Do what `PendingGradients` does."""
        slot, rows = self.communicator.slot, dict[int, int]()
        for call in calls:
            rows |= {machine: rows.get(machine, 0) + len(each) for machine, each in call.sources.items()}

        def fill(machines: Sequence[int], vector: Tensor) -> None:
            vector.zero_()
            for machine in machines:
                parts = (
                    [own] if machine == slot else [call.gradient(call.sources.get(machine, []), 3) for call in calls]
                )
                vector[:USED] += sum(parts)

        name = str([sorted((machine, len(each)) for machine, each in call.sources.items()) for call in calls])
        seconds = 2 * self.job.forward * self.slowness * rows.get(slot, 0) / ROWS
        total = AllReduceRequest(
            name,
            1,
            lambda: calls[-1].fingerprint,
            dict(sorted(rows.items())),
            self.job.size,
            fill,
            seconds,
            are_gradients=True,
        )
        if self.job.streams and (opened := self.communicator.open_stream(total, 0)) is not None:
            self._sleep(seconds / 4)  # the rest of the backward pass
            role, vector, link = opened.role(), opened.vector, self.communicator.link
            if role:
                fill([slot], vector)
                link.send_progress(total.size)
            if role == "" or (role and link.progress(waits=True) == total.size):
                return vector
        return self.communicator.all_reduce(total)
