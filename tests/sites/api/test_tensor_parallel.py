"""A site whose tensor-parallel plan leaves some layers to FSDP2 alone, so that its parameters are on different meshes."""

from typing import Any, Final

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from grapevine import Gossip
from grapevine.launch.addresses import free_address
from grapevine.sites.api.shards import places_in
from tests.sites.api.groups import StartGroup, flat, loss_of, rank, whole

STEPS, NUM_CHUNKS = 8, 2
#: The samples in one chunk of each site.
SIZES: Final = (6, 10)


@pytest.mark.parametrize("axes", [(0,), (1,), (2,), (0, 1), (0, 2), (1, 2), (0, 1, 2)])
@pytest.mark.parametrize("shape", [(2, 3, 4), (3, 1, 2)])
def test_each_slice_of_a_mesh_shows_the_places_of_all_ranks(shape: tuple[int, ...], axes: tuple[int, ...]) -> None:
    places = torch.ones(shape).nonzero()
    mesh = torch.arange(len(places)).view(shape)
    for place in places.tolist():
        own = mesh[tuple(slice(None) if axis in axes else at for axis, at in enumerate(place))]
        assert places_in(own, len(places)) == places[:, axes].tolist()


def test_an_irregular_part_of_a_mesh_is_refused() -> None:
    with pytest.raises(ValueError, match="no slice of a mesh"):
        places_in(torch.tensor([0, 1, 5]), 6)


def _model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 36), nn.ReLU(), nn.Linear(36, 7), nn.Linear(7, 6))


def _rows(step: int, chunk: int, site: int) -> Tensor:
    return torch.arange(SIZES[site]) + 10 * (4 * step + 2 * chunk + site)


def _site(site: int, address: str, algorithm: str) -> tuple[Tensor, Tensor, list[int]]:
    """Return the weights, the momentum, and the first batches of this rank. A ring measures the batch size before its first mean."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    model, parts = _model(), 1 + dist.is_initialized()
    if dist.is_initialized():
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
        parallelize_module(model, mesh["tensor"], {"1": ColwiseParallel(), "3": RowwiseParallel()})
        fully_shard(model, mesh=mesh["data"])
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    options: dict[str, Any] = {"algorithm": algorithm, "closing": "barrier", "peers": 2, "metrics_port": -1}
    batch_size = NUM_CHUNKS * SIZES[site] if algorithm == "dpsgd" else None
    with Gossip(model, optimizer, address, batch_size=batch_size, **options) as gossip:
        batches = gossip.batches([*range(100)])
        for step in gossip.steps(STEPS):
            optimizer.zero_grad()
            for chunk in gossip.chunks(NUM_CHUNKS):
                rows = _rows(step, chunk, site).chunk(parts)[rank() // 2]
                torch.autograd.backward(loss_of(model, rows) / NUM_CHUNKS)
            optimizer.step()
        drawn = [next(batches) for _ in range(5)]
    momentum = torch.cat([whole(optimizer.state[each]["momentum_buffer"]).flatten() for each in model.parameters()])
    return flat(model), momentum, drawn


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "dpsgd"])
def test_a_partial_plan_equals_one_process(algorithm: str, group: StartGroup) -> None:
    address, is_ring = free_address(), algorithm != "dpsgd"
    sites = group(4, _site, 0, address, algorithm), group(0, _site, 1, address, algorithm)
    found = [each for site in sites for each in site.results()]

    optimizer = torch.optim.SGD((model := _model()).parameters(), 0.1, momentum=0.9)
    for step in range(STEPS):
        optimizer.zero_grad()
        rows = torch.cat([_rows(step, chunk, site) for chunk in range(NUM_CHUNKS) for site in (0, 1)])
        torch.autograd.backward(loss_of(model, rows) * (1 if is_ring else sum(SIZES) / max(SIZES) / 2))
        optimizer.step()
    assert all(torch.equal(weights, found[0][0]) for weights, _, _ in found)
    assert (flat(model) - flat(_model())).abs().max() > 0.1
    assert (found[0][0] - flat(model)).abs().max() < 1e-5
    momentum = torch.cat([optimizer.state[each]["momentum_buffer"].flatten() for each in model.parameters()])
    assert not is_ring or (found[0][1] - momentum).abs().max() < 1e-5
    first, beside_first, second, beside_second, _ = (drawn for _, _, drawn in found)
    assert (first, second) == (beside_first, beside_second)
    assert not {*first} & {*second}
