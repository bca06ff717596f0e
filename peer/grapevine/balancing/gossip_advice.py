"""Explains why D-PSGD and MATCHA learn more slowly than their throughput suggests, for tasks and scripts alike.

Their peers do not wait for a slow edge, so no idle time shows it. Neither does it show a learning rate that is too small for the global
batch. bench/gossip_advice.py measures the fixes. Larger batches do not help: an edge needs fewer rounds, but as many seconds.
"""

import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from grapevine.options.plan import MAX_DRIFT_ROUNDS, Workload, resolve
from grapevine.options.request import MIXING_GRADIENTS

#: An edge that exchanges a model in fewer rounds costs little, and the delays of a busy host can cause them.
MANY_ROUNDS: Final = 8
#: A smaller factor for the learning rate is not worth a message.
MIN_FACTOR: Final = 1.5
#: The algorithms for which `--wire-dtype int8` is an option, and those that refuse `--local-steps`.
_WITH_INT8: Final = ("ring-all-reduce", "dpsgd", "matcha", "slowmo", "diloco")
_WITHOUT_LOCAL_STEPS: Final = ("qg-dsgdm", "gradient-tracking", "async-sgd", "ad-psgd", "relay")


class SlowEdge(NamedTuple):
    """The edge of a peer that needs the most rounds to exchange a model.

    Attributes:
        cause: What limits its slices: "link", "cpu" for that of this peer, or "neighbor" for the CPU of the other end. "late" if its
            exchanges take many rounds each, or "latency" if the round trip causes that. "host" if both ends share a host.
        momentum: The outer momentum of its last exchange.
    """

    peer: int
    neighbor: int
    rounds: float
    cause: str
    momentum: float = 0.0


def edge_advice(edge: SlowEdge | None, options: Mapping[str, Any]) -> str:
    """Return a message with the bottleneck of an edge and its fix, or "" if the edge costs little.

    Args:
        options: The options of the run, by name. Missing ones have their defaults.
    """
    if edge is None or edge.rounds < MANY_ROUNDS or options.get("algorithm") not in MIXING_GRADIENTS:
        return ""
    cause, fix = _cause_and_fix(edge, options)
    return f"{_ends(edge)} need {edge.rounds:.0f} rounds to exchange a model, limited by {cause}; {fix}"


def non_iid_warning(edge: SlowEdge, options: Mapping[str, Any], *, corrects_drift: bool) -> str:
    """Return the warning about a slow edge in a run with non-IID data. bench/uplinks.py measures such runs."""
    (cause, fix), steps = _cause_and_fix(edge, options), edge.rounds * options.get("local_steps", 1)
    is_off = corrects_drift and edge.rounds > MAX_DRIFT_ROUNDS
    return (
        f"the data are non-IID, and {_ends(edge)} need {steps:.0f} steps to exchange a model, limited by {cause}"
        f"{', so their drift correction is off' * is_off}. With strongly skewed labels, one machine with all data learns faster. "
        f"Shuffle the data among the peers, train fewer parameters, or {fix}"
    )


def _ends(edge: SlowEdge) -> str:
    return f"peers {min(edge.peer, edge.neighbor)} and {max(edge.peer, edge.neighbor)}"


def _cause_and_fix(edge: SlowEdge, options: Mapping[str, Any]) -> tuple[str, str]:
    cause, fix = "the bandwidth", "use a faster link"
    if edge.cause in ("cpu", "neighbor"):
        cause = f"the CPU of peer {edge.peer if edge.cause == 'cpu' else edge.neighbor}"
        fix = "keep a core free for its daemon if it trains on a GPU"
    elif edge.cause == "host":
        cause, fix = "their busy host", "run fewer peers on it"
    elif edge.cause == "latency":
        cause, fix = "the latency", "choose a --topology that connects nearby peers"
    elif edge.cause == "late":
        cause = "the link"
        if options.get("mixing_order", "auto") != "auto" and not options.get("clipped_gossip"):
            fix = "leave out --mixing-order to send slices"
    elif options.get("wire_dtype") in ("fp32", "bf16", "fp16"):
        fix = f"leave out {'--full-precision' if options.get('full_precision') else '--wire-dtype'} to send quantized slices"
    return cause, fix


def traffic_fixes(options: Mapping[str, Any]) -> list[str]:
    """Return the ways to send less. Leave out options that are set already, and those that the other options rule out.

    Args:
        options: The options of the run, by name. Missing ones have their defaults.
    """
    algorithm = options.get("algorithm")
    needs_gradients = options.get("compress") or options.get("mix_gradients") or options.get("weighting") == "relative"
    fixes = ["larger batches" if needs_gradients or algorithm in _WITHOUT_LOCAL_STEPS else "more --local-steps"]
    is_ruled_out = any(map(options.get, ("full_precision", "compress", "clipped_gossip", "random_graph_every")))
    if algorithm in _WITH_INT8 and options.get("wire_dtype") in (None, "fp32", "bf16", "fp16") and not is_ruled_out:
        fixes.append("--wire-dtype int8")
    return fixes


def scaling_advice(num_batches: float, options: Mapping[str, Any], edge: SlowEdge | None) -> str:
    """Return the message for a run that has no factor of the rate only because of its optimizer, or "" if a factor would be small.

    Args:
        num_batches: How many batches all peers compute in a round.
        options: The options of the run, by name. Missing ones have their defaults. The caller checks the optimizer.
        edge: The slowest one.
    """
    with_scaling = resolve(options, Workload(normalizes_steps=True)).scale_lr
    if not with_scaling or edge_advice(edge, options) or round(math.sqrt(num_batches), 1) < MIN_FACTOR:
        return ""
    return (
        f"the global batch is {num_batches:.1f} times that of a peer; "
        "--scale-lr raises the learning rate to match, which can make this optimizer diverge with large batches"
    )
