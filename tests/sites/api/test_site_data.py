"""Sites with equal seeds train on different samples, with real daemons."""

import os
import time
from itertools import islice
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from grapevine import ClusterError, Gossip
from grapevine.callbacks import for_lightning, for_trainer
from grapevine.launch.addresses import free_address
from tests.sites.api.groups import StartGroup, X, Y, network, rank, train_on

pytestmark = pytest.mark.slow

OPTIONS: Final[dict[str, Any]] = {"peers": 2, "closing": "barrier", "metrics_port": -1}
ROWS: Final[Any] = range(96)


def _three_lines(layout: str, address: str) -> tuple[list[int], list[int]]:
    """Draw a number from the global generator before the loop and in each step, and train on the rows of `batches`."""
    optimizer = torch.optim.SGD((model := network(layout)).parameters(), 0.01)
    with Gossip(model, optimizer, address, **OPTIONS) as gossip:
        drawn, used = [int(torch.randint(10**9, ()))], []
        batches = gossip.batches(DataLoader(ROWS, 4 if layout == "fsdp" else 8, shuffle=True))
        for _ in gossip.steps(6):
            drawn.append(int(torch.randint(10**9, ())))
            train_on(model, optimizer, rows := next(batches))
            used += rows.tolist()
    return drawn, used


@pytest.mark.processes
def test_sites_and_ranks_with_equal_seeds_divide_an_epoch(group: StartGroup) -> None:
    sites = [group(2, _three_lines, "fsdp", address := free_address()), group(0, _three_lines, "plain", address)]
    first, second, other = (each for site in sites for each in site.results())
    assert first[0] == second[0]
    assert [a == b for a, b in zip(first[0], other[0], strict=True)] == [True] + [False] * 6
    assert sorted(first[1] + second[1] + other[1]) == [*ROWS]


def _with_checkpoints(address: str) -> list[int]:
    """Stop after three steps, and resume. Only a saved position knows that these have used two batches each."""
    used: list[int] = []
    for total in (3, 6):
        optimizer = torch.optim.SGD((model := network()).parameters(), 0.01)
        with Gossip(model, optimizer, address, peers=2, min_peers=1, checkpoint="saved", metrics_port=-1) as gossip:
            batches = gossip.batches(DataLoader(ROWS, 8, shuffle=True))
            for _ in gossip.steps(total):
                train_on(model, optimizer, rows := torch.cat([next(batches), next(batches)]))
                used += rows.tolist()
    return used


@pytest.mark.processes
def test_a_checkpoint_has_the_position_in_the_data(group: StartGroup) -> None:
    site = group(0, _with_checkpoints, free_address())
    assert sorted(site.results()[0]) == [*ROWS]
    assert "warning" not in site.output


def _in_order(address: str) -> None:
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.01)
    try:
        with Gossip(model, optimizer, address, peers=2, metrics_port=-1) as gossip:
            for count, _ in enumerate(gossip.steps(10**6)):
                train_on(model, optimizer, (torch.arange(8) + 8 * count) % len(X))
                time.sleep(0.02)
    except ClusterError as error:
        print(error)  # noqa: T201


@pytest.mark.processes
def test_equal_batches_stop_a_site(group: StartGroup) -> None:
    address = free_address()
    first, second = (group(0, _in_order, address) for _ in range(2))
    first.wait_until(lambda: "gossip.batches(loader)" in first.output + second.output)


class Samples(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return ({"rows": each} for each in ROWS)


class Recorder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = network()
        self.used: list[int] = []

    def forward(self, rows: Tensor) -> dict[str, Tensor]:
        self.used += rows.tolist()
        return {"loss": nn.functional.cross_entropy(self.net(X[rows]), Y[rows])}


def _trainer(addresses: list[str], name: str, is_stream: bool) -> list[list[int]]:
    """Return the rows of half an epoch, and those after a resume in its middle."""
    import transformers

    size, found = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1, []
    if size > 1:
        os.environ.update(RANK=str(rank()), LOCAL_RANK=str(rank()), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # the group exists already
    options = {"use_cpu": True, "ddp_backend": "gloo" if size > 1 else None, "disable_tqdm": True, "save_steps": 3}
    for address, checkpoint in zip(addresses, (None, f"{name}/checkpoint-3"), strict=True):
        arguments = transformers.TrainingArguments(name, max_steps=6, per_device_train_batch_size=8 // size, **options)
        data, callback = Samples() if is_stream else [*Samples()], for_trainer(address, **OPTIONS)
        trainer = transformers.Trainer(model := Recorder(), arguments, train_dataset=data, callbacks=[callback])
        trainer.train(checkpoint)
        found.append(model.used)
    return found


@pytest.mark.scripts
@pytest.mark.parametrize("is_stream", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_trainers_with_equal_seeds_divide_an_epoch_also_after_a_resume(is_stream: bool, group: StartGroup) -> None:
    addresses = [free_address(), free_address()]
    sites = [group(ranks, _trainer, addresses, f"out{ranks}", is_stream) for ranks in (2, 0)]
    found = [each for site in sites for each in site.results()]
    assert sorted(row for first, _ in found for row in first) == [*ROWS]
    assert sorted(row for _, later in found for row in later) == sorted(
        row for first, _ in found for row in islice(first, len(first) // 2, None)
    )


def _lightning(address: str, is_stream: bool) -> list[int]:
    import lightning

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.inner = Recorder()

        def train_dataloader(self) -> Any:
            data: Any = Samples() if is_stream else [*Samples()]
            sampler: Any = None if is_stream else DistributedSampler(data, size, rank())
            return DataLoader(data, 8 // size, sampler=sampler)

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.inner(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.01)

    size = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1
    options: dict[str, Any] = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    if size > 1:
        os.environ.update(LOCAL_RANK=str(rank()), MASTER_ADDR="127.0.0.1", MASTER_PORT="1")
        options |= {"strategy": "ddp", "devices": size, "accelerator": "cpu"}
    callbacks = [for_lightning(address, **OPTIONS)]
    trainer = lightning.Trainer(max_epochs=2, reload_dataloaders_every_n_epochs=1, callbacks=callbacks, **options)
    trainer.fit(module := Module())
    return module.inner.used


@pytest.mark.scripts
@pytest.mark.parametrize("is_stream", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_each_lightning_site_reads_all_data_from_its_own_start(is_stream: bool, group: StartGroup) -> None:
    address = free_address()
    sites = [group(ranks, _lightning, address, is_stream) for ranks in (0 if is_stream else 2, 0)]
    found = [site.results() for site in sites]
    for site in found:
        assert sorted(row for each in site for row in each) == sorted([*ROWS] * 2)
    for epoch in range(2):
        halves = (each[epoch * len(each) // 2 :][: len(each) // 4] for site in found for each in site)
        assert sorted(row for half in halves for row in half) == [*ROWS]
