"""The samples that sites and ranks get, without a daemon. A plain pass over the data is the oracle."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from importlib import import_module
from itertools import count, islice
from typing import Any, Final

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from grapevine import ClusterError
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.batches import MAX_DISCARDED, Batches, Reader
from grapevine.sites.api.loaders import copy_with, rotated_parts, rotated_stream
from grapevine.sites.api.observations import FirstBatches
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.shares import WINDOW, Share
from grapevine.sites.api.site_data import SiteData
from grapevine.sites.channel.gossip import SiteStanding
from grapevine.sites.channel.messages import Joined
from grapevine.training.seeding import preserved_generators
from tests.sites.api.groups import X, network

SIZE: Final = 96
ALL: Final = [*range(SIZE)]


class Numbers(Dataset[int]):
    def __init__(self, size: int = SIZE) -> None:
        self.size, self.num_read = size, 0

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> int:
        self.num_read += 1
        return index


class Stream(IterableDataset[int]):
    def __init__(self, size: int = SIZE) -> None:
        self.numbers = range(size)

    def __iter__(self) -> Iterator[int]:
        return iter(self.numbers)


class Shuffled:
    """A sampler of the user, with the global generator."""

    def __len__(self) -> int:
        return SIZE

    def __iter__(self) -> Iterator[int]:
        return iter(random.sample(ALL, SIZE))


def _split_by_worker(number: int) -> None:
    info: Any = get_worker_info()
    info.dataset.numbers = info.dataset.numbers[number :: info.num_workers]


def _files(numbers: list[int]) -> Iterator[dict[str, int]]:
    for number in numbers:
        yield from ({"id": each} for each in range(12 * number, 12 * number + 12))


def _ids(samples: list[dict[str, int]]) -> Tensor:
    return torch.tensor([each["id"] for each in samples])


def _hugging_face(kind: str) -> Any:
    datasets = import_module("datasets")
    if kind == "table":
        return DataLoader(datasets.Dataset.from_dict({"id": ALL}), 4, shuffle=True, collate_fn=_ids)
    stream = datasets.IterableDataset.from_generator(_files, gen_kwargs={"numbers": [*range(9 - (kind == "files"))]})
    return DataLoader(stream if kind == "files" else stream.take(SIZE), 4, collate_fn=_ids)


LOADERS: Final[dict[str, Callable[[], Any]]] = {
    "in order": lambda: DataLoader(Numbers(), 4),
    "shuffled": lambda: DataLoader(Numbers(), 4, shuffle=True),
    "generator": lambda: DataLoader(Numbers(), 4, shuffle=True, generator=torch.Generator().manual_seed(0)),
    "own sampler": lambda: DataLoader(Numbers(), 4, sampler=Shuffled()),
    "weighted": lambda: DataLoader(Numbers(), 4, sampler=WeightedRandomSampler([1.0] * SIZE, SIZE, False)),
    "batch sampler": lambda: DataLoader(Numbers(), batch_sampler=BatchSampler(RandomSampler(ALL), 4, True)),
    "no length": lambda: DataLoader(Numbers(), batch_sampler=copy_with(Stream(), numbers=_rows())),
    "stream": lambda: DataLoader(Stream(), 4),
    "list": lambda: [*torch.tensor(_rows())],
    "iterable": lambda: copy_with(Stream(), numbers=torch.tensor(_rows())),
    "workers": lambda: DataLoader(Numbers(), 4, shuffle=True, num_workers=1, persistent_workers=True),
    "stream in workers": lambda: DataLoader(Stream(), 4, num_workers=2, worker_init_fn=_split_by_worker),
    "table": lambda: _hugging_face("table"),
    "files": lambda: _hugging_face("files"),
    "first samples of files": lambda: _hugging_face("take"),
}
MARKS: Final = dict.fromkeys(("workers", "stream in workers"), pytest.mark.slow) | dict.fromkeys(
    ("table", "files", "first samples of files"), pytest.mark.scripts
)
each_loader = pytest.mark.parametrize("kind", [pytest.param(each, marks=MARKS.get(each, ())) for each in LOADERS])


def _rows() -> list[list[int]]:
    return [ALL[start : start + 4] for start in range(0, SIZE, 4)]


def reader(site: int = 0, num_sites: int = 2, rank: int = 0, num_ranks: int = 1) -> Reader:
    return Reader(Share(site, num_sites), rank, num_ranks, own_seed=site)


def samples(batches: Iterable[Tensor], num_batches: int | None = None) -> list[int]:
    return [each for batch in islice(batches, num_batches) for each in batch.tolist()]


@each_loader
def test_sites_with_different_ranks_use_each_sample_once(kind: str) -> None:
    found = samples(Batches(LOADERS[kind](), reader(0)), 12)
    for rank in range(2):
        found += samples(Batches(LOADERS[kind](), reader(1, 2, rank, 2)), 6)
    assert sorted(found) == ALL


@each_loader
def test_a_site_alone_reads_all_data_in_each_epoch(kind: str) -> None:
    batches = Batches(LOADERS[kind](), reader(1))
    assert [sorted(samples(batches, 24)) for _ in range(2)] == [ALL, ALL]


@each_loader
@pytest.mark.parametrize("has_state", [True, False])
def test_a_restarted_site_continues(kind: str, has_state: bool) -> None:
    first = Batches(LOADERS[kind](), reader(1))
    samples(first, 29)
    first.after_step(29)
    second = Batches(LOADERS[kind](), reader(1), 29 + 2)
    if has_state:
        second.load_state_dict(first.state_dict())
    assert samples(second, 20) == samples(first, 22)[8:]


@each_loader
def test_the_loader_of_a_framework_keeps_its_samples_and_begins_elsewhere(kind: str) -> None:
    def epoch(site: int) -> list[int]:
        torch.manual_seed(0)
        random.seed(0)
        if not isinstance(loader := LOADERS[kind](), DataLoader):
            return samples(rotated_stream(loader, Share(site, 2)))
        return samples(copy_with(loader, **rotated_parts(loader, Share(site, 2), site, 0)))

    with preserved_generators():
        first, second = epoch(0), epoch(1)
    assert sorted(first) == sorted(second) == sorted(first[:48] + second[:48]) == ALL


def test_a_restart_reads_no_skipped_sample_and_finds_the_batches_of_a_step() -> None:
    whole = samples(Batches(DataLoader(Numbers(), 4, shuffle=True), reader()), 3 * 52)
    batches = Batches(DataLoader(data := Numbers(), 4, shuffle=True), reader(), 50)
    samples(batches, 3)
    batches.after_step(51)
    assert (samples(batches, 3), data.num_read) == (whole[-12:], 24)


def test_a_position_fits_another_batch_size() -> None:
    samples(first := Batches(DataLoader(Numbers(), 4), reader()), 6)
    (second := Batches(DataLoader(Numbers(), 6), reader(0, 2, 1, 2))).load_state_dict(first.state_dict())
    assert samples(second, 1) == ALL[30:36]


def test_the_position_of_another_site_is_not_adopted() -> None:
    samples(first := Batches(DataLoader(Numbers(), 4), reader(0)), 6)
    (second := Batches(DataLoader(Numbers(), 4), reader(1), 2)).load_state_dict(first.state_dict())
    assert samples(second, 1) == ALL[56:60]


def test_a_late_site_trains_while_it_catches_up_in_a_stream() -> None:
    batches = Batches(count(), reader(0, 1), 2 * MAX_DISCARDED + 10)
    assert [*islice(batches, 4)] == [MAX_DISCARDED, *(2 * MAX_DISCARDED + each for each in (1, 10, 11))]


def test_a_stream_leaves_samples_to_a_site_that_joins() -> None:
    batches = Batches(count(), founder := reader(0, 1))
    assert [*islice(batches, WINDOW)] == [*range(WINDOW)]
    founder.share.grow(2)
    late = [*islice(Batches(count(), reader(1), WINDOW // 2), WINDOW)]
    assert sorted([*islice(batches, WINDOW), *late]) == [*range(WINDOW, 3 * WINDOW)]


def test_the_epoch_of_a_framework_keeps_its_samples_when_a_site_joins() -> None:
    stream = iter(rotated_stream(range(3 * WINDOW), share := Share(0, 2)))
    first = [*islice(stream, 10)]
    share.grow(3)
    assert sorted([*first, *stream]) == [*range(3 * WINDOW)]


def test_a_distributed_sampler_is_not_divided_again_or_changed() -> None:
    found: list[list[int]] = [[], []]
    for rank in range(2):
        sampler: Any = DistributedSampler(Numbers(), 2, rank)
        batches = Batches(DataLoader(Numbers(), 4, sampler=sampler), reader(1, 2, rank, 2))
        found = [each + samples(batches, 12) for each in found]
        assert sampler.epoch == 0
    assert sorted(found[0]) == sorted(found[1]) == ALL
    assert found[0] != found[1]


def test_a_stream_that_divides_itself_among_the_ranks_loses_no_sample() -> None:
    assert sorted(islice(Batches(range(1, SIZE, 2), reader(1, 2, 1, 2)), 48)) == ALL[1::2]


def test_the_loader_and_the_global_generator_stay_as_they_are() -> None:
    loader = LOADERS["generator"]()
    before = vars(loader).copy(), loader.generator.get_state().tolist(), torch.get_rng_state().tolist()
    samples(Batches(loader, reader(1)), 30)
    assert (vars(loader), loader.generator.get_state().tolist(), torch.get_rng_state().tolist()) == before


class Noisy(Numbers):
    epoch = -1

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __getitem__(self, index: int) -> Any:
        return self.epoch + torch.rand(())


@pytest.mark.slow
def test_workers_get_the_epoch_and_random_numbers_of_their_site() -> None:
    loader = DataLoader(Noisy(2), 2, num_workers=1, persistent_workers=True, generator=torch.Generator())
    first, second = (samples(Batches(loader, reader(site)), 2) for site in range(2))
    assert [*map(int, first)] == [0, 0, 1, 1]
    assert not {*first} & {*second}


@pytest.mark.parametrize("data", [Numbers(3), Stream(3)], ids=["map", "stream"])
def test_each_rank_gets_batches_of_a_tiny_dataset(data: Any) -> None:
    for rank in range(4):
        assert samples(Batches(DataLoader(data, 3, drop_last=True), reader(2, 3, rank, 4)), 2) == [0, 1, 2] * 2


@pytest.mark.parametrize(
    "data", [DataLoader(Numbers(3), 4, drop_last=True), DataLoader(Stream(0), 4), [], iter(range(3)), Numbers(), 5]
)
def test_data_without_further_batches_is_an_error(data: Any) -> None:
    with pytest.raises(ClusterError, match=r"gossip\.batches"):
        [*islice(Batches(data, reader()), 5)]


def site_data(site: int, *, is_same: bool = False, **options: Any) -> SiteData:
    request, joined = ClusterRequest([], options=options), Joined(0, site, 1, "", "")
    return SiteData(network(), Ranks(), request, joined, 0, 5 + site, is_same=is_same)


def test_sites_with_equal_seeds_get_different_random_numbers() -> None:
    def numbers(site: int | None, *, is_same: bool = False, trains: bool = True) -> set[float]:
        with preserved_generators():
            random.seed(0)
            np.random.seed(0)
            made = network() if site is None else site_data(site, is_same=is_same)  # both seed torch
            if trains and isinstance(made, SiteData):
                made.begin_training()
            return {random.random(), np.random.rand(), float(torch.rand(()))}

    assert numbers(None) == numbers(0) == numbers(1, is_same=True)
    assert numbers(1) == numbers(1)
    assert numbers(1, trains=False) == numbers(None), "a random_split before the first step would leak held-out samples"
    assert len(numbers(0) | numbers(1) | numbers(2)) == 9


def test_a_private_site_reads_its_stream_in_one_pass() -> None:
    with closing(site_data(1, partition="own")) as data:
        assert samples(data.batches(DataLoader(Stream(), 4)), 24) == ALL


def test_only_a_new_site_stops_for_equal_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    same = SiteStanding(has_same_batches=True)
    with pytest.raises(ClusterError, match=r"gossip\.batches"):
        site_data(0).after_step(9, same, is_described=True)
    monkeypatch.setattr("grapevine.sites.api.site_data.JUDGED_SECONDS", -1.0)
    site_data(0).after_step(9, same, is_described=True)


def _checksum(batches_of: Callable[[int], Iterable[Tensor]]) -> int:
    first = FirstBatches(model := network())
    for step in range(5):
        for batch in batches_of(step):
            model(batch)
        first.end_step()
    return first.checksum


def test_only_several_equal_batches_are_evidence() -> None:
    rows = [*X.view(-1, 4, 16)]
    in_order = _checksum(lambda step: [rows[step]])
    assert in_order == _checksum(lambda step: rows[2 * step : 2 * step + 2]) != 0
    assert in_order != _checksum(lambda step: [rows[step * 7]])  # it has the same first batch
    assert not _checksum(lambda _: [X[:50][torch.randperm(50)]])
    assert not _checksum(lambda _: rows[:8])
