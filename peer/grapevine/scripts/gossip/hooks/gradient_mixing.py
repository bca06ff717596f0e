"""Decides whether a script exchanges gradients or Adam's second moments besides its model. bench/mixed_gradients.py compares them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from torch.optim import ASGD, LBFGS, SGD, Optimizer

from grapevine.options.request import MIXING_GRADIENTS, ClusterRequest
from grapevine.scripts.gossip.hooks.second_moments import has_second_moments
from grapevine.scripts.runtime.daemon_connection import ClusterError
from grapevine.scripts.runtime.state.optimizer_state import parameters_of
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning

GRADIENT_MIXING_FIX: Final = "a faster link, --no-mix-gradients, --local-steps, or --wire-dtype int8"
NEEDS_LOSS: Final = "{option}: LBFGS needs the exact gradient of its own loss; remove this option"
MAY_ADD_NOISE: Final = (
    "{option}: the optimizer {name} changes the weights in its own code, which may clip or add noise for privacy, so its gradients "
    "must not leave this site. Leave out {option} to average models instead, or add --trust-optimizer if {name} adds no noise"
)
ONLY_MODELS: Final = (
    "the optimizer {name} changes the weights in its own code, which may clip or add noise for privacy. So the sites average "
    "their models instead of their gradients, which costs accuracy on non-IID data; add --trust-optimizer if {name} adds no noise"
)


def mixes_moments(request: ClusterRequest, optimizers: Sequence[Optimizer]) -> bool:
    """Return whether neighbours average Adam's second moments."""
    if not (request.mix_moments and _has_only_adam(optimizers)):
        return False
    ids = [key for each in filter(has_second_moments, optimizers) for key in {*map(id, parameters_of(each))}]
    return len(ids) == len({*ids})  # an element has room for one moment


def _has_only_adam(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether there are adaptive optimizers, and all are Adam or AdamW."""
    adaptive = [each for each in optimizers if not isinstance(each, SGD | ASGD)]
    return bool(adaptive) and all(map(has_second_moments, adaptive))


def exchanges_gradients(request: ClusterRequest, optimizers: Sequence[Optimizer], opaque: str | None) -> bool:
    """Return whether this peer sends its gradients.

    Args:
        opaque: The name of an optimizer that must step with local gradients, or None.

    Raises:
        ClusterError: An option needs gradients that must stay private.
    """
    is_wanted = request.sums_gradients or mixes_gradients(request, optimizers)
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


def mixes_gradients(request: ClusterRequest, optimizers: Sequence[Optimizer]) -> bool:
    """Return the value of --mix-gradients, or else its default."""
    if request.options.get("algorithm") not in MIXING_GRADIENTS or request.local_steps > 1:
        return False
    if request.mix_gradients is not None:
        return request.mix_gradients
    wire = request.options.get("wire_dtype") or "fp32"
    # The steps of SGD are linear in the gradients, so mixing the models averages them already.
    if all(isinstance(each, SGD | ASGD) for each in optimizers) or wire.startswith("top-k"):
        return False
    saves_traffic = wire != "fp32" or request.preset == "wan" or request.options["algorithm"] == "matcha"
    # With IID data, the second moments of Adam agree by themselves, and the second wait costs more than it gains.
    return request.has_own_data or not (saves_traffic or _has_only_adam(optimizers))
