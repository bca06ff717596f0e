"""Tests that a partner can't predict the random numbers of a peer with private data."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from grapevine.assembly.parts import make_stream
from grapevine.assembly.private_seeds import private_seeds
from grapevine.cli.template import template
from grapevine.launch.slots.start import local_slot
from grapevine.options.sources import load
from grapevine.system.exit_codes import ConfigError
from grapevine.training.data.loader_workers import stream_epochs
from grapevine.training.data.sampling import SampleStream
from grapevine.training.data.streams import Epochs
from grapevine.training.seeding import seeded

OWN = {"partition": "own", "algorithm": "dpsgd"}


def start(**options: object) -> SampleStream:
    config = local_slot(load(OWN | options, {}), 0, Mock()).config
    return make_stream(config, [np.arange(1000)], 0, private_seeds(config, 0))


@pytest.mark.parametrize(("options", "repeats"), [({}, False), ({"seed": 0}, True), ({"partition": "iid"}, True)])
def test_only_private_data_without_a_seed_is_unpredictable(options: dict[str, object], repeats: bool) -> None:
    first, second = start(**options), start(**options)
    assert (first.seed == second.seed) == repeats
    assert (first.shuffle_seed == second.shuffle_seed) == repeats
    assert np.array_equal(first.take(4 * first.chunk_samples), second.take(4 * second.chunk_samples)) == repeats


def test_a_default_is_not_a_seed_of_the_user(tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text(template())
    config = load(OWN, {}, file, lambda task, _: (task, {"seed": 3}))
    assert (config.seed, config.has_private_randomness) == (3, True)


def test_a_resumed_peer_continues_its_order_with_new_noise(tmp_path: Path) -> None:
    first, resumed, other = (start(checkpoint=tmp_path / name) for name in "aab")
    assert first.shuffle_seed == resumed.shuffle_seed != other.shuffle_seed
    first.take(3 * first.chunk_samples)
    resumed.seek(first.position)
    assert first.seed != resumed.seed
    assert np.array_equal(first.take(4 * first.chunk_samples), resumed.take(4 * resumed.chunk_samples))


def test_an_empty_seed_file_is_an_error(tmp_path: Path) -> None:
    start(checkpoint=tmp_path)
    (tmp_path / ".grapevine-seeds/task-0").write_text("")
    with pytest.raises(ConfigError, match="is empty"):
        start(checkpoint=tmp_path)


class Noise(torch.utils.data.IterableDataset[float]):
    def __iter__(self) -> Iterator[float]:
        yield from (np.random.random(), torch.rand(1, dtype=torch.float64).item())


@pytest.mark.parametrize("in_worker", [False, pytest.param(True, marks=pytest.mark.processes)])
def test_the_lower_32_bits_of_a_seed_do_not_determine_the_noise(in_worker: bool) -> None:
    def noise(seed: int) -> set[float]:
        if in_worker:
            return {*next(stream_epochs(Epochs([noise := Noise()], noise, {}), {"num_workers": 1}, seed, 2))}
        with seeded(seed, torch.device("cpu")):
            return {*Noise()}

    first = noise(seed := start().seed)
    assert first == noise(seed)
    assert first.isdisjoint(noise(seed ^ (1 << 40)))
