"""Tests that buffers stay stable if each forward pass overwrites them."""

import pytest
from torch import nn

from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from tests.training.chunks.split_tasks import Plain

pytestmark = pytest.mark.slow


class Spectral(Plain):
    def layer(self) -> nn.Module:
        return nn.utils.spectral_norm(nn.Linear(8, 8))


@pytest.mark.parametrize("algorithm", ["dpsgd", "gradient-tracking", "async-sgd", "relay"])
def test_the_singular_vectors_of_spectral_normalization_keep_unit_length(algorithm: str) -> None:
    options = {"peers": 4, "max_rounds": 50, "lr": 0.02, "eval_samples": 16, "eval_every": 1000}
    run = Simulation(validated({"task": f"{__name__}:Spectral", "algorithm": algorithm, **options}))
    run.run()
    lengths = run.models()[:, -16:].reshape(-1, 8).norm(dim=1)
    assert (lengths - 1).abs().max() < 0.05
