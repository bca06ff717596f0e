"""Tests the batches that the first process of a host passes to the others. Here, one process plays both roles."""

import multiprocessing
import random
import shutil
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset

from grapevine.scripts.forward.hooks.loading import feed, host_batches
from grapevine.scripts.forward.hooks.loading.feed import BatchFeed
from grapevine.scripts.forward.hooks.loading.fetching import load
from grapevine.scripts.forward.hooks.loading.host_batches import HostBatches, publish
from grapevine.scripts.forward.hooks.loading.skipping import LoaderHistory
from grapevine.scripts.system.loader_internals import fed_iterator
from grapevine.scripts.system.torch_internals import MapFetcher
from tests.scripts.machines import Start

Hosts = tuple[HostBatches, HostBatches]


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        receiver = HostBatches(Path(folder), 1, 2)
        receiver.listen()
        yield HostBatches(Path(folder), 0, 2), receiver
        receiver.close()


def send(sender: HostBatches, value: object) -> bool:
    ticket = sender.request(0)
    if (destination := sender.destination(ticket, 0)) is not None:
        publish(value, destination)
    sender.consume(ticket)
    return destination is not None


def receive(receiver: HostBatches) -> Any:
    ticket = receiver.request(0)
    value = receiver.take(ticket, 1000.0)
    receiver.consume(ticket)
    return value


def test_a_batch_keeps_its_strides_and_views(hosts: Hosts) -> None:
    images = torch.randn(2, 3, 4, 5).bfloat16().contiguous(memory_format=torch.channels_last)
    send(hosts[0], {"images": images, "second": images[1], "other": (torch.zeros(0), "text")})
    batch = receive(hosts[1])
    assert torch.equal(batch["images"], images)
    assert batch["images"].stride() == images.stride()
    assert batch["other"][1] == "text"
    batch["images"].zero_()
    assert not batch["second"].any()


def test_an_in_place_change_stays_in_its_process() -> None:
    with tempfile.TemporaryDirectory() as folder:
        sender, *receivers = (HostBatches(Path(folder), number, 3) for number in range(3))
        for each in receivers:
            each.listen()
        send(sender, torch.ones(5000))
        assert [receive(each).add_(1).unique().tolist() for each in receivers] == [[2], [2]]
        for each in receivers:
            each.close()


def test_a_receiver_does_not_wait_if_shared_memory_is_small(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=50_000, free=50_000))
    for size in (5000, 50):
        send(hosts[0], torch.ones(size))
    assert receive(hosts[1]) is None
    assert len(receive(hosts[1])) == 50


def test_an_idle_receiver_stores_a_bounded_number_of_batches(hosts: Hosts) -> None:
    sender, receiver = hosts
    for _ in range(host_batches.MAX_BATCHES):
        assert send(sender, 1)
        receiver.take(host_batches.BatchId(0, 0), 0.0)  # instead of waiting for its thread
    assert not send(sender, 1)
    assert receive(receiver) == 1
    assert send(sender, 1)


def test_shared_batches_are_pinned_ahead_in_another_thread(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    devices: list[int] = []
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 3)
    monkeypatch.setattr(torch.accelerator, "set_device_index", devices.append)
    loader = DataLoader(TensorDataset(torch.arange(4)), num_workers=1, prefetch_factor=4)
    fetcher = MapFetcher(loader.dataset, True, loader.collate_fn, False)
    sender, receiver = (
        BatchFeed(loader, LoaderHistory("", "", 1, is_substituted=host.is_receiver), lambda: None, host)
        for host in hosts
    )
    for number in range(4):
        receiver.submit(number, [number], 0, lambda _: pytest.fail("the receiver loads a batch"))
        sender.submit(number, [number], 0, lambda task: load(fetcher, task[1]))
    batches = []
    for number in range(4):
        result: Any = receiver.substitute(number, lambda batch: (int(batch[0]), threading.get_ident()))
        batches.append(receiver.deliver(number, result))
    assert [value for value, _ in batches] == [0, 1, 2, 3]
    assert threading.get_ident() not in [thread for _, thread in batches[1:]]
    assert devices == [3]


class Noisy(Dataset[float]):
    def __init__(self) -> None:
        self.num_loaded = multiprocessing.get_context("spawn").Value("i")

    def __len__(self) -> int:
        return 60

    def __getitem__(self, index: int) -> float:
        with self.num_loaded.get_lock():
            self.num_loaded.value += 1
        return index + random.random() + torch.rand(()).item()


def take_over(folder: Path) -> None:
    """The first process ends after 20 of 30 batches. Its workers are forks, and those of the second one are not."""
    datasets = Noisy(), Noisy(), Noisy()
    loaders = [
        DataLoader(
            each, 2, True, num_workers=1, generator=torch.Generator().manual_seed(0), multiprocessing_context=how
        )
        for each, how in zip(datasets, ("fork", "spawn", "fork"), strict=True)
    ]
    iterators = []
    vars(host_batches)["SEND_SECONDS"] = 100.0
    for number in (1, 0):
        (host := HostBatches(folder, number, 2)).listen()
        history = LoaderHistory("", "", 1, is_substituted=host.is_receiver)
        iterators.append(fed_iterator(loaders[number], BatchFeed(loaders[number], history, lambda: None, host)))
    expected = [batch.tolist() for batch in loaders[2]]
    for batch in expected[:20]:
        assert next(iterators[1]).tolist() == next(iterators[0]).tolist() == batch
    assert datasets[1].num_loaded.value == 0
    vars(feed)["WAIT_SECONDS"] = 0.1
    assert [batch.tolist() for batch in iterators[0]] == expected[20:]


@pytest.mark.slow
@pytest.mark.processes
def test_a_receiver_loads_nothing_until_the_first_process_ends(machine: Start, tmp_path: Path) -> None:
    program = f"import pathlib, {__name__} as test\nif __name__ == '__main__': test.take_over(pathlib.Path())"
    (tmp_path / "program.py").write_text(program)
    machine(str(tmp_path / "program.py")).finish()
