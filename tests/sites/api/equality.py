"""With a barrier and SGD, two sites compute what one process computes from their batches, each weighted by its size."""

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from grapevine import Gossip
from grapevine.launch.addresses import free_address
from tests.devices.device import open_device
from tests.sites.api.groups import StartGroup, flat, loss_of, network, rank, train_on

STEPS: Final = 25
#: The samples of one rank, at each site.
BATCHES: Final = (4, 8)


def _rows(step: int, site: int, rank: int) -> Tensor:
    return torch.arange(BATCHES[site]) + 8 * (8 * step + 4 * site + rank)


def _site(number: int, layout: str, batch_size: int, address: str, kind: str) -> tuple[Tensor, int]:
    device = torch.device(kind) if kind in ("cpu", "cuda") else open_device()
    if kind == "cuda":
        torch.cuda.set_device(rank())
    model = network(layout, seed=number, device=device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    with Gossip(
        model, optimizer, address, batch_size=batch_size, closing="barrier", peers=2, metrics_port=-1
    ) as gossip:
        for step in gossip.steps(STEPS):
            train_on(model, optimizer, _rows(step, number, rank()))
    return flat(model), gossip.site


def check_equality(group: StartGroup, sites: Sequence[tuple[str, int]], kind: str, tolerance: float) -> None:
    """Compare sites with these layouts and numbers of ranks, on this kind of device, with one process on the CPU."""
    address, sizes = free_address(), [BATCHES[number] * (ranks or 1) for number, (_, ranks) in enumerate(sites)]
    started = [group(ranks, _site, n, layout, sizes[n], address, kind) for n, (layout, ranks) in enumerate(sites)]
    found = [each for site in started for each in site.results()]

    model = network(seed=found[0][1])  # that of the site that has started the run
    optimizer, first = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), flat(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        for number, (_, ranks) in enumerate(sites):
            rows = torch.cat([_rows(step, number, each) for each in range(ranks or 1)])
            torch.autograd.backward(sizes[number] / max(sizes) / 2 * loss_of(model, rows))
        optimizer.step()
    assert (flat(model) - first).abs().max() > 0.3
    assert all(torch.equal(weights, found[0][0]) for weights, _ in found)
    assert (found[0][0] - flat(model)).abs().max() < tolerance
