"""Gathers and scatters the tensors of four ranks without a daemon. torch's `full_tensor` is the oracle."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn

from grapevine.checkpoints.state_files import StateWriter
from grapevine.sites.api import group_transfers
from grapevine.sites.api.group_transfers import GroupTransfers
from grapevine.sites.api.optimizer_states import OptimizerStates
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.ring_ranks import RingRanks
from grapevine.sites.api.shards import local_of
from grapevine.sites.api.site_data import data_rank
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.device_copies import pairs_of
from grapevine.sites.core.ring_slots import marks_of, values_of
from grapevine.sites.core.transfers import Part
from tests.sites.api.groups import StartGroup, flat, rank, train_on, whole, wrapped

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LAYOUTS: Final = ("ddp", "fsdp", "hybrid", "columns", "tensor parallel", "partly tensor parallel", "ddp")


def _model(layout: str) -> nn.Module:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import Replicate, Shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(16, 36), nn.ReLU(), nn.Linear(36, 6)
    )  # one of four ranks has no row of the last layer
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    if layout == "hybrid":
        fully_shard(model, mesh=mesh)
    elif layout == "columns":
        fully_shard(model, shard_placement_fn=lambda each: Shard(each.dim() - 1))
    elif layout == "tensor parallel":
        parallelize_module(model, mesh["inner"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        fully_shard(model, mesh=mesh["outer"])
    elif layout == "partly tensor parallel":
        parallelize_module(model, mesh["inner"], {"0": ColwiseParallel(output_layouts=Replicate())})
        fully_shard(model, mesh=mesh["outer"])
    return wrapped(model, layout)


class _Rank:
    def __init__(self, layout: str, ranks: Ranks) -> None:
        self.model, self.ranks = _model(layout), ranks
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        self.replica = Replica(self.model, [self.optimizer])
        self.replica.check_layout(ranks)
        self.transfers = GroupTransfers(ranks, self.replica.tensors, self.replica.before_write)
        self.states = OptimizerStates(self.replica, ranks, self.transfers)

    def moments(self) -> list[Tensor]:
        return [whole(value) for each in self.replica.parameters for value in self.optimizer.state[each].values()]

    def save(self) -> str:
        writer = StateWriter()
        return str(writer.write(self.states.read(writer), lambda: None))

    def check_marks(self) -> None:
        ring = RingRanks(self.ranks, self.replica, nullcontext)
        expected = values_of(marks_of([*map(whole, self.replica.parameters)], 1))
        assert self.ranks.lead(lambda: ring.marks(1)) == pytest.approx(expected, rel=1e-5)

    def check_transfers(self) -> None:
        parameters, expected = self.replica.parameters, flat(self.model)
        vector, first = torch.zeros_like(expected), whole(parameters[0]).flatten().clone()

        def on_first_rank() -> tuple[Tensor, Tensor, list[float]]:
            self.transfers.to_host(pairs_of(vector, parameters))
            self.transfers.parts_to_host([part := Part(torch.zeros(300), parameters[0], slice(100, 400))])
            found = vector.clone(), part.on_host.clone(), self.transfers.norms(parameters)
            self.transfers.from_host(pairs_of(vector + 1, parameters))
            self.transfers.parts_from_host([part])
            return found

        gathered, values, norms = self.ranks.lead(on_first_rank)
        assert torch.equal(gathered, expected)
        assert torch.equal(values, first[100:400])
        assert norms == pytest.approx(
            [float(each.norm()) for each in expected.split_with_sizes([p.numel() for p in parameters])]
        )
        assert torch.equal(flat(self.model), torch.cat([expected[:100] + 1, values, expected[400:] + 1]))


def _check_all_layouts() -> None:
    vars(group_transfers)["BUCKET_BYTES"] = 200
    ranks, path, moments = Ranks(), "", list[Tensor]()
    for layout in LAYOUTS:
        own = _Rank(layout, ranks)
        assert data_rank(own.model, ranks) == ((rank() // 2, 2) if "tensor parallel" in layout else (rank(), 4))
        if path:
            ranks.lead(partial(own.states.load, path))
            assert all(torch.equal(*pair) for pair in zip(own.moments(), moments, strict=True)), layout
        train_on(own.model, own.optimizer, torch.arange(8))
        own.check_transfers()
        own.check_marks()
        path, moments = ranks.lead(own.save), own.moments()


def _refusals() -> list[str]:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    def stage(width: int, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Linear(2, width)

    makers: list[Callable[[], Any]] = [
        lambda: FullyShardedDataParallel(stage(2, 0), device_id=torch.device("cpu")),
        lambda: stage(1 + rank(), 0),
        lambda: stage(2, rank()),
        lambda: nn.ParameterDict({"bias": nn.Parameter(torch.full((2,), torch.nan))}),
        lambda: fully_shard(stage(2, 0), mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "dp"))["dp"]),
    ]
    ranks, errors = Ranks(), []
    for make in makers:
        with pytest.raises(ClusterError) as raised:
            Replica(model := make(), [torch.optim.SGD(model.parameters())]).check_layout(ranks)
        errors.append(str(raised.value))
    with pytest.raises(ClusterError if rank() else ZeroDivisionError):
        ranks.lead(lambda: 1 / 0)
    return errors


def _check_compiled_root() -> None:
    """An evaluation leaves the root of FSDP2 gathered, which must not hide new weights."""
    from torch.distributed.fsdp import fully_shard

    model: Any = torch.compile(nn.Linear(4, 4), backend="eager")
    fully_shard(model)
    replica = Replica(model, [torch.optim.SGD(model.parameters())])
    with torch.no_grad():
        model(torch.ones(4))
        replica.before_write()
        for each in replica.parameters:
            each.zero_()
        assert not model(torch.ones(4)).any()


def _check_clipped_gradients() -> None:
    optimizer = torch.optim.SGD((model := nn.Linear(4, 1, bias=False)).parameters())
    model(torch.arange(4.0) + 10 * rank()).sum().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with pytest.raises(ClusterError, match="different gradients"):
        Replica(model, [optimizer]).check_gradients(Ranks(), optimizer)


def _check_copies_on_submeshes() -> None:
    """The ranks of a tensor-parallel group must have equal copies of what their plan leaves out."""
    own = _Rank("partly tensor parallel", ranks := Ranks())
    train_on(own.model, own.optimizer, torch.arange(8) + 8 * (rank() // 2))
    own.replica.check_gradients(ranks, own.optimizer)
    own.replica.check_layout(ranks)
    with torch.no_grad():
        local_of(own.replica.parameters[-1].grad).add_(rank() == 3)
        local_of(own.replica.parameters[-1]).add_(rank() == 3)
    with pytest.raises(ClusterError, match="different gradients"):
        own.replica.check_gradients(ranks, own.optimizer)
    with pytest.raises(ClusterError, match="different values"):
        own.replica.check_layout(ranks)


def _check_all() -> list[str]:
    _check_copies_on_submeshes()
    _check_all_layouts()
    _check_compiled_root()
    _check_clipped_gradients()
    return _refusals()


def test_each_layout_is_gathered_scattered_and_resharded_or_refused(group: StartGroup) -> None:
    expected = [
        "FSDP1",
        "different parameters",
        "different values",
        "bias has NaN",
        "only 2 of the 4 ranks, as in a pipeline",
    ]
    for errors in group(4, _check_all).results():
        assert [text for text, error in zip(expected, errors, strict=True) if text in error] == expected
