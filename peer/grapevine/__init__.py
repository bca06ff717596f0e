"""Grapevine: a peer-to-peer training daemon for PyTorch, which trains tasks and scripts with gossip or all-reduce.

`join` connects a training loop to a cluster. It returns a `Cluster` or raises `ClusterError`. `part` shards a batch that does not come
from a DataLoader, and `clock` returns the same time on all peers. `register_state` adds an object to the training state.
`Gossip` connects one process or one torchrun group to other sites, and patches nothing.
`Task` describes a model for Grapevine's own training loop, `option` declares its hyperparameters, `hook` marks its methods that
get events, and `fit` trains it. See docs/reference/api.md.
"""

from typing import TYPE_CHECKING, Any

from grapevine.system.exit_codes import UntestedTorch
from grapevine.system.version import __version__

__all__ = [
    "Cluster",
    "ClusterError",
    "FitError",
    "FitResult",
    "Gossip",
    "Progress",
    "Task",
    "__version__",
    "clock",
    "fit",
    "hook",
    "join",
    "option",
    "part",
    "register_state",
]

if TYPE_CHECKING:
    from grapevine.checkpoints.registered import register_state as register_state
    from grapevine.scripts.cluster import Cluster as Cluster
    from grapevine.scripts.cluster import clock as clock
    from grapevine.scripts.cluster import part as part
    from grapevine.scripts.own_loop import join as join
    from grapevine.sites.api.gossip import Gossip as Gossip
    from grapevine.sites.core.daemon_connection import ClusterError as ClusterError
    from grapevine.tasks.launch.fit import FitError as FitError
    from grapevine.tasks.launch.fit import FitResult as FitResult
    from grapevine.tasks.launch.fit import fit as fit
    from grapevine.training.hooks import Progress as Progress
    from grapevine.training.hooks import hook as hook
    from grapevine.training.task import Task as Task
    from grapevine_topology.declared_option import option as option


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


def __getattr__(name: str) -> Any:
    """Import the public names on first use, because these imports load torch."""
    try:
        if name == "join":
            from grapevine.scripts.own_loop import join

            return join
        if name == "Gossip":
            from grapevine.sites.api.gossip import Gossip

            return Gossip
        if name == "ClusterError":
            from grapevine.sites.core.daemon_connection import ClusterError

            return ClusterError
        if name in ("part", "clock", "Cluster"):
            from grapevine.scripts import cluster

            return getattr(cluster, name)
        if name == "register_state":
            from grapevine.checkpoints.registered import register_state

            return register_state
        if name == "Task":
            from grapevine.training.task import Task

            return Task
        if name in ("hook", "Progress"):
            from grapevine.training import hooks

            return getattr(hooks, name)
        if name in ("fit", "FitResult", "FitError"):
            from grapevine.tasks.launch import fit

            return getattr(fit, name)
        if name == "option":
            from grapevine_topology.declared_option import option

            return option
    except UntestedTorch as untested:
        from grapevine.system.own_process import print_notice

        print_notice(untested.message)
        raise SystemExit(untested.code) from None
    raise AttributeError(f"module 'grapevine' has no attribute {name!r}")
