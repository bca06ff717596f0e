"""Seeds random generators, also from secrets that a partner must not find by brute force."""

import hashlib
import random
from typing import Final

import numpy
import torch

from grapevine.system.torch_internals import FIRST_TWISTER_WORD, outside_transforms

#: The number of 32-bit words in the state of a Mersenne Twister.
NUM_WORDS: Final = 624
#: This bit marks a seed as secret. Other seeds have 63 bits.
SECRET_BIT: Final = 1 << 63


def words_of(key: str, count: int = NUM_WORDS) -> list[int]:
    """Derive 32-bit words from a key. They reveal neither the key nor the words of another key."""
    return [*memoryview(hashlib.shake_256(key.encode()).digest(4 * count)).cast("I")]


def fill(generator: torch.Generator, key: str) -> torch.Generator:
    """Derive the full state of a newly seeded CPU generator from a key. `manual_seed` uses only 32 bits, which can be brute-forced."""
    with outside_transforms():
        state = generator.get_state()
        state.numpy()[FIRST_TWISTER_WORD.start :][: 8 * NUM_WORDS].view(numpy.uint64)[:] = words_of(key)
        return generator.set_state(state)


def states_outside_torch() -> object:
    """Return the states of the global generators of `random` and numpy, as a value that `==` can compare."""
    return random.getstate(), [numpy.asarray(field).tobytes() for field in numpy.random.get_state()]


def seed_cpu_generators(seed: int) -> None:
    """Seed the global generators of `random`, numpy and torch. All bits of a secret seed count, instead of the lower 32."""
    random.seed(seed)
    # Each torch.manual_seed would also queue a lazy call for every uninitialized accelerator.
    torch.default_generator.manual_seed(seed)
    if seed & SECRET_BIT:
        numpy.random.seed(words_of(f"{seed} numpy", 4))
        fill(torch.default_generator, f"{seed} torch")
    else:
        numpy.random.seed(seed & 0xFFFFFFFF)
