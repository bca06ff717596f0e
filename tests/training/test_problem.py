"""Tests which differences in data and frozen weights make the handshake refuse a peer."""

import math
import random
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset

from grapevine.options.config import validated
from grapevine.options.problem import Problem, Sketch
from grapevine.tasks.parts import assemble
from grapevine.training import problem, task_code
from grapevine.training.problem import describe_problem, describe_site
from grapevine.transport.handshake import (
    MAX_CONTROL_BYTES,
    Identity,
    check_hello,
    encode_hello,
    identity_in,
    parse_control,
)


@pytest.fixture(autouse=True)
def no_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(problem, "READ_SECONDS", math.inf)


class Samples(Dataset[Any]):
    def __init__(self, sample: Callable[[int], Any] = lambda i: (0.0, i % 10), length: int = 10**12) -> None:
        self.sample, self.length = sample, length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> Any:
        return self.sample(index)


class Stream(IterableDataset[Any]):
    def __init__(self, samples: Iterable[Any]) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[Any]:
        yield from self.samples


def of_data(dataset: Dataset[Any]) -> Problem:
    return describe_problem(dataset, nn.Identity())[0]


def of_weights(**tensors: Tensor) -> Problem:
    module = nn.ParameterDict({name: nn.Parameter(each, requires_grad=False) for name, each in tensors.items()})
    return describe_problem(Stream([]), module)[0]


def refusals(*problems: Problem) -> list[str]:
    """Return the messages of two peers that exchange their hellos."""
    peers, messages = [Identity("run", i, 2, "", {}, problem=each) for i, each in enumerate(problems)], []
    for local, remote in (peers, peers[::-1]):
        received = parse_control(encode_hello(remote, 0))
        assert received is not None
        if refusal := check_hello(local, identity_in(received.hello)):
            messages.append(refusal.message)
    return messages


def test_another_length_is_refused() -> None:
    first, second = refusals(of_data(Samples(length=100)), of_data(Samples(length=101)))
    assert "peer 1 has different training data: 101 samples instead of 100" in first
    assert "peer 0 has different training data: 100 samples instead of 101" in second


@pytest.mark.slow
@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    ("sample", "name"),
    [
        (lambda y: (torch.rand(3), y), "sample[1]"),
        (lambda y: (0.0, np.int32(1000 + y), "a.png"), "sample[1]"),
        (lambda y: (0.0, 0.0, torch.tensor(y / 10)), "sample[2]"),
        (lambda y: (0.0, torch.eye(10)[y]), "sample[1]"),
        (lambda y: (0.0, {"boxes": torch.rand(4), "kind": y}), "sample[1]['kind']"),
        (lambda y: {"pixels": torch.rand(3), "labels": y}, "sample['labels']"),
        (lambda y: {"input_ids": [y, 3, 2 * y]}, "sample['input_ids']"),
    ],
)
def test_two_swapped_classes_are_refused(sample: Callable[[int], Any], name: str, is_stream: bool) -> None:
    def host(classes: str) -> Problem:
        data: Any = Samples(lambda i: sample(int(classes[i % 10])))
        return of_data(Stream(data) if is_stream else data)

    usual = host("0123456789")
    assert not refusals(usual, host("0123456789"))
    assert [f"labels: {name} differs" in each for each in refusals(usual, host("0723456189"))] == [True, True]


def seeded_by_host(host: int, index: int) -> tuple[float, int]:
    random.seed(host + index)
    return 0.0, random.randrange(10)


@pytest.mark.slow
@pytest.mark.parametrize("length", [2, 10**6])
@pytest.mark.parametrize(
    "sample",
    [
        lambda host, i: (0.0, torch.randint(10 + host, ())),
        lambda host, i: (0.0, random.SystemRandom().random() < 0.5),
        lambda host, i: (0.0, random.SystemRandom().random() < 0.01),
        seeded_by_host,
        lambda host, i: (1 + 0.01 * host, i, f"/{host}/a.png"),
        lambda host, i: (random.random() + host, np.str_(host)),
        lambda host, i: {"answer": i, "source": f"/{host}", "image_id": host},
        lambda host, i: (0.0, torch.tensor(math.sin(i)).to(torch.bfloat16 if host else torch.float32)),
        lambda host, i: (0.0, np.arange(5000) < 2000 + 3 * host),
        lambda host, i: (0.0, [math.nan, math.inf, 1e-8 * host]),
        lambda host, i: (0.0, 1 // host),
    ],
)
def test_augmentation_paths_and_rounding_are_accepted(sample: Callable[[int, int], Any], length: int) -> None:
    first, second = Samples(lambda i: sample(0, i), length), Samples(lambda i: sample(1, i), length)
    assert not refusals(of_data(first), of_data(second))


def test_a_stream_with_an_unseeded_shuffle_is_accepted() -> None:
    class Shuffled(IterableDataset[Any]):
        def __init__(self) -> None:
            self.rng = np.random.default_rng()

        def __iter__(self) -> Iterator[Any]:  # each epoch has the same order, as with Hugging Face's `shuffle()`
            return ((0.0, label) for label in deepcopy(self.rng).permutation(100))

    assert not refusals(of_data(Shuffled()), of_data(Shuffled()))


def test_a_few_flipped_labels_are_accepted() -> None:
    assert not refusals(*(of_data(Stream([(0.0, i < limit) for i in range(64)])) for limit in (30, 33)))


def test_a_slow_dataset_is_not_read_further(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(problem, "READ_SECONDS", -1.0)
    read = Mock(return_value=(0.0, 1))
    assert of_data(Samples(lambda i: read(), 100)) == Problem(100)
    assert read.call_count == 1


def test_frozen_weights_may_differ_only_by_rounding() -> None:
    a, b = torch.randn(2, 300, 200, generator=torch.Generator().manual_seed(0))
    usual = of_weights(a=a, b=b)
    assert not refusals(usual, of_weights(a=a.bfloat16(), b=b.T.contiguous().T * (1 + 1e-6)))
    for other in (b.flip(0), b + 0.05 * a, torch.cat([b[:290], a[290:]])):
        assert ["frozen weights: 'b';" in each for each in refusals(usual, of_weights(a=a, b=other))] == [True, True]


@pytest.mark.slow
def test_a_huge_model_fits_into_the_hello() -> None:
    huge = of_weights(**{f"{'layer' * 20}{i}": torch.ones(1).expand(10**6, 10**6) for i in range(1500)})
    assert len(huge.frozen) == problem.MAX_TENSORS
    code = (Sketch(2**32 - 1, (1.0,) * (1 + task_code.MAX_STRINGS), 0.0),) * (task_code.MAX_DEFINITIONS + 1)
    fields = (Sketch(2**32 - 1, (1.0,) * problem.SAMPLES, 1.0),) * problem.MAX_FIELDS
    huge = huge._replace(labels=fields, inputs=fields, samples=2 * fields, code=code, loading=code)
    assert len(encode_hello(Identity("run", 0, 2, "", {}, problem=huge), 0)) < MAX_CONTROL_BYTES - 4096
    assert not refusals(huge, huge)


def test_unreadable_tensors_are_left_out() -> None:
    found = of_weights(a=torch.ones(3, device="meta"), b=torch.eye(3).to_sparse(), c=torch.tensor(1))
    assert [each.name for each in found.frozen] == ["c"]


def test_a_private_site_hashes_only_frozen_weights_that_nobody_can_guess() -> None:
    def site(**tensors: Tensor) -> Problem:
        return describe_site(nn.ParameterDict({n: nn.Parameter(t, requires_grad=False) for n, t in tensors.items()}))

    a = torch.randn(300, 200, generator=torch.Generator().manual_seed(0))
    assert site(mean=torch.tensor([0.3, 0.4, 0.5]), counts=torch.eye(100)[0] * 17) == Problem()
    assert not refusals(site(a=a), site(a=a.bfloat16()))
    assert not refusals(site(a=a), site(a=a * (1 + 1e-7)))
    assert len(refusals(site(a=a), site(a=a * 1.01))) == 2


def test_the_generators_do_not_change() -> None:
    class Noisy(Samples):
        def __init__(self) -> None:
            super().__init__()
            self.rng, self.generator = np.random.default_rng(0), torch.Generator().manual_seed(0)

        def __getitem__(self, index: int) -> Any:
            own = self.rng.random(), torch.rand(1, generator=self.generator).item()
            return own, random.random(), np.random.random(), torch.rand(1).item(), 1

    def first_sample(*, describes: bool) -> Any:
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(5)
        data = Noisy()
        assert not describes or of_data(data).labels
        return data[0]

    assert first_sample(describes=True) == first_sample(describes=False)


def test_a_stream_keeps_its_position() -> None:
    outer = iter(range(500))

    class Outer(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return outer

    for stream in (Stream(iter(range(500))), Stream(i for i in range(500)), Outer()):
        of_data(stream)
        assert [*stream] == [*range(500)]


@pytest.mark.parametrize("partition", ["iid", "own"])
def test_a_peer_describes_only_shared_data(partition: str) -> None:
    parts = assemble(validated({"partition": partition, "trainer": "thread"}), 0, lambda event: None)
    assert bool(parts.identity.problem.labels) == (partition == "iid")
