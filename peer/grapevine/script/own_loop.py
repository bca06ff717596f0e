"""`grapevine.join`: connect a training loop that you can change to a cluster.

with grapevine.join(model, optimizer, "10.0.0.1:7000"):
    for x, y in loader:
        ...                              # the usual step
torch.save(model.state_dict(), "model.pt")
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Literal

from torch import nn

from grapevine.script.daemon_connection import ClusterError, connect
from grapevine.script.split.shared_loop import Cluster, Optimizer
from grapevine.system.own_process import command

#: The time, in seconds, that the daemon has to leave the cluster. After that, it is killed.
LEAVE_SECONDS: Final = 10.0
#: These packages wrap the optimizers of the user.
WRAPPING_PACKAGES: Final = {"accelerate", "lightning", "lightning_fabric", "pytorch_lightning"}


class JoinedCluster(Cluster):
    """A cluster whose daemon is a process that was started for this loop."""

    daemon: subprocess.Popen[str]

    def close(self, *, is_complete: bool = True) -> None:
        was_connected = self.is_connected
        super().close(is_complete=is_complete)
        if was_connected:
            _wait_for(self.daemon)


def _wait_for(daemon: subprocess.Popen[str]) -> None:
    """Wait until the process has ended. If this takes too long, kill it."""
    try:
        daemon.wait(LEAVE_SECONDS)
    except subprocess.TimeoutExpired:
        daemon.kill()
        daemon.wait()


def _without_wrapper(optimizer: Any) -> Optimizer:
    """Return the optimizer of torch in one that a framework has wrapped, or else the same optimizer."""
    is_wrapper = type(optimizer).__module__.partition(".")[0] in WRAPPING_PACKAGES
    inner: Optimizer = getattr(optimizer, "optimizer", optimizer) if is_wrapper else optimizer
    return inner


def join(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    address: str | Sequence[str],
    *,
    min_peers: int = 1,
    secret_file: str | Path | None = None,
    certificates: str | Path | None = None,
    metrics_port: int = 0,
    preset: Literal["local", "lan", "wan"] | None = None,
    listen: str | None = None,
    whole_batches: bool = False,
    local_steps: int = 1,
) -> Cluster:
    """Connect your training loop to a cluster. Use the result in a `with` statement.

    address: HOST:PORT of one machine of the cluster, or of several. The machine with the first address starts the cluster with its own
    model. All others load this model when they join. The machines need a common secret (docs/guides/several-machines.md), unless all
    processes run on one machine.

    min_peers: the number of peers that must be connected before the loop starts. metrics_port: the port of the web page and of `/metrics`;
    0: any free port, -1: none. preset: how long peers wait for each other. Use `wan` for machines that are far apart. None: `local` if all
    processes run on one machine, otherwise `lan`. listen: only for the machine with the first address, if this is the address of a router
    or container host: the HOST:PORT at which connections arrive here. whole_batches, local_steps: as the options of `grapevine run`. Raises
    ClusterError."""
    optimizers = [*map(_without_wrapper, [optimizer] if hasattr(optimizer, "step") else optimizer)]
    addresses = [address] if isinstance(address, str) else list(address)
    for each in [*addresses, *([] if listen is None else [listen])]:
        host, _, port = each.rpartition(":")
        if not host or not port.isdecimal() or int(port) >= 1 << 16:
            raise ClusterError(f"{each!r} is not an address; write HOST:PORT")
    if not any(p.requires_grad for one in optimizers for group in one.param_groups for p in group["params"]):
        raise ClusterError("the optimizer has no parameter that requires a gradient, so there is nothing to train")
    request = {
        "addresses": addresses,
        "min_peers": min_peers,
        "secret_file": secret_file,
        "certificates": certificates,
        "metrics_port": metrics_port,
        "preset": preset,
        "listen": listen,
        "whole_batches": whole_batches,
    }
    daemon = subprocess.Popen(
        command("grapevine.launch.loop_daemon", json.dumps(request, default=str)),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL if sys.stderr is None else None,  # None: it was closed at the start
        start_new_session=True,  # so that ctrl-C in the terminal interrupts only the loop
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )
    assert daemon.stdout is not None
    try:
        cluster = JoinedCluster(
            connect(daemon.stdout.readline().strip(), 0), min_peers, local_steps, whole_batches=whole_batches
        )
    except BaseException:
        _wait_for(daemon)
        raise
    cluster.daemon = daemon
    for one in optimizers:
        cluster.gradients.register(one)
    cluster.activate()
    return cluster
