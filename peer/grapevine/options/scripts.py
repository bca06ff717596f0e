"""Check the options of a script's run, and add the defaults for scripts. `grapevine run` and `grapevine.join` both use this module.

config.py has the declarations of the options. A script gets them from its command or call, and from a config file. It gets none from the
environment: there, GRAPEVINE_PEERS, RANK and so on are meant for tasks and for other launchers.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, Final

from grapevine.options.config import (
    CHOICE_OPTIONS,
    DECLARED,
    OF_REQUEST,
    OPTIONS,
    SCRIPT,
    Config,
    check_option,
    declared,
    flag,
    options_in,
    parsed,
    validated,
)
from grapevine.options.interfaces import GOSSIP, RUN
from grapevine.options.launching import Launch
from grapevine.options.methods import LocalStepsOptions
from grapevine.options.plan import TYPED, Origins, Workload, resolve
from grapevine.options.plug_ins import is_plug_in, overridden
from grapevine.options.request import MIN_BATCH_NORM, MIXING_GRADIENTS, SHARED_BATCH, SLOTS, ClusterRequest
from grapevine.options.selection import select_for_script
from grapevine.options.sources import OPEN_DEFAULTS, default_preset, from_file, naming_file
from grapevine.options.topology_file import static_graph
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_PEERS, check_sizes
from grapevine_topology import VARYING, TopologyError, build_varying

#: These options of all runs have no effect on a script with shared-batch.
_OF_GOSSIP: Final = (
    *("peers", "seed", "topology", "wire_dtype", "closing", "round_timeout", "in_flight", "weighting"),
    *("quarantine", "algorithm_options", "topology_options"),
)
#: The options that are fields of a request, and not in its `options`. With gossip, a peer would refuse --whole-batches.
_FIELDS: Final = (*OF_REQUEST, "whole_batches", "mix_gradients", "listen", "run", "resume_changed")
#: The fields of a request that a site gets with an invitation.
SHARED_BY_SITES: Final = ("mix_gradients", "full_precision")
_OF_SITES: Final = ("site_steps", "keep_training", "trust_optimizer", "freeze_batch_norm")

_OWN_STEP: Final = "applies the gradients itself, but a script has its own optimizer; use dpsgd"
#: The algorithms that can't work with the optimizer of a script, and why.
REFUSED: Final = {
    "qg-dsgdm": _OWN_STEP,
    "gradient-tracking": _OWN_STEP,
    "async-sgd": "has one optimizer on its parameter server, but each script has its own; use ad-psgd or sync-sgd",
}
#: These algorithms average all connected peers, so a run can have empty slots.
OPEN_SIZE: Final = ("ring-all-reduce", "slowmo", "diloco")
#: What --local-steps means without other options of rounds. DiLoCo's own momentum is made for hundreds of steps, and unstable with a few.
LOCAL_STEPS: Final = {"algorithm": "diloco", "outer_lr": 1.0, "outer_momentum": 0.5, "closing": "deadline"}
#: The default of --start-timeout, and that of a run that needs specific peers: all sites, or --min-peers for a graph.
START_SECONDS, PATIENT_SECONDS = 120.0, 600.0
_NO_TASK: Final = {"task": SCRIPT, "batch_size": 1, "chunks": 1}


def has_open_size(algorithm: str, partition: object) -> bool:
    """Return whether a gossip run of scripts can begin with any number of peers. No site with its own data should begin alone."""
    return algorithm in OPEN_SIZE and partition != "own"


@dataclass(frozen=True, slots=True)
class ScriptOptions:
    """The validated options of a script, before the size of its cluster is known.

    Attributes:
        given: The options that the user set, as JSON values.
        implied: The algorithm, and the defaults that follow from `given`.
    """

    given: Mapping[str, Any]
    implied: Mapping[str, Any]
    origins: Origins

    @property
    def is_gossip(self) -> bool:
        return bool(self.implied["algorithm"] != SHARED_BATCH)

    @property
    def splits_loader(self) -> bool:
        return self.is_gossip or bool(self.given.get("whole_batches")) or self.given.get("split") == "loader"

    def request(
        self,
        addresses: Sequence[str],
        *,
        num_loops: int = 1,
        total: int | None = None,
        is_open: bool = True,
        grows: bool = False,
    ) -> ClusterRequest:
        """Return the settings with which the script joins a cluster. Raise ConfigError.

        Args:
            total: The world size, if the launcher knows it.
            is_open: Whether other hosts can join.
            grows: Whether they join with an invitation, so that the run begins with one peer.
        """
        given = self.given
        preset = OPEN_DEFAULTS["preset"] if grows else default_preset(addresses)
        options = {**_NO_TASK, "preset": preset, **self.implied, **_of_config(given)}
        if self.is_gossip:
            options = ({"peers": 1} if grows else self._size(total, is_open=is_open)) | options
            if is_open and _has_only_local_steps(given, options["algorithm"]) and not given.get("full_precision"):
                options.setdefault("wire_dtype", "int8")
            if given.get("full_precision") and options["algorithm"] in MIXING_GRADIENTS:
                options.setdefault("wire_dtype", "fp32")  # otherwise their slices could be quantized
            config = validated(options)
            _check_graph(config)
            options |= {"local_steps": config.local_steps} if isinstance(config.method, LocalStepsOptions) else {}
        elif "start_timeout" in given and not is_open:
            raise ConfigError("--start-timeout: with shared-batch, this option needs several hosts; leave it out")
        else:
            options = {"peers": SLOTS, "min_peers": total or 1, **options}
        return ClusterRequest(
            list(addresses),
            options,
            num_loops=num_loops,
            option_sources=self.origins.sources,
            selection=self.origins.selection,
            is_patient=is_open and total is None and "start_timeout" not in given,
            **{name: given[name] for name in _FIELDS if name in given},
        )

    def _size(self, total: int | None, *, is_open: bool) -> dict[str, int]:
        """Return the defaults for the number of peers of a gossip run."""
        algorithm, peers = self.implied["algorithm"], self.given.get("peers")
        if peers is not None and not is_open and peers != total:
            raise ConfigError(f"--peers: without --join, all peers run on this host; write --local {peers}")
        if (size := peers or total or 0) > 1:
            return {"peers": size}
        if has_open_size(algorithm, self.given.get("partition")):
            return {"peers": max(SLOTS, self.given.get("min_peers", 1)), "min_peers": 1}
        if size:
            raise ConfigError(
                f"--algorithm: {algorithm} needs at least 2 processes; add --local 2, or --join with --peers"
            )
        if self.given.get("min_peers", 1) > 1:
            return {"peers": self.given["min_peers"]}
        who = "--partition own" if algorithm in OPEN_SIZE else f"the graph of {algorithm}"
        raise ConfigError(f"--peers: {who} needs the total number of peers; add --peers N")


def read_options(
    typed: Mapping[str, Any], file: Path | None = None, *, counts_peers: bool = False, interface: str = RUN
) -> ScriptOptions:
    """Return the options of a script, without those of `Launch`. Raise ConfigError if one is invalid, or would have no effect.

    Args:
        typed: The options from the command line or a call. None means not set.
        counts_peers: Whether the launcher knows the world size.
    """
    typed = {name: value for name, value in typed.items() if value is not None}
    check_sizes(typed)
    values = from_file(file, DECLARED) if file else {}
    in_file = {name: value for name, value in values.items() if name not in typed}
    given = overridden(values, typed)
    # `grapevine init` writes these values, so they are no error where they have no effect.
    unchanged = {name for name in in_file if name in OPTIONS and _is_default(name, in_file[name])}
    known = options_in(interface)
    for name, value in [*given.items()]:
        is_idle = (name == "checkpoint_every" and "checkpoint" not in given) or (name == "peers" and counts_peers)
        is_default = name in unchanged or (name in OF_REQUEST and value == declared(name).default)
        is_implied = (
            interface == GOSSIP and name in in_file and (name, value) in (("split", "loader"), ("whole_batches", True))
        )
        if is_implied or (is_default and (is_idle or name not in known or name in ("listen", "run"))):
            del given[name]
    with naming_file(file, in_file):
        for name in given:
            check_option(name, interface)
        if interface == GOSSIP:
            given = {"algorithm": "dpsgd", **given, "whole_batches": True}
        given = {name: value for name, value in given.items() if name not in Launch._fields}
        return _checked(given, unchanged, given.keys() - in_file.keys())


def _checked(given: dict[str, Any], unchanged: set[str], typed: Collection[str]) -> ScriptOptions:
    given |= {name: parsed(name, given[name]) for name in given if name in (*OF_REQUEST, "mix_gradients")}
    algorithm, reason = select_for_script(given)
    implied = _script_defaults(given, algorithm)
    is_gossip = algorithm != SHARED_BATCH
    if "checkpoint" not in given:
        for name in ("resume_changed", "checkpoint_every"):
            if given.get(name, False) is not False:
                raise ConfigError(f"{flag(name)}: this option needs --checkpoint FOLDER")
    config = validated({"peers": MAX_PEERS, **_NO_TASK, **implied, **_of_config(given)})
    own = validated(
        {name: given[name] for name in ("whole_batches", "listen", "run", "resume_changed") if name in given}
    )
    values = config.model_dump(mode="json") | own.model_dump(mode="json", exclude_unset=True)
    given |= {name: values[name] for name in given if name in values and name != "mix_gradients"}
    if "checkpoint" in given:
        given["checkpoint"] = os.path.abspath(given["checkpoint"])
    # `--topology ring --budget 0.5` is an error, because dpsgd has no budget. Every algorithm accepts --local-steps 1.
    misplaced = config.misplaced(
        given.keys() - unchanged - ({"local_steps"} if given.get("local_steps") == 1 else set())
    )
    conflicts = _gossip_conflicts(config, given) if is_gossip else _shared_conflicts(given, unchanged)
    if message := next(chain(_refusals(config, given), misplaced.values(), conflicts), None):
        raise ConfigError(message)
    if is_gossip and ("loss_reduction" in given or ("whole_batches" in typed and not given["whole_batches"])):
        given["split"] = "loader"
    has_effect = {*_FIELDS, *config.options_in_effect()} - {*(() if is_gossip else _OF_GOSSIP)}
    given = {name: value for name, value in given.items() if name in has_effect}
    if not is_gossip and "start_timeout" in unchanged:
        del given["start_timeout"]
    return ScriptOptions(given, implied, Origins({name: TYPED if name in typed else "file" for name in given}, reason))


def _script_defaults(given: Mapping[str, Any], algorithm: str) -> dict[str, Any]:
    """Return the algorithm, and its defaults for scripts that do not depend on the cluster."""
    has_own_data = given.get("partition") == "own"
    implied: dict[str, Any] = {**LOCAL_STEPS} if _has_only_local_steps(given, algorithm) else {"algorithm": algorithm}
    if algorithm != SHARED_BATCH:
        implied["weighting"] = "peers" if algorithm == "relay" else "samples"
        is_needed = has_own_data or ("min_peers" in given and algorithm not in OPEN_SIZE)
        implied["start_timeout"] = PATIENT_SECONDS if is_needed else START_SECONDS
    has_local_steps = str(given.get("local_steps", 1)) != "1" or algorithm in ("slowmo", "diloco", "noloco")
    # In a single round without a site, the model can forget it.
    if has_own_data and (has_local_steps or algorithm == "ring-all-reduce"):
        implied["closing"] = "barrier"
    return implied


def _has_only_local_steps(given: Mapping[str, Any], algorithm: str) -> bool:
    """Return whether --local-steps has selected the algorithm."""
    return "algorithm" not in given and algorithm == LOCAL_STEPS["algorithm"]


def _refusals(config: Config, given: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error message for each value that no script can have."""
    if config.algorithm in REFUSED:
        yield f"--algorithm: {config.algorithm} {REFUSED[config.algorithm]}"
    if config.in_flight == "redo":
        yield "--in-flight: a step of a script can't be undone, so redo is impossible; use carry or drain"
    if config.partition not in ("iid", "own"):
        needs = "a task" if config.partition == "iid-fixed" else "the labels of a task"
        yield f"--partition: {config.partition} needs {needs}; use iid, or own with a dataset on each peer"
    if "loss_reduction" in given:
        yield from _loss_reduction_conflicts(config, given)
    if "mix_gradients" in given and (config.algorithm not in MIXING_GRADIENTS or config.local_steps > 1):
        yield "--mix-gradients: only dpsgd and matcha without --local-steps have this choice; leave it out"
    if given.get("mix_moments"):
        options = {**config.model_dump(), "mix_gradients": given.get("mix_gradients")}
        if not (moments := resolve(options, Workload(is_script=True, is_adam=True)).mix_moments):
            yield f"--mix-moments: this option has no effect, because {moments.reason}; leave it out"
    if given.get("mix_gradients") and (
        conflict := config.method.model_copy(update={"mix_gradients": True}).conflict(config)
    ):
        yield conflict
    if config.weighting == "relative":
        yield "--weighting: relative is for tasks; for a script, samples has the same effect"
    for name in _OF_SITES:
        if given.get(name) and config.partition != "own":
            yield f"{flag(name)}: this option needs --partition own"
    if given.get("trusted_network") and config.partition == "own":
        yield "--trusted-network: with --partition own, updates are always encrypted; leave it out"
    if given.get("trusted_network") and given.get("compress"):
        yield "--trusted-network: this option has no effect with --compress; leave one of the two out"
    if given.get("compress") and given.get("full_precision"):
        yield "--full-precision: --compress quantizes the gradients; leave one of the two out"


def _loss_reduction_conflicts(config: Config, given: Mapping[str, Any]) -> Iterator[str]:
    if given.get("whole_batches") or config.partition == "own":
        yield "--loss-reduction: this option has no effect if each peer computes full batches; leave it out"
    if config.algorithm == SHARED_BATCH and given.get("split") != "loader":
        yield "--loss-reduction: this option needs --split loader"


def _gossip_conflicts(config: Config, given: Mapping[str, Any]) -> Iterator[str]:
    cause = "--local-steps" if _has_only_local_steps(given, config.algorithm) else f"--algorithm {config.algorithm}"
    yield from _loader_conflicts(given, cause)
    wire_dtype = config.wire_dtype or ("int8" if config.algorithm == "choco-sgd" else "fp32")
    if given.get("full_precision") and wire_dtype != "fp32":
        lossy = f"--wire-dtype {wire_dtype}" if config.wire_dtype else cause
        yield f"--full-precision: {lossy} uses lossy compression; leave one of the two out"
    if config.compression and wire_dtype != "fp32":
        yield "--wire-dtype: --compress already quantizes to int8; leave one of the two out"
    if config.partition == "own" and config.algorithm == "al-dsgd":
        yield "--algorithm: al-dsgd sends the loss to the neighbours, but --partition own keeps it private; use dpsgd"


def _shared_conflicts(given: Mapping[str, Any], unchanged: set[str]) -> Iterator[str]:
    fix = "leave it out, or choose a gossip algorithm, for instance --algorithm dpsgd"
    for name in given:
        if name in _OF_GOSSIP and name not in unchanged:
            yield f"{flag(name)}: this option has no effect on a script with shared-batch; {fix}"
    if given.get("partition") == "own":
        yield f"--partition: with shared-batch, all peers need the same data; {fix}"
    if "compress_ratio" in given.keys() - unchanged and not given.get("compress"):
        yield "--compress-ratio: this option needs --compress"
    if given.get("min_peers", 1) > SLOTS:
        yield f"--min-peers: a cluster has at most {SLOTS} peers with shared-batch, not {given['min_peers']}"
    if given.get("whole_batches") or given.get("split") == "loader":
        yield from _loader_conflicts(given, "--whole-batches" if given.get("whole_batches") else "--split loader")
        if given.get("tracing"):
            yield "--tracing: loader sharding records no spans; leave it out"


def _loader_conflicts(given: Mapping[str, Any], cause: str) -> Iterator[str]:
    """Yield an error message for each option that conflicts with loader sharding, which the flag `cause` enabled."""
    if given.get("split") == "calls":
        yield f"{cause}: this option needs --split loader or whole batches, not --split calls"
    for name in ("trusted_network", "reload_data"):
        if given.get(name):
            yield f"{flag(name)}: this option has no effect with {cause}; leave it out"
    if given.get("min_batch_norm", MIN_BATCH_NORM) != MIN_BATCH_NORM:
        yield f"--min-batch-norm: this option has no effect with {cause}; leave it out"


def _check_graph(config: Config) -> None:
    """Raise ConfigError for the errors of a method and its graph that can be found without torch. The daemon finds the others."""
    if (message := config.method.conflict(config)) is not None:
        raise ConfigError(message)
    if is_plug_in(config.topology):  # its module may import torch
        return
    graph = config.options_of("topology")
    try:
        if config.topology in VARYING:
            build_varying(config.topology, config.peers, seed=config.seed, k=graph.get("base_k"))
        else:
            static_graph(config, config.peers)
    except TopologyError as error:
        raise ConfigError(str(error)) from None


def _of_config(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the config of a peer gets."""
    return {name: value for name, value in given.items() if name not in _FIELDS}


def _is_default(name: str, value: object) -> bool:
    if name in CHOICE_OPTIONS:
        return CHOICE_OPTIONS[name].is_default(value)
    return bool((tuple(value) if isinstance(value, list) else value) == declared(name).default)
