"""Seeds each forward pass from the script's random generator, and detects when the script restores the generator to repeat a pass.

A shardable forward pass uses a private seed, so that the script's later random numbers don't depend on which peer computed which
samples. The seed is a hash of the generator's state, so that state must change with every pass. The pass therefore writes its seed
into 31 bits of the state that the Mersenne Twister never reads again. The script's own random numbers stay the same on every
device, and after a fast-forward.
"""

import sys
from collections.abc import Sequence
from typing import Final, NamedTuple
from zlib import crc32

import torch

from grapevine.system.torch_internals import FIRST_TWISTER_WORD
from grapevine.training.devices import generator_state, is_accelerator

#: The maximum number of forward passes that are remembered per step.
MAX_CALLS: Final = 4096


class CallSeeds(NamedTuple):
    """The random seeds of one forward pass.

    Attributes:
        seed: The base of each shard's seed.
        shuffle: The seed of the permutation that assigns samples to shards, or None for contiguous shards.
    """

    seed: int
    shuffle: int | None = None


class RngRecord(NamedTuple):
    """What is needed to repeat the random numbers of a forward pass.

    Attributes:
        seeds: Its seeds, or None if it used the script's generator.
        shard_ranges: The sample ranges of its shards.
    """

    seeds: CallSeeds | None = None
    shard_ranges: Sequence[range] = ()


def seed_from_generator() -> int:
    """Return a hash of the CPU generator's state, without drawing from it."""
    return crc32(torch.get_rng_state().numpy().data)


def rng_state_hash(device: torch.device) -> int:
    """Return a number that identifies the state of the generator of a device."""
    return hash((generator_state(device) if is_accelerator(device) else torch.get_rng_state()).numpy().tobytes())


def advance(device: torch.device, seed: int) -> None:
    """Change the state of the generators after a forward pass, so that the next pass gets a different seed."""
    state = torch.get_rng_state()
    word = state.numpy().data[FIRST_TWISTER_WORD]
    old = int.from_bytes(word, sys.byteorder)
    used_bit = old & (1 << 31)
    mixed_seed = (seed * 0x9E3779B1 >> 7) % (1 << 31)
    word[:] = (used_bit | mixed_seed).to_bytes(len(word), sys.byteorder)
    torch.set_rng_state(state)
    if is_accelerator(device):
        torch.rand((), device=device)


class RngHistory:
    """The forward passes that used random numbers in the current and the previous step, keyed by the generator state before them."""

    def __init__(self) -> None:
        self._new: dict[int, RngRecord] = {}
        self._old: dict[int, RngRecord] = {}

    def find(self, state: int) -> RngRecord | None:
        return self._new.get(state, self._old.get(state))

    def add(self, state: int, rng_record: RngRecord) -> None:
        if len(self._new) >= MAX_CALLS:
            self.step()
        self._new[state] = rng_record

    def step(self) -> None:
        """Start a new step, and forget the oldest one."""
        self._new, self._old = {}, self._new
