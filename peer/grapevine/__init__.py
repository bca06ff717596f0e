"""Grapevine: peer-to-peer data-parallel training for PyTorch on unlike and unreliable machines.

`grapevine.join` connects a training loop of the user to a cluster (grapevine/script/own_loop.py). `grapevine.part` returns this machine's
shard of a batch that the loop makes itself, and `grapevine.clock` a time that is the same on all peers (grapevine/script/cluster.py).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from grapevine.system import former_names
from grapevine.system.exit_codes import UntestedTorch
from grapevine.system.version import __version__

former_names.install("grapevine")

__all__ = ["__version__", "clock", "join", "part"]

if TYPE_CHECKING:
    from grapevine.script.cluster import clock as clock
    from grapevine.script.cluster import part as part
    from grapevine.script.own_loop import join as join


def __getattr__(name: str) -> Any:
    """Import the public functions at their first use, because these imports load torch."""
    try:
        if name == "join":
            from grapevine.script.own_loop import join

            return join
        if name in ("part", "clock"):
            from grapevine.script import cluster

            return getattr(cluster, name)
    except UntestedTorch as untested:
        from grapevine.system.own_process import print_notice

        print_notice(untested.sentence)
        raise SystemExit(untested.code) from None
    raise AttributeError(f"module 'grapevine' has no attribute {name!r}")
