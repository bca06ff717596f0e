"""Tests which Python numbers a script that skips steps takes from the run."""

from __future__ import annotations

import gc
import json
import time
import weakref
from argparse import Namespace
from collections.abc import Callable
from typing import Any

import numpy
import torch

from grapevine.script.shared_batches.counters import Counters, SavedCounters


def train(size: int, epochs: int, at_end: Callable[[Counters], object]) -> dict[str, Any]:
    """Add up three batches of this size, and return the variables."""
    counters, options = Counters(), Namespace(epochs=epochs)
    total, meter, sums, labels, best = 0.0, Namespace(count=numpy.int64(0)), [], [], None
    counters.record_start()
    began, batch = time.monotonic(), torch.zeros(size)
    length = len(batch)
    for _ in range(3):
        total += 0.5 * length
        meter.count += length
        sums.append(total)
        labels += [1.0] * length
    best = total if size > 2 else None
    at_end(counters)
    names = {"total": total, "count": meter.count, "sums": sums, "best": best, "labels": len(labels)}
    return names | {"epochs": options.epochs, "began": began, "length": length}


class Transfer:
    """Saves the counters at the first call, and restores them at the second one, in the same statement."""

    saved: SavedCounters | None = None

    def __call__(self, counters: Counters) -> None:
        self.saved = json.loads(json.dumps(counters.save() if self.saved is None else counters.restore(self.saved)))


def test_sums_are_restored_but_options_clocks_and_batch_sizes_are_not() -> None:
    transfer = Transfer()
    run, late = (train(size, epochs, transfer) for size, epochs in ((8, 5), (2, 7)))
    assert late.pop("began") > run.pop("began")
    assert late == run | {"epochs": 7, "length": 2, "labels": 6}
    assert type(late["count"]) is numpy.int64


def test_nothing_is_restored_in_another_statement() -> None:
    saved: list[SavedCounters] = []
    train(8, 5, lambda counters: saved.append(counters.save()))
    assert train(2, 5, lambda counters: counters.restore(saved[0]))["total"] == 3


def test_the_search_keeps_no_tensor_alive() -> None:
    batch = torch.zeros(2)
    reference = weakref.ref(batch)
    gc.disable()
    try:
        Counters().save()
        del batch
        assert reference() is None
    finally:
        gc.enable()
