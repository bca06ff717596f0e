"""Compares how often the sites see each class, without sending their labels.

A sketch has the signs of random projections of a site's class counts. The fraction of the signs in which two sketches differ estimates the
angle between the counts, over 180 degrees (Charikar 2002). That angle is 0 for equal frequencies, and 90 degrees for disjoint classes.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from itertools import combinations
from typing import Final

import numpy as np

from grapevine.members.loop_progress import SKETCH_WORDS, LoopProgress

NUM_BITS: Final = 32 * SKETCH_WORDS
#: Two sites have different classes from this angle on, in degrees. A site that lacks half of the classes has 45.
DIFFERENT: Final = 38
#: A site knows its frequencies if it has this many labels, and the angle between their two halves is below `ALIKE`.
MIN_LABELS, ALIKE = 128, 20


def sketch_of(earlier: Counter[int], later: Counter[int]) -> tuple[int, ...]:
    """Return the sketch for the two halves of a site's labels. It is empty if they do not show the frequencies yet."""
    product = sum(count * later[label] for label, count in earlier.items())
    lengths = math.hypot(*earlier.values()) * math.hypot(*later.values())
    if (counts := earlier + later).total() < MIN_LABELS or product <= math.cos(math.radians(ALIKE)) * lengths:
        return ()
    projections = np.zeros(NUM_BITS)
    for label, count in counts.items():
        projections += count * (np.frombuffer(hashlib.shake_128(b"%d" % label).digest(NUM_BITS), np.int8) + 0.5)
    return tuple(np.packbits(projections > 0).view("<u4").tolist())


def have_different_classes(loops: Iterable[LoopProgress]) -> bool:
    """Return whether any two of these sites have different classes."""
    return _differ(frozenset(each.classes for each in loops if each.classes))


@lru_cache(maxsize=4)
def _differ(sketches: frozenset[tuple[int, ...]]) -> bool:
    return any(
        180 * sum((a ^ b).bit_count() for a, b in zip(*pair, strict=True)) >= DIFFERENT * NUM_BITS
        for pair in combinations(sketches, 2)
    )
