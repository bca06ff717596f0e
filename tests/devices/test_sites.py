"""`grapevine.Gossip` on a device. With CUDA, the ranks of a site use NCCL."""

from pathlib import Path

import pytest
import torch

from tests.devices.device import device_type
from tests.sites.api.equality import check_equality
from tests.sites.api.groups import groups


@pytest.mark.slow
@pytest.mark.processes
def test_sites_on_a_device_equal_one_process(tmp_path: Path) -> None:
    """NCCL needs a GPU for each rank of a site, so a host with one GPU has sites of one rank."""
    kind, ranks = str(device_type()), min(torch.cuda.device_count(), 3)
    sites = [("ddp", min(ranks, 2)), ("fsdp", ranks)] if kind == "cuda" else [("plain", 0)] * 2
    with groups(tmp_path) as group:
        check_equality(group, sites, kind, tolerance=1e-3)
