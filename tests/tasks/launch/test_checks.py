"""Tests the checks at the start of `grapevine up`."""

import pytest

from tests.scripts.conftest import machine
from tests.scripts.machines import Start

__all__ = ["machine"]


@pytest.mark.slow
@pytest.mark.processes
def test_one_peer_warns_about_chunks_that_change_the_gradient(machine: Start) -> None:
    words = "up --task tests.training.chunks.split_tasks:Normalized --peers 2 --algorithm dpsgd --chunks 4 --trainer process"
    run = machine(
        "grapevine",
        *words.split(),
        "--max-rounds",
        "3",
        "--eval-samples",
        "16",
        "--save",
        "none",
        "--metrics-port",
        "-1",
    )
    assert run.finish().count("--chunks 4 splits each batch, which changes the gradient: BatchNorm") == 1
