"""Decides whether a script averages its gradients with those of its neighbours. bench/mixed_gradients.py measures the cases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from torch.optim import ASGD, LBFGS, SGD, Optimizer

from grapevine.options.request import MIXING_GRADIENTS, ClusterRequest
from grapevine.script.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode

CURE_OF_MIXING: Final = "a faster link, --no-mix-gradients, --local-steps, or --wire-dtype int8"


def mixes_gradients(request: ClusterRequest, optimizers: Sequence[Optimizer]) -> bool:
    """Return the value of --mix-gradients, or else its default. Raises ClusterError."""
    if request.options.get("algorithm") not in MIXING_GRADIENTS or request.local_steps > 1:
        return False
    if any(isinstance(each, LBFGS) for each in optimizers):
        if request.mix_gradients:
            raise ClusterError(
                "--mix-gradients: LBFGS needs the gradient of its own loss; leave it out", ExitCode.CONFIG
            )
        return False
    if request.mix_gradients is not None:
        return request.mix_gradients
    wire = request.options.get("wire_dtype") or "fp32"
    # The steps of SGD are linear in the gradients, so mixing the models averages them already.
    if all(isinstance(each, SGD | ASGD) for each in optimizers) or wire.startswith("top-k"):
        return False
    saves_traffic = wire != "fp32" or request.preset == "wan" or request.options["algorithm"] == "matcha"
    return request.has_own_data or not saves_traffic
