"""`grapevine.join`: connect a training loop that you can change to a cluster.

with grapevine.join(model, optimizer, "10.0.0.1:7000"):
    for x, y in loader:
        ...                              # the usual step
torch.save(model.state_dict(), "model.pt")
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Literal

from torch import nn
from torch.optim import Optimizer

from grapevine.options.request import MIN_BATCH_NORM, ClusterRequest, splits_loader
from grapevine.script.cluster import Cluster
from grapevine.script.daemon_connection import ClusterError
from grapevine.system.own_process import command

#: The time, in seconds, that the daemon has to leave the cluster. After that, it is killed.
LEAVE_SECONDS: Final = 10.0
#: These packages wrap the optimizers of the user.
WRAPPING_PACKAGES: Final = {"accelerate", "lightning", "lightning_fabric", "pytorch_lightning"}


class JoinedCluster(Cluster):
    """A cluster whose daemon is a process that was started for this loop."""

    daemon: subprocess.Popen[str]

    def close(self, *, is_complete: bool = True) -> None:
        super().close(is_complete=is_complete)
        if os.getpid() == self._pid:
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
    split: Literal["calls", "loader"] | None = None,
    min_batch_norm: int = MIN_BATCH_NORM,
    full_precision: bool = False,
) -> Cluster:
    """Connect your training loop to a cluster. Use the result in a `with` statement.

    address: HOST:PORT of one machine of the cluster, or of several. The machine with the first address starts the cluster with its own
    model. All others load this model when they join. The machines need a common secret (docs/guides/several-machines.md), unless all
    processes run on one machine.

    min_peers: the number of peers that must be connected before the loop starts. metrics_port: the port of the web page and of `/metrics`;
    0: any free port, -1: none. preset: how long peers wait for each other. Use `wan` for machines that are far apart. None: `local` if all
    processes run on one machine, otherwise `lan`. listen: only for the machine with the first address, if this is the address of a router
    or container host: the HOST:PORT at which connections arrive here. The last five: as the options of `grapevine run`. Raises
    ClusterError."""
    optimizers = [*map(_without_wrapper, [optimizer] if hasattr(optimizer, "step") else optimizer)]
    addresses = [address] if isinstance(address, str) else list(address)
    for each in [*addresses, *([] if listen is None else [listen])]:
        host, _, port = each.rpartition(":")
        if not host or not port.isdecimal() or int(port) >= 1 << 16:
            raise ClusterError(f"{each!r} is not an address; write HOST:PORT")
    if not any(p.requires_grad for one in optimizers for group in one.param_groups for p in group["params"]):
        raise ClusterError("the optimizer has no parameter that requires a gradient, so there is nothing to train")
    try:
        splits = splits_loader(
            split, whole_batches=whole_batches, local_steps=local_steps, min_batch_norm=min_batch_norm
        )
    except ValueError as error:
        raise ClusterError(str(error)) from None
    request = ClusterRequest(
        addresses,
        min_peers=min_peers,
        secret_file=None if secret_file is None else str(secret_file),
        certificates=None if certificates is None else str(certificates),
        metrics_port=metrics_port,
        preset=preset,
        local_steps=local_steps,
        whole_batches=whole_batches,
        listen=listen,
        splits_loader=splits,
        min_batch_norm=min_batch_norm,
        full_precision=full_precision,
    )
    daemon = subprocess.Popen(
        command("grapevine.launch.loop_daemon", request.to_json()),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL if sys.stderr is None else None,  # None: it was closed at the start
        start_new_session=True,  # so that ctrl-C in the terminal interrupts only the loop
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )
    assert daemon.stdout is not None
    cluster = None
    try:
        with daemon.stdout:
            cluster = JoinedCluster(daemon.stdout.readline().strip(), 0, request, optimizers)
        cluster.daemon = daemon
        cluster.activate()
    except BaseException:
        if cluster is not None:
            cluster.close(is_complete=False)
        _wait_for(daemon)
        raise
    return cluster
