"""Warns if a script adds noise to its gradients under a fixed seed.

Dropout, sampling in a model and shuffling draw their numbers before the backward pass. Noise for gradients is drawn between its start and
the end of the step. So this module compares the states of the seeded generators there, in the steps 1, 2, 4, 8 and so on."""

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from itertools import chain
from typing import Any, Final
from weakref import WeakSet

import numpy
import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer

from grapevine.scripts.runtime.global_hooks import AFTER_STEP, BEFORE_STEP, hooked
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.randomness.global_generators import GlobalGenerators, comparable
from grapevine.scripts.runtime.state.heap import referred_instances_of
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.own_process import print_warning
from grapevine.system.torch_internals import outside_transforms
from grapevine.training.devices import accelerators_of, generator_state

FIXED_NOISE: Final = (
    "the script seems to add noise to its gradients under a fixed seed. Anyone who knows or guesses the seed can subtract this noise, so "
    "it gives no differential privacy. Remove the seed, or draw the noise from a secure generator"
)
#: This many elements of each gradient are compared.
NUM_SAMPLES: Final = 32
#: A `torch.Generator()` has this seed until it gets another one.
DEFAULT_SEED: Final = torch.Generator().initial_seed()


class NoiseWarning:
    def __init__(self, generators: GlobalGenerators) -> None:
        self._globals = generators
        self._own: list[Any] | None = None  # the script's generators with a fixed seed
        self._optimizers = WeakSet[Optimizer]()
        self._step, self._has_warned = 1, False
        self._states: list[object] = []  # since the last backward pass; empty: there is nothing to compare
        self._gradients: dict[int, Tensor] = {}
        self._has_backward = False

    @contextmanager
    def active(self) -> Iterator[None]:
        with (
            patched(torch.autograd, "backward", self._watching),
            patched(torch.autograd, "grad", self._watching),
            hooked(BEFORE_STEP, self._before_step),
            hooked(AFTER_STEP, self._after_step),
        ):
            yield

    def _watching(self, backward: Method) -> Method:
        @wraps(backward)
        def new(*args: Any, **options: Any) -> Any:
            if torch.compiler.is_compiling():
                return backward(*args, **options)
            self._has_backward = True
            if self._has_warned or self._step.bit_count() > 1:
                return backward(*args, **options)
            if self._own is None:
                self._find_objects()
            before = self._read_states()
            result = backward(*args, **options)
            self._states = self._read_states()
            if self._states != before:  # a hook has drawn them
                self._warn()
            self._gradients = self._sample_gradients() if self._states else {}
            return result

        return new

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._states and self._states != self._read_states():
            gradients = self._sample_gradients()
            if not all(_is_scaled(self._gradients.get(key), each) for key, each in gradients.items()):
                self._warn()
        self._optimizers.add(optimizer)
        self._states = self._states and self._read_states()

    def _after_step(self, *_: object) -> None:
        if self._states and self._states != self._read_states():
            self._warn()
        self._step += self._has_backward
        self._states, self._gradients, self._has_backward = [], {}, False

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            print_warning(FIXED_NOISE)

    def _find_objects(self) -> None:
        """Find the optimizers and generators of the script. The garbage collector lists only the objects that refer to a generator."""
        variables = (each for frame, _ in traceback.walk_stack(sys._getframe(1)) for each in frame.f_locals.values())
        kinds, found = (Optimizer, torch.Generator, numpy.random.BitGenerator), {}
        for each in chain(variables, referred_instances_of(*kinds)):
            if issubclass(type(each), kinds):
                found[id(each)] = each
        self._optimizers.update(each for each in found.values() if "param_groups" in getattr(each, "__dict__", ()))
        self._own = [*filter(_has_fixed_seed, found.values())]

    def _parameters(self) -> Iterator[Tensor]:
        return chain.from_iterable(map(parameters_of, self._optimizers))

    def _read_states(self) -> list[object]:
        with outside_transforms():
            states = [
                each.state if isinstance(each, numpy.random.BitGenerator) else each.get_state()
                for each in (*(self._own or ()), *self._globals.seeded_modules())
            ]
            if self._globals.is_torch_seeded:
                states += [torch.get_rng_state(), *map(generator_state, accelerators_of(self._parameters()))]
            return [*map(comparable, states)]

    def _sample_gradients(self) -> dict[int, Tensor]:
        with outside_transforms():
            return {
                id(each): each.grad.detach().flatten()[:NUM_SAMPLES].clone()
                for each in self._parameters()
                if each.grad is not None and each.grad.layout is torch.strided
            }


def _has_fixed_seed(generator: object) -> bool:
    """Return whether an object is a generator other than the global ones, with a seed that is too short to be the operating system's."""
    if isinstance(generator, torch.Generator):
        seed = generator.initial_seed()
        return generator is not torch.default_generator and (seed < 2**32 or seed == DEFAULT_SEED)
    if not isinstance(generator, numpy.random.BitGenerator) or generator is numpy.random.mtrand.get_bit_generator():
        return False
    return bool(numpy.max(getattr(generator.seed_seq, "entropy", 0)) < 2**63)


def _is_scaled(old: Tensor | None, new: Tensor) -> bool:
    """Return whether a gradient has at most been multiplied by a number, as in clipping by norm."""
    if old is None:
        return False
    tolerance = 8 * torch.finfo(new.dtype).eps
    old, new = (each.abs().cpu().double() for each in (old, new))
    return torch.allclose(old / old.norm(), new / new.norm(), atol=tolerance, equal_nan=True)
