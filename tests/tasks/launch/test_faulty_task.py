"""Follows the guide "Faulty peers" with `grapevine up`."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from torch import Tensor

from tests.daemon.tasks import Linear
from tests.scripts.machines import Start, machines


class Breaking(Linear):
    """The peer that deletes the file `fault` has a far larger loss from then on."""

    scale = 1.0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if outputs.requires_grad:
            with suppress(FileNotFoundError):
                os.remove("fault")
                self.scale = 1e4
        return self.scale * super().loss(outputs, targets)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Start]:
    with machines(tmp_path) as start:
        yield start


@pytest.mark.nightly
@pytest.mark.processes
def test_a_faulty_peer_is_named_once_and_evicted(machine: Start, tmp_path: Path) -> None:
    command = (
        f"grapevine up --peers 3 --algorithm dpsgd --task {__name__}:Breaking --chunk-seconds 0.05 --checkpoint saved"
    )
    run = machine(*command.split(), "--max-seconds", "600", "--log-level", "debug")
    run.wait_for("wrote the checkpoint", count=6)
    (tmp_path / "fault").touch()
    *_, address, peer = evict = run.wait_for(r"grapevine evict \S+ \d").split()
    for words in (["status"], ["top", "--once"]):
        assert "is quarantined" in machine("grapevine", *words, address).finish()
    machine(*evict).finish()
    run.wait_for(f"peer {peer}.* was evicted by the operator", count=2)
    os.kill(run.pid, signal.SIGTERM)
    assert len(re.findall("WARNING.* is quarantined", run.finish())) == 1
    resume = run.wait_for(r"--resume [^,]+").split()
    assert "the run continues in round" in machine(*command.split(), *resume, "--max-seconds", "1").finish()
