"""Choose the default graph of `dpsgd`: a ring for up to 4 peers, `base` for up to 8 with IID data, else `random-regular`.

On `base`, a peer averages with one neighbour in a round. With non-IID data, that leaves single replicas much worse than their mean.
Only options that are equal on all peers count, so all peers choose the same graph. bench/link_grid.py compares the three graphs.
"""

from collections.abc import Mapping
from typing import Final

from grapevine.options.methods import DPSGDOptions
from grapevine.wire.wire_dtype import WireDtype

MAX_RING_PEERS: Final = 4
MAX_BASE_PEERS: Final = 8


def default_graph(
    peers: int,
    wire_dtype: str | None,
    method: DPSGDOptions,
    given: Mapping[str, object],
    resumed: object = None,
    *,
    is_iid: bool,
) -> str:
    """Return the name of the graph.

    Args:
        given: The options that are set. `--degree` and `--base-k` select their graph.
        resumed: The graph of the checkpoint from which the run resumes. It is kept if it is one of the three and the options allow it.
    """
    if given.get("degree") is not None or method.redraws_graph:
        return "random-regular"
    if str(given.get("base_k", 1)) != "1":  # config files may contain the default, which must not cause a conflict
        return "base"
    if peers == 1 or _needs_ring(wire_dtype, method):
        return "ring"
    if "base_k" in given:
        return "base"
    if resumed in ("ring", "base", "random-regular"):
        return str(resumed)
    if peers <= MAX_RING_PEERS:
        return "ring"
    return "base" if peers <= MAX_BASE_PEERS and is_iid else "random-regular"


def _needs_ring(wire_dtype: str | None, method: DPSGDOptions) -> bool:
    """Return whether the options keep a copy of the model for each edge, or need several neighbours in each round."""
    keeps_replicas = wire_dtype is not None and WireDtype.parse(wire_dtype).keeps_replicas
    return keeps_replicas or method.clipped_gossip is not None
