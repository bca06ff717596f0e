"""Random numbers that are equal on every peer, platform and library version. Each one is computed from the SHA-256 hash of a seed, an index
and a purpose. So different uses of the same seed get different numbers."""

import hashlib


def _digest(seed: int, purpose: str, index: tuple[int, ...]) -> bytes:
    return hashlib.sha256("/".join([str(seed), purpose, *map(str, index)]).encode()).digest()


def stable_uniform(seed: int, purpose: str, *index: int) -> float:
    """Return a number in [0, 1) with 53 random bits."""
    return (int.from_bytes(_digest(seed, purpose, index)[:8], "little") >> 11) * 2.0**-53


def stable_seed(seed: int, purpose: str, *index: int) -> int:
    """Return a seed of 63 bits for another random generator."""
    return int.from_bytes(_digest(seed, purpose, index)[8:16], "little") >> 1
