"""Passes Adam's second moments to the daemon, whose neighbours average them (gossip/mixing/moments.py), and loads the result.

Each report has one part of the moments, after their bias correction. The rest of the optimizer's state stays on its device.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Adam, AdamW, Optimizer

from grapevine.channel.shared_memory import make_file, map_vector
from grapevine.sites.channel.gossip import MOMENT_PARTS
from grapevine.sites.core.device_copies import fetch
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.transfers import Part, as_real
from grapevine.wire.slice_header import Span


def has_second_moments(optimizer: Optimizer) -> bool:
    """Return whether an optimizer divides its steps by the root of `exp_avg_sq`. AMSGrad does not, and a subclass may not."""
    return type(optimizer) in (Adam, AdamW) and not any(group["amsgrad"] for group in optimizer.param_groups)


class _State(NamedTuple):
    """Adam's state of one parameter. Dividing a moment by its correction removes its bias."""

    first: Tensor
    second: Tensor
    corrections: tuple[float, float]


class SecondMoments:
    """The memory for one part of the second moments, in the layout of the model.

    Attributes:
        path: The file that backs the memory.

    Raises:
        OSError: There is no room for the file.
    """

    def __init__(self, model: ModelVector) -> None:
        self._starts, self._whole = model.starts, Span.whole(len(model.vector))
        size = self._whole.part(0, MOMENT_PARTS).size
        self.path = make_file(4 * size)
        self._vector = map_vector(self.path, size)
        self._transfers = model.transfers
        self._shared: list[tuple[Part, float]] = []  # each with its bias correction

    @torch.no_grad()
    def write(self, optimizers: Sequence[Optimizer], steps: int) -> float:
        """Copy the part that belongs to this step count into the memory. Elements without a moment are 0.

        Returns:
            The norm of all first moments, which shows the scale of the recent gradients.
        """
        span, states = self._whole.part(steps, MOMENT_PARTS), self._states(optimizers)
        self._shared, end = [], 0
        for start, state in sorted(states.items()):
            if (low := max(start, span.start)) < (high := min(start + as_real(state.second).numel(), span.stop)):
                self._vector[end : low - span.start].zero_()
                on_host = self._vector[low - span.start : (end := high - span.start)]
                self._shared.append(
                    (Part(on_host, state.second, slice(low - start, high - start)), state.corrections[1])
                )
        self._vector[end:].zero_()
        self._transfers.parts_to_host([part for part, _ in self._shared])
        for part, correction in self._shared:
            part.on_host.div_(correction)
        norms = self._transfers.norms([each.first for each in states.values()])
        return math.hypot(*(norm / each.corrections[0] for norm, each in zip(norms, states.values(), strict=True)))

    @torch.inference_mode()
    def read(self) -> None:
        """Copy the memory back into the moments of the last `write`."""
        shared, self._shared = self._shared, []
        for part, correction in shared:
            part.on_host.mul_(correction)
        self._transfers.parts_from_host([part for part, _ in shared])

    def _states(self, optimizers: Sequence[Optimizer]) -> dict[int, _State]:
        """Return the state of each parameter that has had a step, by its start in the model. The newest of several optimizers counts."""
        found = {
            self._starts[id(parameter)]: (state, group["betas"])
            for optimizer in filter(has_second_moments, optimizers)
            for group in optimizer.param_groups
            for parameter in group["params"]
            if id(parameter) in self._starts and parameter.numel() and (state := optimizer.state.get(parameter))
        }
        counts, states = fetch([state["step"] for state, _ in found.values()]), {}
        for (start, (state, betas)), count in zip(found.items(), map(float, counts), strict=True):
            if count:
                first, second = (1 - float(beta) ** count for beta in betas)
                states[start] = _State(state["exp_avg"], state["exp_avg_sq"], (first, second))
        return states
