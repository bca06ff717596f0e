"""`grapevine.join`: start a daemon for one training loop of a program, and connect the loop to a cluster."""

import os
import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.scripts.cluster import Cluster
from grapevine.scripts.runtime.group_of_one import refuse_other_parallelism
from grapevine.scripts.runtime.state.model_buffers import models_of
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.daemon_process import start_daemon, wait_for
from grapevine.sites.core.optimizers import parameters_of, without_wrapper
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice


class JoinedCluster(Cluster):
    """A cluster whose daemon is a process that was started for this loop."""

    daemon: subprocess.Popen[str]

    def close(self, *, is_complete: bool = True) -> None:
        is_summarized = is_complete and self._total is None and os.getpid() == self._pid
        try:
            super().close(is_complete=is_complete)
        finally:
            if os.getpid() == self._pid:
                wait_for(self.daemon)
        if is_summarized:
            for message in self.summary():
                print_notice(message)


def _as_models(model: object) -> list[nn.Module]:
    """Return the modules in the first argument of `join`. Tensors are accepted, because the optimizer has them. Raises ClusterError."""
    if isinstance(model, nn.Module):
        return [model]
    if model is None or isinstance(model, Tensor):
        return []
    if isinstance(model, str) or not isinstance(model, Iterable):
        raise ClusterError(f"model must be an nn.Module or a list of them, not {type(model).__name__}", ExitCode.CONFIG)
    return [each for item in (model.values() if isinstance(model, Mapping) else model) for each in _as_models(item)]


def join(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | Sequence[Optimizer],
    address: str | Sequence[str],
    *,
    min_peers: int | None = None,
    secret_file: str | Path | None = None,
    certificates: str | Path | None = None,
    metrics_port: int | None = None,
    preset: str | None = None,
    listen: str | None = None,
    whole_batches: bool | None = None,
    local_steps: int | None = None,
    config: str | Path | None = None,
    **options: Any,
) -> Cluster:
    """Connect a training loop to a cluster, for data-parallel training with the same loop on other peers.

    Use the result in a `with` statement around the loop. By default, Grapevine shards each forward pass and all-reduces the gradients,
    so the loop needs no DDP wrapper and no `DistributedSampler`. Peers can join and fail during training. A script that you start with
    `grapevine run` does not need this function.

    Args:
        model: The module or modules that all peers have in common, including frozen ones. Other models in the process are neither sent
            nor overwritten, unless the block trains them or they are copies of these, such as an EMA.
        optimizer: The optimizer or optimizers of the loop.
        address: `HOST:PORT` of one or several peers. The peer at the first address starts the cluster with its own weights. The other
            peers load the cluster's weights when they join.
        min_peers: Start training when this many peers are connected. The default engine waits at most two minutes.
        secret_file: File with the secret of the cluster, from `grapevine secret`. Peers on different hosts need a secret or certificates.
        certificates: Folder with `ca.crt`, `tls.crt` and `tls.key`, which replace the secret.
        metrics_port: Port of the web page and of `/metrics`. The default is any free port, closed to other hosts; -1 disables both.
        preset: Network timeouts: `"local"`, `"lan"` or `"wan"`. The default is `"local"` for loopback addresses, else `"lan"`.
        listen: Local `HOST:PORT` to bind, if a router or a container maps the public address to it.
        whole_batches: Give each peer a full batch, as DDP does, instead of a shard. Gossip does so by default.
        local_steps: For slow links: the number of optimizer steps between two synchronizations.
        config: TOML file with options. Keyword arguments take precedence over it.
        **options: Other options of `grapevine run` by their Python names, except those that start processes. For example,
            `algorithm="dpsgd", peers=4` selects gossip. See docs/reference/options.md.

    Returns:
        The active `Cluster`. At the end of the `with` block, the peer leaves the cluster and prints a summary.

    Raises:
        ClusterError: If an argument is invalid, the optimizer has no trainable parameter, the model uses FSDP, or the peer can't join
            the cluster.

    Example:
        ```python
        import torch
        import grapevine

        torch.manual_seed(0)
        x, y = torch.randn(64, 8), torch.randn(64, 1)
        model = torch.nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        with grapevine.join(model, optimizer, "127.0.0.1:7000"):
            for _ in range(20):
                optimizer.zero_grad()
                torch.nn.functional.mse_loss(model(x), y).backward()
                optimizer.step()
        torch.save(model.state_dict(), "model.pt")
        ```
    """
    began_at = time.monotonic()
    models = _as_models(model)
    options.update(min_peers=min_peers, secret_file=secret_file, certificates=certificates, metrics_port=metrics_port)
    options.update(preset=preset, listen=listen, whole_batches=whole_batches, local_steps=local_steps)
    optimizers = [*map(without_wrapper, [optimizer] if hasattr(optimizer, "step") else optimizer)]
    arguments = [[address] if isinstance(address, str) else list(address), config, options]
    if not any(p.requires_grad for one in optimizers for group in one.param_groups for p in group["params"]):
        raise ClusterError("the optimizer has no parameter that requires a gradient, so there is nothing to train")
    for each in (*models, *models_of(p for one in optimizers for p in parameters_of(one))):
        refuse_other_parallelism(each)
    return _start(arguments, models, optimizers, began_at)


def _start(
    arguments: Sequence[object], models: list[nn.Module], optimizers: list[Optimizer], began_at: float
) -> Cluster:
    """Start the daemon with these arguments, and return the active cluster. Raises ClusterError."""
    daemon, listener, request = start_daemon("grapevine.scripts.launch.sessions.loop_daemon", arguments)
    cluster = None
    try:
        cluster = JoinedCluster(listener, 0, request, optimizers, models=models)
        cluster.daemon = daemon
        cluster.context.began_at = began_at
        cluster.activate()
        cluster.context.start_cost.begin_script(time.monotonic() - began_at)
    except BaseException:
        if cluster is not None:
            cluster.close(is_complete=False)
        wait_for(daemon)
        raise
    return cluster
