"""Tests which Python numbers a script that skips steps takes from the run."""

import gc
import json
import tempfile
import time
import weakref
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from grapevine.scripts.runtime.recovery.counters import Counters, SavedCounters


def train(size: int, epochs: int, at_end: Callable[[Counters], object]) -> dict[str, Any]:
    """Add up three batches of this size, and return the variables."""
    counters, options = Counters(), Namespace(epochs=epochs)
    total, meter, sums, labels, best = 0.0, Namespace(count=numpy.int64(0)), [], [], None
    began, length = 0.0, 0
    counters.observe()
    port = 7000 + size
    began, batch = time.monotonic(), torch.zeros(size)
    length = len(batch)
    for _ in range(3):
        total += 0.5 * length
        meter.count += length
        sums.append(total)
        counters.observe()
        labels += [1.0] * length
    best = total if size > 2 else None
    at_end(counters)
    names = {"total": total, "count": meter.count, "sums": sums, "best": best, "labels": len(labels)}
    return names | {"epochs": options.epochs, "began": began, "length": length, "port": port}


class Transfer:
    """Saves the counters at the first call, and restores them at the second one, in the same statement."""

    saved: SavedCounters | None = None

    def __call__(self, counters: Counters) -> None:
        self.saved = json.loads(json.dumps(counters.save() if self.saved is None else counters.restore(self.saved)))


def test_sums_are_restored_but_options_clocks_and_batch_sizes_are_not() -> None:
    transfer = Transfer()
    run, late = (train(size, epochs, transfer) for size, epochs in ((8, 5), (2, 7)))
    assert late.pop("began") > run.pop("began")
    assert late == run | {"epochs": 7, "length": 2, "labels": 6, "port": 7002}
    assert type(late["count"]) is numpy.int64


def test_strings_and_records_are_restored_but_samples_and_own_paths_are_not(tmp_path: Path) -> None:
    transfer = Transfer()

    def run(host: str, epoch: int) -> tuple[Any, ...]:
        (tmp_path / host).mkdir()
        counters, verdict, best, best_path, names = Counters(), "", (0.0, -1), None, [""]
        log = scratch = None
        batch = torch.zeros(1)
        counters.observe()
        batch = batch + 1
        verdict, best, best_path, names = f"{epoch}/9", (epoch / 10, epoch), f"{tmp_path}/{epoch}.pt", [host]
        log, scratch = f"{tmp_path}/{host}/{epoch}.txt", f"{tempfile.gettempdir()}/{host}"
        transfer(counters)
        return verdict, best, best_path, (host, names, log, scratch)

    first, late = (run(*values) for values in (("a", 7), ("b", 0)))
    assert late[:3] == first[:3] == ("7/9", (0.7, 7), f"{tmp_path}/7.pt")
    assert late[3] == ("b", ["b"], f"{tmp_path}/b/0.txt", f"{tempfile.gettempdir()}/b")


def test_sets_and_nested_containers_are_restored_but_the_options_beside_them_are_not() -> None:
    transfer = Transfer()

    def run(scores: list[float], epochs: int) -> tuple[Any, ...]:
        counters, seen, history, ranked = Counters(), set[Any](), list[dict[str, Any]](), list[tuple[float, str]]()
        options: dict[str, Any] = {"epochs": epochs}
        data, losses, alias = torch.zeros(100), [0] * 100, seen
        counters.observe()
        for epoch, score in enumerate(scores * 50):
            history.append(row := {"epoch": epoch, "score": numpy.float32(score), "note": f"{score}"})
            ranked = sorted([*ranked, (score, f"{epoch}.pt")])[:3]
            seen.add((score, "seen"))
            options[f"after {score}"], losses[epoch] = epoch, round(10 * score)
        transfer(counters)
        row["end"] = len(data)
        return history, ranked, alias, losses, options

    first, late = (run(*values) for values in (([0.5, 0.1], 5), ([0.7, 0.9], 7)))
    assert late == (*first[:-1], first[-1] | {"epochs": 7})


@pytest.mark.parametrize("has_diverged", [False, True])
def test_a_script_that_took_another_branch_gets_the_checkpoints_of_the_run(has_diverged: bool, tmp_path: Path) -> None:
    transfer = Transfer()

    def run(*improved: int) -> tuple[Any, ...]:
        counters, best_path, paths, best = Counters(), "", list[str](), None
        counters.observe()
        counters.has_diverged = has_diverged
        for epoch in improved:
            (folder := tmp_path / f"epoch-{epoch}").mkdir()
            paths.append(best_path := f"{folder}/model.pt")
            best = epoch, "best"
        transfer(counters)
        return best, best_path, paths

    first, late = (run(*epochs) for epochs in ((1, 4), (0,)))
    own = f"{tmp_path}/epoch-0/model.pt"
    assert late == (first if has_diverged else (first[0], own, [own]))


class Curriculum(Dataset[float]):
    def __init__(self) -> None:
        self.level, self.weights, self.by_class = 0, [1.0] * 100, {"cat": 1.0}
        self.chunk, self.cache = -1, dict[int, int]()

    def __getitem__(self, index: int) -> float:
        self._open(index)
        return self.level * self.weights[index] * self.by_class.get("cat", 0)

    def _open(self, index: int) -> None:
        self.chunk = self.cache[index] = index


def test_a_dataset_gets_what_the_loop_has_set_but_keeps_its_cache() -> None:
    transfer = Transfer()

    def run(number: int) -> dict[str, Any]:
        loader: Any = DataLoader(Curriculum())
        counters = Counters()
        counters.observe()
        loader.dataset.level, loader.dataset.weights[number], loader.dataset.by_class["cat"] = number, 0.5, 1 / number
        loader.dataset[number]
        transfer(counters)
        return dict(vars(loader.dataset))

    first, late = (run(number) for number in (7, 2))
    assert late == first | {"chunk": 2, "cache": {2: 2}}


def test_nothing_is_restored_in_another_statement() -> None:
    saved: list[SavedCounters] = []
    train(8, 5, lambda counters: saved.append(counters.save()))
    assert train(2, 5, lambda counters: counters.restore(saved[0]))["total"] == 3


def test_the_search_keeps_no_tensor_alive() -> None:
    batch = {"image": torch.zeros(2)}
    reference = weakref.ref(batch["image"])
    gc.disable()
    try:
        Counters().save()
        del batch
        assert reference() is None
    finally:
        gc.enable()


def test_the_search_leaves_the_result_of_locals_whole() -> None:
    rate = 0.1
    options = locals()
    Counters().save()
    assert options["rate"] == rate


def test_sums_are_restored_inside_the_statement_that_adds_to_them() -> None:
    transfer = Transfer()

    def epoch(size: int) -> tuple[float, int, int]:
        counters, total, meter, stats = Counters(), 0.0, Namespace(count=0), {"seen": 0}
        counters.observe()

        def step(batch: int) -> int:
            if batch == 3:
                transfer(counters)
            return 8 if batch >= 3 else size

        def measure(batch: int) -> int:
            stats["seen"] += step(batch)
            return 8 if batch >= 3 else size

        def count(batch: int) -> int:
            meter.count = meter.count + measure(batch)
            return 8 if batch >= 3 else size

        for batch in range(5):
            counters.correct_sums()
            total += count(batch) / 2
        return total, meter.count, stats["seen"]

    assert [epoch(size) for size in (8, 2)] == [(20, 40, 40)] * 2


def test_a_counter_that_is_back_at_its_first_value_is_restored_and_lists_keep_their_types() -> None:
    transfer = Transfer()

    def run(last: int, score: float) -> tuple[int, list[float]]:
        counters, patience, best = Counters(), 0, [0, 0.0]
        counters.observe()
        patience = 11
        counters.observe()
        patience, best = last, [3 + last, score]
        transfer(counters)
        return patience, best

    _, (patience, best) = (run(*values) for values in ((0, 0.9), (12, 0.1)))
    assert (patience, best, type(best[0])) == (0, [3, 0.9], int)


class Cache(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.length, self.table = 0, torch.zeros(1, 0)


def test_the_lengths_of_caches_and_buffers_stay_those_of_their_contents() -> None:
    transfer = Transfer()

    def run(size: int) -> tuple[int, int]:
        counters, cache, pool = Counters(), Cache(), Namespace(count=0, images=[])
        counters.observe()
        cache.length, cache.table = 10 * size, torch.zeros(1, 10 * size)
        for _ in range(3 * size):
            pool.count += 1
            pool.images.append(b"")
        transfer(counters)
        return cache.length, pool.count

    assert [run(size) for size in (8, 2)] == [(80, 24), (20, 6)]


class Frozen(dict[str, int]):
    def __setitem__(self, key: str, value: int) -> None:
        raise TypeError("read-only")


def test_unusual_objects_do_not_stop_the_search() -> None:
    transfer = Transfer()

    def run(size: int) -> int:
        counters, total, frozen = Counters(), 0, Frozen(size=0)
        unusual: list[object] = [numpy.timedelta64(0, "s"), numpy.longdouble(0)]
        counters.observe()
        total, frozen = 100 * size, Frozen(size=100 * size)
        unusual = [numpy.timedelta64(size, "s"), numpy.longdouble(size), torch.nn.UninitializedParameter(), frozen]
        unusual.append(weakref.proxy(Cache()))
        transfer(counters)
        return total

    assert [run(size) for size in (8, 2)] == [800, 800]


def test_numbers_that_happen_to_equal_a_size_or_the_time_are_restored() -> None:
    transfer = Transfer()

    def run(number: int) -> tuple[int, int, float]:
        counters, cache, seen, top, worst = Counters(), Cache(), 0, 0, 0.0
        counters.observe()
        cache.table, labels = torch.zeros(48, 6), torch.zeros(number)
        seen += len(labels)
        top, worst = 54 - number, sum([time.monotonic()])
        transfer(counters)
        return seen, top, worst

    first, second = (run(number) for number in (48, 6))
    assert second == first


def test_a_decision_by_the_clock_is_not_restored() -> None:
    transfer = Transfer()

    def run(limit: float) -> tuple[bool, bool]:
        counters, is_late, stops = Counters(), False, False
        counters.observe()
        deadline = int(time.time()) + limit
        is_late = time.time() > deadline
        if is_late:
            stops = True
        transfer(counters)
        return is_late, stops

    assert [run(limit) for limit in (-5, 5000)] == [(True, True), (False, False)]
