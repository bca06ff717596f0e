"""Tests the content of the saved model, and that it is written without a copy of the model."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load
from torch import Tensor, nn
from torch.profiler import ProfilerActivity, profile

from grapevine.checkpoints.packing import PIECE_BYTES
from grapevine.monitoring.report.model_file import ModelFile, pack_model
from grapevine.options.config import validated
from grapevine.system.output import OutputFile
from grapevine.training.model.replica import Replica
from tests.tasks.launch.tasks import Signs, Stateful

pytestmark = pytest.mark.slow


def replica_of(module: nn.Module, *, has_saved_state: bool = False) -> Replica:
    class Given(Signs):
        def model(self) -> nn.Module:
            return module

    class Selecting(Given):
        def saved_state(self, model: nn.Module) -> dict[str, Tensor]:
            return model.state_dict()

    return Replica(Selecting() if has_saved_state else Given())


def save(replica: Replica, vector: Tensor, path: Path) -> None:
    with closing(ModelFile(OutputFile("--save", path))) as file:
        file.check(vector, {})
        file.write(pack_model(validated({}), replica, vector, {}))


@pytest.mark.parametrize("has_saved_state", [False, True])
def test_a_compiled_model_saves_its_own_names_and_keeps_its_fingerprint(has_saved_state: bool) -> None:
    module: Any = Stateful()
    module.norm = torch.compile(module.norm, backend="eager")
    compiled: Any = torch.compile(module, backend="eager")
    replica = replica_of(compiled, has_saved_state=has_saved_state)
    assert "_orig_mod.norm._orig_mod.weight" in replica.model.layout.names, "checkpoints have these names"
    packed = pack_model(validated({}), replica, torch.full_like(replica.model.vector, 3), {})
    (plain := Stateful()).load_state_dict(load(b"".join(packed.pieces)))
    assert plain.norm.weight.eq(3).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_saving_allocates_only_pieces(dtype: torch.dtype, tmp_path: Path) -> None:
    replica = replica_of(nn.Linear(2048, 2048, dtype=dtype))
    vector = torch.randn(replica.model.layout.dim)
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiled:
        save(replica, vector, tmp_path / "model")
    assert 0 < max(each.self_cpu_memory_usage for each in profiled.events()) <= PIECE_BYTES
    saved = load((tmp_path / "model").read_bytes())
    assert torch.equal(torch.cat([saved["weight"].view(-1), saved["bias"]]), vector.to(dtype))
