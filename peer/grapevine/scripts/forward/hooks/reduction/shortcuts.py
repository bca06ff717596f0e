"""Lets torch's functions skip the placeholder gradients of a fast-forward. Clipping, unscaling and zeroing would leave them zero."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.scripts.forward.hooks.reduction.placeholders import GradientPlaceholders
from grapevine.scripts.runtime.patching import Method, as_list, patched, replaced_code
from grapevine.scripts.system.torch_internals import RUN_BACKWARD, UNSCALE_GRADIENTS
from grapevine.sites.core.optimizers import parameters_of


@contextmanager
def gradient_shortcuts(zeros: GradientPlaceholders) -> Iterator[None]:
    """Patch gradient clipping, unscaling, `zero_grad` and the autograd entry point for the duration of a `with` block."""

    def replace(shortcut: Method) -> Callable[[Method], Method]:
        def make(original: Method) -> Method:
            @wraps(original)
            def new(*args: Any, **options: Any) -> Any:
                if torch.compiler.is_compiling() or not zeros.is_used:
                    return original(*args, **options)
                return shortcut(zeros, original, *args, **options)

            return new

        return make

    with ExitStack() as patches:
        patches.callback(zeros.clear)
        patches.enter_context(replaced_code("clip_grad_norm_", replace(_clip_norm)))
        patches.enter_context(replaced_code("get_total_norm", replace(_norm)))
        patches.enter_context(replaced_code("clip_grads_with_norm_", replace(_clip)))
        patches.enter_context(replaced_code("clip_grad_value_", replace(_clip)))
        patches.enter_context(patched(GradScaler, UNSCALE_GRADIENTS, replace(_unscale)))
        patches.enter_context(patched(Optimizer, "zero_grad", replace(_zero_grad)))
        patches.enter_context(patched(nn.Module, "zero_grad", replace(_zero_grad)))
        patches.enter_context(patched(torch.autograd, RUN_BACKWARD, replace(_run_backward)))
        yield


def _clip_norm(zeros: GradientPlaceholders, original: Method, parameters: Any, *args: Any, **options: Any) -> Any:
    """Run `clip_grad_norm_` without allocating every deferred placeholder."""
    parameters = as_list(parameters)
    # One placeholder of each type gives the norm its usual type and device.
    examples = {each.dtype: each for each in reversed(zeros.deferred(parameters))}
    chosen = {id(each): each for each in (*examples.values(), *zeros.allocated(parameters))}
    return original(list(chosen.values()), *args, **options)


def _norm(zeros: GradientPlaceholders, original: Method, tensors: Any, *args: Any, **options: Any) -> Any:
    """Run `get_total_norm` with one zero per dtype in place of the placeholders."""
    tensors = [*as_list(tensors)]
    others = [each for each in tensors if not zeros.is_zero(each)]
    if len(others) < len(tensors):
        others[:0] = [tensors[0].new_zeros(1, dtype=dtype) for dtype in {each.dtype for each in tensors}]
    return original(others, *args, **options)


def _clip(zeros: GradientPlaceholders, original: Method, parameters: Any, *args: Any, **options: Any) -> None:
    """Clip only the gradients that are not placeholders."""
    if others := zeros.split(as_list(parameters))[1]:
        original(others, *args, **options)


def _unscale(
    zeros: GradientPlaceholders, original: Method, scaler: GradScaler, optimizer: Optimizer, *args: Any, **options: Any
) -> Any:
    """Unscale the gradients that are not placeholders, and return for each device whether one overflowed."""
    parameters = parameters_of(optimizer)
    found = {}
    skipped, others = zeros.split(parameters)
    if others:
        with zeros.hidden(skipped):
            found = original(scaler, optimizer, *args, **options)
    devices = dict.fromkeys([each.device for each in (*skipped, *zeros.deferred(parameters))])
    return {device: torch.zeros((), dtype=torch.float32, device=device) for device in devices} | found


def _zero_grad(zeros: GradientPlaceholders, original: Method, owner: Any, set_to_none: bool = True) -> None:
    """Run `zero_grad` without writing to placeholders, which are zero already."""
    parameters = list(owner.parameters()) if isinstance(owner, nn.Module) else parameters_of(owner)
    if set_to_none:
        zeros.remove(parameters)
        return
    skipped, others = zeros.split(parameters)
    if others:
        with zeros.hidden(skipped):
            original(owner, set_to_none)
        for each in others:
            zeros.remember(each)


def _run_backward(zeros: GradientPlaceholders, original: Method, *args: Any, **options: Any) -> Any:
    """Run autograd with the parameters in `inputs` as additional roots that have zero gradients.

    A skipped forward pass has no graph edges to its parameters, so `backward` and `autograd.grad` would not reach them otherwise.
    """
    inputs = args[4] if len(args) > 4 else ()
    parameters = [each for each in inputs if isinstance(each, nn.Parameter)]
    if parameters:
        roots, root_gradients, _, create_graph = args[:4]
        zero_gradients = [0 * (each if create_graph else each.detach()) for each in parameters]
        args = ((*roots, *parameters), (*root_gradients, *zero_gradients), *args[2:])
    return original(*args, **options)
