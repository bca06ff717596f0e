"""Derives the random numbers of a call from the script's generator, and notices if the script restores an earlier state to repeat them.

A shared call draws from a seed of its own, so that the script's later numbers don't depend on who has computed which rows. The seed is a
hash of the generator's state, which must therefore change with each call. So the call writes its seed into 31 bits of that state that the
Mersenne Twister never reads again. The script's own numbers stay the same on every device, and after a fast-forward."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final, NamedTuple
from zlib import crc32

import torch

from grapevine.system.torch_internals import FIRST_TWISTER_WORD
from grapevine.training.devices import generator_state, is_accelerator

#: The maximum number of forward passes that are remembered per step.
MAX_CALLS: Final = 4096


class Chance(NamedTuple):
    """The random numbers of a call. seed: of the shards. shuffle: the seed of the order of the rows; None: they keep their order."""

    seed: int
    shuffle: int | None = None


class Drawn(NamedTuple):
    """How a call has drawn its numbers. chance: None if it has used the script's generator. pieces: the rows of its shards."""

    chance: Chance | None = None
    pieces: Sequence[range] = ()


def seed_from_generator() -> int:
    return crc32(torch.get_rng_state().numpy().data)


def state_of(device: torch.device) -> int:
    """Return a number that identifies the state of the generator of a device."""
    return hash((generator_state(device) if is_accelerator(device) else torch.get_rng_state()).numpy().tobytes())


def advance(device: torch.device, seed: int) -> None:
    """Change the state of the generators after a call with this seed."""
    state = torch.get_rng_state()
    word = state.numpy().data[FIRST_TWISTER_WORD]
    old = int.from_bytes(word, sys.byteorder)
    used_bit = old & (1 << 31)
    mixed_seed = (seed * 0x9E3779B1 >> 7) % (1 << 31)
    word[:] = (used_bit | mixed_seed).to_bytes(len(word), sys.byteorder)
    torch.set_rng_state(state)
    if is_accelerator(device):
        torch.rand((), device=device)


class Replays:
    """The calls with random numbers in this step and the one before, by the state of the generator before them."""

    def __init__(self) -> None:
        self._new: dict[int, Drawn] = {}
        self._old: dict[int, Drawn] = {}

    def find(self, state: int) -> Drawn | None:
        return self._new.get(state, self._old.get(state))

    def add(self, state: int, drawn: Drawn) -> None:
        if len(self._new) >= MAX_CALLS:
            self.step()
        self._new[state] = drawn

    def step(self) -> None:
        self._new, self._old = {}, self._new
