"""Completes a script's plan with its optimizers, which decide about mixed gradients and moments. See bench/mixed_gradients.py."""

from collections.abc import Sequence
from typing import Final

from torch.optim import ASGD, LBFGS, SGD, Optimizer

from grapevine.gossip.core.descent import normalizes_steps
from grapevine.options.plan import TrainingPlan, Workload, resolve_request
from grapevine.options.request import ClusterRequest
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.second_moments import has_second_moments
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning
from grapevine.training.step.copy_gains import is_adaptive_schedule_free

NEEDS_LOSS: Final = "{option}: LBFGS needs the exact gradient of its own loss; remove this option"
MAY_ADD_NOISE: Final = (
    "{option}: the optimizer {name} changes the weights in its own code, which may clip or add noise for privacy, so its gradients "
    "must not leave this site. Leave out {option} to average models instead, or add --trust-optimizer if {name} adds no noise"
)
ONLY_MODELS: Final = (
    "the optimizer {name} changes the weights in its own code, which may clip or add noise for privacy. So the sites average "
    "their models instead of their gradients, which costs accuracy on non-IID data; add --trust-optimizer if {name} adds no noise"
)


def complete_plan(request: ClusterRequest, optimizers: Sequence[Optimizer], opaque: str | None = None) -> TrainingPlan:
    """Return the plan for the optimizers of a script's first step. `exchanges_gradients` describes `opaque`."""
    adaptive = [each for each in optimizers if not isinstance(each, SGD | ASGD)]
    ids = [key for each in filter(has_second_moments, optimizers) for key in {*map(id, parameters_of(each))}]
    workload = Workload(
        is_sgd=not adaptive,
        is_adam=bool(adaptive) and all(map(has_second_moments, adaptive)),
        shares_parameters=len(ids) != len({*ids}),
        is_opaque=opaque is not None,
        normalizes_steps=all(map(normalizes_steps, optimizers)),
        is_schedule_free=any(map(is_adaptive_schedule_free, adaptive)),
    )
    return resolve_request(request, workload)


def exchanges_gradients(request: ClusterRequest, optimizers: Sequence[Optimizer], opaque: str | None) -> bool:
    """Return whether this peer sends its gradients.

    Args:
        opaque: The name of an optimizer that must step with local gradients, or None.

    Raises:
        ClusterError: An option needs gradients that must stay private.
    """
    is_wanted = request.sums_gradients or bool(complete_plan(request, optimizers).mix_gradients)
    if opaque is None or not is_wanted:
        return is_wanted
    needs_loss = any(isinstance(each, LBFGS) for each in optimizers)
    if request.compress_ratio or request.mix_gradients:
        option = "--compress" if request.compress_ratio else "--mix-gradients"
        message = NEEDS_LOSS if needs_loss else MAY_ADD_NOISE
        raise ClusterError(message.format(option=option, name=opaque), ExitCode.CONFIG)
    if not needs_loss:
        print_warning(ONLY_MODELS.format(name=opaque))
    return False
