"""Simulates `shared-batch` on the tiny models of bench/time_to_loss.py as if they were large.

A tiny gradient goes through the leader in fp32, even with `--compress`. A large one is all-reduced, with int8 on a slow link. This module
lifts those limits on the size. It also adds `--compress`, which the simulator refuses, with the codec of real peers.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from grapevine.allreduce.decision import AllReducePlan
from grapevine.allreduce.low_rank import LowRankCodec
from grapevine.options.request import COMPRESS_RATIO
from grapevine.shared_batch.rules import Rules
from grapevine.shared_batch.steps import Steps
from grapevine.sim.shared_steps import SharedSteps

_LIMITS = {
    "grapevine.sim.shared_steps.SMALL_BYTES": 0,
    "grapevine.shared_batch.leading.wire_format.MIN_QUANTIZED": 0,
    "grapevine.allreduce.low_rank.MIN_ELEMENTS": 0,
    "grapevine.allreduce.low_rank.LOW_RANK": 0,
    "grapevine.allreduce.low_rank.FINE_BLOCK": 1,
}


class CompressedSteps(SharedSteps):
    """Replaces the all-reduce of a gradient with two all-reduces of its PowerSGD factors.

    PowerSGD is linear, so one codec for the mean gradient equals one for each peer. The factors count as int8, but are not rounded.
    """

    def __init__(self, codec: LowRankCodec, shapes: Sequence[torch.Size], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._codec, self._shapes = codec, shapes
        is_common = not self._sim_peer.algorithm.state.different_data
        rules = Rules(
            stragglers="redo" if is_common else "sites",
            can_rest=is_common,
            ratio=COMPRESS_RATIO,
        )
        self.steps = Steps(self._sim_peer.peer, len(self._environment.peers), rules=rules)

    def _as_sent(self, vector: Tensor, close: AllReducePlan, *, is_mean: bool) -> Tensor:
        if not is_mean or len({*close.weights, *close.receivers}) == 1:
            return vector
        codec, mean = self._codec, vector.clone()
        parts = mean.split_with_sizes([shape.numel() for shape in self._shapes])
        tensors = [part.view(shape) for part, shape in zip(parts, self._shapes, strict=True)]
        first, second = map(torch.empty, codec.sizes)
        codec.load(tensors)
        codec.write_first(first)
        codec.read_first(first)
        codec.write_second(second)
        codec.read_second(second, tensors, is_finite=math.isfinite(second.sum()))
        return mean

    def _time_of_exchanges(self, close: AllReducePlan) -> float:
        now, owners, network = self._events.now, close.owners, self._environment.network
        factors = close._replace(wire="fp32", size=(math.ceil(self._codec.num_bytes / 4), 0))
        second_latency = network.round_trip(owners[0], owners[-1]) if len(owners) > 1 else 0.0
        return max(now, super()._time_of_exchanges(factors) + second_latency)


@contextmanager
def as_large_model(shapes: Sequence[torch.Size], *, compress: bool) -> Iterator[None]:
    """Apply this to the one simulation in a `with` block. `shapes` are those of the model's parameters."""
    with ExitStack() as stack:
        for name, value in _LIMITS.items():
            stack.enter_context(patch(name, value))
        if compress:
            steps = partial(CompressedSteps, LowRankCodec(shapes, COMPRESS_RATIO), shapes)
            stack.enter_context(patch("grapevine.sim.simulator.SharedSteps", steps))
        yield
