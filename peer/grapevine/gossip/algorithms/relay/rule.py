"""Relay: asynchronous training without common rounds.

Each process sends the changes that it makes to its model to all others, and adds their changes to its own model.

The state of a process is its model x and the vector `pending`, which contains the changes that the process has not sent yet.

    after each batch of this process:   x += w change; pending += w change
                                        delta = the largest values of pending; pending -= delta; send delta
    for each received message:          x += delta

So x - pending is the same on all processes that have applied the same messages. gossip/core/broadcast.py delivers the messages.

`change` is the step that the optimizer makes with the gradient of one batch. The user chooses the learning rate for a single machine. N
processes add N changes, so each change gets the weight

    w = 1 / (1 + OVERLAP (1 + d) (S - 1))

- S is the sum of the speeds of all processes, divided by the speed of the fastest one. With S = 1, a process trains alone, and w is 1.
- d is the delay of the messages in batches. The longer the delay, the older is the model for which a change was computed.

If the processes train on non-IID data, all of them have the same influence on the model. Then the change of a slow process has a greater
weight, because it makes fewer changes.
"""

import math
from dataclasses import dataclass
from statistics import fmean, harmonic_mean, median
from typing import Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from grapevine.gossip.algorithms.relay import message as relay_message
from grapevine.gossip.algorithms.relay.message import ModelChange

#: How much less a change counts for each other process that trains at the same time. This value was found by simulations with SGD.
OVERLAP: Final = 0.15
#: The weight of the newest value in the running means.
NEWEST: Final = 0.1
#: After this number of its own steps, a process has received messages from all others that train.
STARTED: Final = 20
#: The largest delay of the messages that counts, in batches. So a single wrong message can't reduce the weight of the changes to almost 0.
LONGEST_DELAY: Final = 16
#: `step` processes this many elements at a time. They stay in the processor's cache, and with large models the memory is the bottleneck.
PIECE: Final = 1 << 17
#: The same on an accelerator, where the host waits for each piece.
DEVICE_PIECE: Final = 1 << 24
#: The number of random elements from which `step` estimates the threshold for the largest changes.
SAMPLED: Final = 1 << 14
#: The cap on the weight of a change. With non-IID data, the rare updates of a very slow process could otherwise overshoot the minimum.
LARGEST_WEIGHT: Final = 4.0
#: If another process reports a speed that is more than this many times the speed of this process, this limit is used instead.
FASTEST: Final = 1000.0
#: A process counts as inactive if it sends nothing for this many of its usual intervals, plus this many seconds.
SILENCE: Final = (5.0, 2.0)

#: Received messages as (origin, number, message). Messages of the same origin are in order.
type Arrived = list[tuple[bytes, int, ModelChange]]


class VectorSizes(NamedTuple):
    """The sizes of the two parts of a model's vector: parameters, then float buffers."""

    num_params: int
    num_buffers: int


@dataclass(slots=True)
class _Mean:
    """A running mean. The newest value has the weight NEWEST, or a greater one while there are few values."""

    value: float = 0.0
    count: int = 0

    def add(self, value: float) -> None:
        self.count += 1
        self.value += max(NEWEST, 1 / self.count) * (value - self.value)


def _large_positions(values: Tensor, least: float) -> NDArray[np.int64]:
    """Return the positions of the values with at least this magnitude."""
    if values.is_cpu:
        return np.flatnonzero(np.abs(values.numpy()) >= least)  # ten times as fast as with torch
    return (values.abs() >= least).nonzero().view(-1).cpu().numpy()


class Relay:
    """The state of one process.

    Args:
        num_processes: The number of processes at the start of the run, including this one.
        device: The device of the model.

    Attributes:
        num_active: The number of processes that are training now, including this one.
        applied: For each origin, the number of the last message that is in the model.
        progress: For each origin, the samples on which it has trained.
        weight: The factor w of the last change of this process.
    """

    def __init__(
        self,
        origin: bytes,
        layout: VectorSizes,
        num_processes: int,
        *,
        different_data: bool = False,
        device: torch.device | None = None,
    ) -> None:
        self.origin = origin
        self.layout = layout
        self.pending = torch.zeros(sum(layout), device=device)
        self.applied: dict[bytes, int] = {origin: 0}
        self.progress: dict[bytes, float] = {origin: 0.0}
        self.weight = 1.0
        self.num_active = num_processes
        self._num_processes = num_processes
        self._different_data = different_data
        self._others: dict[bytes, tuple[ModelChange, float]] = {}  # the last message of each, and when it arrived
        self._delays: dict[bytes, _Mean] = {}  # for each other process: the delay of this process's changes, in batches
        self._sample_seconds = _Mean()  # the time for one sample
        self._step_seconds = 0.0  # the time between the last two steps
        self._stepped_at: float | None = None
        generator = torch.Generator().manual_seed(0)
        self._sampled = [
            torch.randint(max(n, 1), (SAMPLED if n else 0,), generator=generator, device="cpu").to(device)
            for n in layout
        ]

    def step(self, model: Tensor, before: Tensor, samples: int, arrived: Arrived, now: float) -> bytes:
        """Handle a finished batch, and the messages that have arrived since the last one. Return the message for the others.

        Args:
            before: [d] The model before the optimizer step.
            model: [d] The model after it. This method rescales the step in place, and adds the changes of the other processes.
        """
        for origin, _, message in arrived:
            self._receive(origin, message, now)
        self._measure(samples, now)
        speeds = self._speeds(now)
        self.num_active = len(speeds)
        self.weight = self._weight(speeds)
        self.progress[self.origin] += samples
        # All processes move the buffers towards the same statistics, so their changes are averaged. A sum would overshoot.
        weights = self.weight, min(self.weight, 1 / self.num_active)
        parts = zip(weights, self._sampled, *map(self._parts, (model, before, self.pending)), strict=True)
        changes = b"".join([self._divide(*part) for part in parts])
        self.add(model, arrived)
        self.applied[self.origin] += 1
        measured = self.progress[self.origin], speeds[0], self._step_seconds
        return relay_message.encode(*measured, self._acknowledgement(), changes)

    def _divide(self, weight: float, sampled: Tensor, model: Tensor, before: Tensor, pending: Tensor) -> bytes:
        """Weight the last step, and add it to `pending`. Remove the largest values from `pending`, and return their encoding.

        All vectors contain either the parameters or the buffers.

        Args:
            sampled: Random positions, from which the threshold is estimated.
        """
        if not len(model):
            return relay_message.NOTHING
        change = model[sampled] - before[sampled]
        least = relay_message.threshold(pending[sampled].add_(change, alpha=weight), len(model))
        large, piece = [], PIECE if model.is_cpu else DEVICE_PIECE
        for start in range(0, len(model), piece):
            x, old, unsent = (vector[start : start + piece] for vector in (model, before, pending))
            torch.lerp(old, x, weight, out=x)
            unsent.add_(x - old)
            large.append(_large_positions(unsent, least) + start)
        positions = torch.from_numpy(relay_message.limit_positions(np.concatenate(large), len(model)))
        data, part = relay_message.encode_part(positions, pending[positions].cpu())
        part.add_to(pending, -1.0)
        return data

    @property
    def samples_clock(self) -> int:
        """The samples on which all processes together have trained."""
        return round(sum(self.progress.values()))

    def continue_as(self, origin: bytes) -> None:
        """Give this process a new id. It numbers its following messages under this origin."""
        self.origin = origin
        self.applied.setdefault(origin, 0)
        self.progress.setdefault(origin, 0.0)

    def add(self, vector: Tensor, arrived: Arrived) -> None:
        """Add the changes in these messages of other processes to a vector [d], and record the messages as applied."""
        targets = self._parts(vector)
        for origin, number, message in arrived:
            for part, target in zip(message.parts, targets, strict=True):
                part.add_to(target)
            self.applied[origin] = number

    def add_early(self, vector: Tensor, arrived: Arrived) -> None:
        """Add these messages to a vector [d] during a batch, to free their memory. The caller adds it to the model after `step`."""
        self.progress |= {origin: message.progress for origin, _, message in arrived}
        self.add(vector, arrived)

    def _parts(self, vector: Tensor) -> tuple[Tensor, Tensor]:
        return vector[: self.layout.num_params], vector[self.layout.num_params :]

    # the other processes

    def _receive(self, origin: bytes, change: ModelChange, now: float) -> None:
        self.progress[origin] = change.progress
        if origin == self.origin:  # after a copy of a state, a process can receive its own messages
            return
        self._others[origin] = change, now
        known, number = change.acknowledged
        if known == self.origin:
            batches = max(self.applied[self.origin] - number, 0) / 2  # the acknowledgement takes as long as the message
            self._delays.setdefault(origin, _Mean()).add(min(batches, LONGEST_DELAY))

    def _acknowledgement(self) -> tuple[bytes, int]:
        """Return (another origin, the number of its last applied message). The others take turns, and compute their delays from it."""
        if not self._others:
            return bytes(len(self.origin)), 0
        origin = [*self._others][self.applied[self.origin] % len(self._others)]
        return origin, self.applied.get(origin, 0)

    def _measure(self, samples: int, now: float) -> None:
        if self._stepped_at is not None and now > self._stepped_at:
            self._step_seconds = now - self._stepped_at
            self._sample_seconds.add(self._step_seconds / samples)
        self._stepped_at = now

    def _speeds(self, now: float) -> list[float]:
        """Return the samples per second of all active processes, the own speed first (0 if unknown).

        At the beginning, processes that have not sent a message yet count with the average speed."""
        for origin, (change, received_at) in list(self._others.items()):
            if now > received_at + SILENCE[0] * change.seconds + SILENCE[1]:
                del self._others[origin]
                self._delays.pop(origin, None)
        own = 1 / self._sample_seconds.value if self._sample_seconds.count else 0.0
        most = FASTEST * own or math.inf
        speeds = [own, *(min(change.speed, most) for change, _ in self._others.values())]
        unknown = max(self._num_processes - len(speeds), 0) if self.applied[self.origin] < STARTED else 0
        return speeds + [fmean(speeds)] * unknown

    def _weight(self, speeds: list[float]) -> float:
        """Return the factor by which the last change of this process is multiplied.

        Args:
            speeds: The speeds of all processes.
        """
        total, balance = float(len(speeds)), 1.0
        if all(speeds) and self._different_data:  # as if all were equally fast
            total, balance = len(speeds) * harmonic_mean(speeds) / max(speeds), harmonic_mean(speeds) / speeds[0]
        elif all(speeds):
            total = sum(speeds) / max(speeds)
        # The median is used, because one distant process must not reduce the steps of all others.
        delay = median(mean.value for mean in self._delays.values()) if self._delays else 0.0
        return min(balance / (1 + OVERLAP * (1 + delay) * max(total - 1, 0.0)), LARGEST_WEIGHT)
