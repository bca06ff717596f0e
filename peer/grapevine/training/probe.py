"""Computes the loss and a part of the gradient for one batch, which shows differences that are not in a task's files.

The probe must agree between a CPU and a GPU, and between float32 and bfloat16. So it runs in evaluation mode, where dropout is off, and
takes the gradient of only the last parameters. That also makes its backward pass short, and needs no memory for a whole gradient.
"""

import logging
import math
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import default_collate

from grapevine.options.problem import MIN_DIFFERENT, Problem, Sketch
from grapevine.system.torch_internals import is_compiler_loaded
from grapevine.training.devices import CPU, selected
from grapevine.training.model.replica import Replica
from grapevine.training.problem import ELEMENTS, exact_sketches, make_sketch, project
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import Batch

log = logging.getLogger("grapevine.peer")

#: The gradient is that of this many parameters, each of at most MAX_ELEMENTS.
NUM_PARAMETERS: Final = 4
MAX_ELEMENTS: Final = 1 << 22
#: About this many parameters stand for the initial weights.
NUM_WEIGHTS: Final = 32
#: A larger model gets only two samples, like the check of the task.
SMALL_MODEL: Final = 1 << 20
#: The tolerances allow for bfloat16. That of the gradient is relative to its root mean square, and that of the loss to at least 1.
LOSS_TOLERANCE: Final = 0.03
GRADIENT_TOLERANCE: Final = 0.2
#: A loss is random if another seed changes it by this fraction.
RANDOM: Final = 1e-5


def with_behaviour(problem: Problem, replica: Replica, samples: Sequence[Any]) -> Problem:
    """Add `start` and `behaviour` to a problem, unless the loss is random or fails. The task and the generators do not change.

    Args:
        replica: It has its initial weights, and the training has not begun.
        samples: Training samples that are the same on all hosts.
    """
    if not samples:
        return problem
    model = replica.model
    eager = torch.compiler.set_stance("force_eager") if is_compiler_loaded() else nullcontext()
    try:
        with eager, preserved_generators(), selected(replica.device), model.trial(replica.task):
            with seeded(0, CPU):
                collate = replica.task.loader.get("collate_fn", default_collate)
                batch = Batch.of(collate([*(samples if model.layout.dim <= SMALL_MODEL else samples[:2])]))
            start = exact_sketches("start", [_weights(replica), batch.arguments, batch.targets])
            return problem._replace(start=start, behaviour=_behaviour(replica, batch))
    except Exception as error:  # the training reports it, if it occurs there too
        log.debug("the loss of a common batch is not compared: %r", error)
        return problem


def _weights(replica: Replica) -> NDArray[np.float64]:
    """Return the projections of some trainable parameters from all over the model."""
    params = [each for each in replica.module.parameters() if each.requires_grad]
    chosen = params[-NUM_PARAMETERS:] + params[:: 1 + len(params) // NUM_WEIGHTS]
    return np.concatenate([project(each)[0] for each in chosen])


def _behaviour(replica: Replica, batch: Batch) -> tuple[Sketch, ...]:
    def loss_after(seed: int) -> Tensor:
        with seeded(seed, replica.device):
            return replica.task.loss_and_outputs(replica.module, batch.to(replica.device))[0]

    replica.module.eval()
    params = [each for each in replica.module.parameters() if each.requires_grad and each.numel() <= MAX_ELEMENTS]
    loss, sketches = loss_after(0), []
    value = loss.item()
    # Without a loss scale, float16 gradients underflow. Reentrant checkpoints and cuDNN's RNNs do not support this call.
    if not replica.model.has_float16:
        with suppress(RuntimeError):
            gradients = torch.autograd.grad(loss, params[-NUM_PARAMETERS:], materialize_grads=True)
            parts = [each.flatten().float().cpu() for each in gradients]
            # Sums keep the few large elements of a gradient, which a sample of its elements could miss.
            whole = torch.cat(parts)
            folded = torch.nn.functional.pad(whole, (0, -len(whole) % ELEMENTS)).view(-1, ELEMENTS).sum(0)
            values, scale = project(folded)
            sketches.append(make_sketch("gradient", values.tolist(), GRADIENT_TOLERANCE * scale))
    del loss
    if not (math.isfinite(value) and math.isclose(value, loss_after(1).item(), rel_tol=RANDOM)):
        return ()  # the generators of two kinds of devices draw different numbers
    return make_sketch("loss", [value] * MIN_DIFFERENT, LOSS_TOLERANCE * max(abs(value), 1.0)), *sketches
