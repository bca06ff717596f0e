"""How the algorithm `shared-batch` uses `Steps`, in real and in simulated peers.

Each peer sets its own bit in `Contribution.present`. So the sum says whose gradients it contains."""

from __future__ import annotations

from torch import Tensor

from grapevine.gossip.effects import AddUp, BatchGradient
from grapevine.sharing.contribution import Contribution
from grapevine.sharing.messages import Done, Gradient
from grapevine.sharing.steps import Steps


def gradient_of(steps: Steps, effect: AddUp, samples: int, seconds: float, size: int, num_exact: int = 0) -> Gradient:
    """Return the message for the next step, without its vector. size: the number of elements."""
    about = Contribution("task", effect.weight, 1 << steps.slot, True, "", num_exact)
    return Gradient(steps.next_step, about, seconds, samples, steps.next_step + 1, size, None)


def batch_gradient(steps: Steps, mean: Tensor, done: Done) -> BatchGradient:
    return BatchGradient(mean, done.sum.weight, has_own=bool(done.sum.present >> steps.slot & 1))
