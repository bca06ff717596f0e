"""Select the algorithm of a task or a script whose user has named none, and state the option that has caused it.

This is the first step of a plan (plan.py). It reads unvalidated options, because the algorithm decides which options exist.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from grapevine.options.methods import METHODS, DPSGDOptions
from grapevine.options.plan import stated
from grapevine.options.plug_ins import is_plug_in
from grapevine.options.request import SHARED_BATCH
from grapevine_topology import VARYING

#: With one of these options, the sites of a script mix with their neighbours instead of all sites.
_OF_GRAPHS: Final = {
    "topology",
    "random_graph_every",
    "consensus_step",
    "max_staleness",
    "clipped_gossip",
    "mixing_order",
    "correct_drift",
}


class Selection(NamedTuple):
    """An algorithm, and why it is selected. The reason is empty if the algorithm is set, or is the default."""

    algorithm: str
    reason: str = ""


def select_for_task(given: Mapping[str, object]) -> Selection:
    """Return the algorithm of a task: `dpsgd` with a graph or an option of rounds, and otherwise `shared-batch`."""
    if "algorithm" in given:
        return Selection(str(given["algorithm"]))
    if cause := next(_needing_rounds(given), None):
        return Selection("dpsgd", stated(cause, given[cause]))
    if "topology" in given:
        return Selection("dpsgd", stated("topology", given["topology"]))
    return Selection(SHARED_BATCH)


def is_selected_by_graph(given: Mapping[str, object]) -> bool:
    """Return whether a fixed graph is the only one of these options that selects the algorithm of a task."""
    return "topology" in given and "algorithm" not in given and not any(_needing_rounds(given))


def select_for_script(given: Mapping[str, object]) -> Selection:
    """Return the algorithm of a script."""
    if "algorithm" in given:
        return Selection(str(given["algorithm"]))
    if given.get("partition") == "own" and not given.keys() & _OF_GRAPHS:
        return Selection("ring-all-reduce", stated("partition", "own"))  # it is closest to one machine on non-IID data
    causes = (name for name in _needing_rounds(given) if name not in ("local_steps", "mix_gradients", "mix_moments"))
    if cause := "topology" if "topology" in given else next(causes, None):
        return Selection("dpsgd", stated(cause, given[cause]))
    if str(given.get("local_steps", 1)) != "1":
        return Selection("diloco", stated("local_steps", given["local_steps"]))
    return Selection(SHARED_BATCH)


def _needing_rounds(given: Mapping[str, object]) -> Iterator[str]:
    """Yield the options whose values neither shared-batch nor relay supports."""
    for name, supported in (("closing", "none"), ("in_flight", "carry"), ("wire_dtype", "fp32")):
        if given.get(name) not in (None, supported):
            yield name
    if (topology := given.get("topology", "complete")) in VARYING or is_plug_in(topology):
        yield "topology"
    # --outer-momentum is above all an option of the algorithms with local steps.
    for name in (each for each in DPSGDOptions.model_fields if each in given and each != "outer_momentum"):
        defaults = (kind.model_fields[name].default for kind in METHODS.values() if name in kind.model_fields)
        if str(given[name]).lower() not in (str(default).lower() for default in defaults):
            yield name
