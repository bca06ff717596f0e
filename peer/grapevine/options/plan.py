"""Resolve the options and the workload of a run to a `TrainingPlan`, which states what the run does, and why.

`FEATURES` lists what each feature requires. The round, the report and docs/reference/algorithms.md all follow from this table.
selection.py selects the algorithm before, because the other defaults depend on it. Scripts load this module, so it imports neither
pydantic nor torch.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from grapevine.options.request import MIXING_GRADIENTS, SHARED_BATCH, ClusterRequest

#: The source of an option that the user has typed, and that of an option that nobody has set.
TYPED, DEFAULT = "command line", "default"
#: The source of the options that `grapevine peer` sets when it opens a run.
OPEN: Final = "open run"
#: The drift correction is off on an edge that needs more rounds to exchange a model. It would decay between two exchanges.
MAX_DRIFT_ROUNDS: Final = 50


class Choice(NamedTuple):
    """One decision of a plan. It is true if its value is.

    Attributes:
        reason: Why a feature is off, or why Grapevine has selected the value. Otherwise empty.
        source: Where the deciding option was set, as in `Origins.sources`.
    """

    value: bool | str
    reason: str = ""
    source: str = DEFAULT

    def __bool__(self) -> bool:
        return bool(self.value)


class Workload(NamedTuple):
    """What a plan needs to know about the task or script.

    Attributes:
        is_sgd: Whether all optimizers of a script are SGD, with or without momentum.
        is_adam: Whether there are adaptive optimizers, and all are Adam or AdamW. A task needs only one of these.
        shares_parameters: Whether a parameter has several of these Adams.
        is_opaque: Whether an optimizer must step with its local gradients, which must not leave the peer.
        fits_device: Whether an accelerator can hold the peer's model.
        normalizes_steps: Whether all optimizers are Adam, AdamW or Muon, whose steps do not grow with the gradient.
        has_whole_batches: Whether each peer of a script computes batches of its own, instead of shards.
        is_schedule_free: Whether an adaptive optimizer returns the mean of its steps in `eval()`.
    """

    is_script: bool = False
    is_sgd: bool = False
    is_adam: bool = False
    shares_parameters: bool = False
    is_opaque: bool = False
    fits_device: bool = False
    normalizes_steps: bool = False
    has_whole_batches: bool = False
    is_schedule_free: bool = False


class Traits(NamedTuple):
    """The class attributes of the algorithm on which a plan depends. The defaults are those of D-PSGD."""

    tolerates_staleness: bool = True
    steps_locally: bool = False


@dataclass(frozen=True, slots=True)
class Origins:
    """Where the options come from. Two configs with the same values are equal, whatever their origins are.

    Attributes:
        sources: For each option that is set: "command line", "environment", "file", "task", "open run", or "given" by the cluster
            or a program.
        selection: Why Grapevine has selected the algorithm. Empty if the algorithm is set, or is the default.
    """

    sources: Mapping[str, str] = field(default_factory=dict, compare=False)
    selection: str = field(default="", compare=False)

    def of(self, option: str) -> str:
        return self.sources.get(option, DEFAULT)


class Facts(NamedTuple):
    """The input of the requirements: the workload, the traits, and the options. An absent option has the default in this class."""

    workload: Workload
    traits: Traits
    algorithm: str = SHARED_BATCH
    closing: str = "first"
    partition: str = "iid"
    weighting: str = "peers"
    preset: str = "local"
    mixing_order: str = "auto"
    wire_dtype: str | None = None
    local_steps: int = 1
    chunks: int = 0
    max_staleness: int | None = None
    clipped_gossip: int | None = None
    mix_gradients: bool | None = None
    mix_moments: bool = True
    correct_drift: bool = True
    outer_momentum: float | None = None
    scale_lr: bool | None = None
    random_graph_every: int = 0
    compress: bool = False
    checkpoint: object = None

    @property
    def is_iid(self) -> bool:
        return has_iid_data(self.partition, shares_batches=self.algorithm == SHARED_BATCH)


def has_iid_data(partition: object, *, shares_batches: bool) -> bool:
    """Return whether one peer's samples can replace those of another. In a shared batch, they must be the very same samples."""
    return partition == "iid" or (partition == "iid-fixed" and not shares_batches)


class Requirement(NamedTuple):
    """A condition for a feature.

    Attributes:
        text: The condition, for the manual.
        option: The option that decides it, or "" if the workload does.
        reason: Why it does not hold. The default states the value of `option`.
        scope: The runs to which it applies, for the manual. Empty for all.
    """

    text: str
    option: str
    holds: Callable[[Facts], object]
    reason: str = ""
    scope: str = ""

    def unless(self, is_exempt: Callable[[Facts], object], scope: str) -> Requirement:
        """Return a requirement that applies only within the `scope`."""
        return self._replace(scope=scope, holds=lambda run: is_exempt(run) or self.holds(run))


class Feature(NamedTuple):
    """A feature is on if all its requirements hold. Otherwise the first one that fails is the reason.

    Attributes:
        option: The option that asks for it, if there is one.
        edges: The edges to which it is limited, if the run measures which these are.
    """

    title: str
    option: str
    requirements: tuple[Requirement, ...]
    edges: str = ""


def _script_default(requirement: Requirement) -> Requirement:
    return requirement.unless(lambda run: run.mix_gradients, "without `--mix-gradients`")


def _script_default_with_iid_data(requirement: Requirement) -> Requirement:
    return requirement.unless(lambda run: run.mix_gradients or not run.is_iid, "without `--mix-gradients`, on IID data")


_DECENTRALIZED = Requirement("`dpsgd` or `matcha`", "algorithm", lambda run: run.algorithm in MIXING_GRADIENTS)
_TASK = Requirement("a task", "", lambda run: not run.workload.is_script, "a script steps its own optimizer")
_IID_SCRIPT = Requirement("IID data", "partition", lambda run: run.is_iid).unless(_TASK.holds, "for a script")
_NO_SHARDS = Requirement(
    "no `--split loader`",
    "split",
    lambda run: run.workload.has_whole_batches or not run.workload.is_script,
    "the learning rate of the script is that of the global batch",
)
_ONE_STEP = Requirement("no `--local-steps`", "local_steps", lambda run: run.local_steps == 1)
_NO_OUTER_STEP = Requirement("no outer optimizer", "algorithm", lambda run: not run.traits.steps_locally)
_NON_IID = Requirement("non-IID data", "partition", lambda run: not run.is_iid)
# ClippedGossip needs the distances of whole models, and limits nothing else.
_NO_CLIPPING = Requirement("no `--clipped-gossip`", "clipped_gossip", lambda run: not run.clipped_gossip)
# Gradients or moments would be many times as large as the model's payload, and the replicas lag too much for a drift correction.
_DENSE = Requirement("no `--wire-dtype top-k`", "wire_dtype", lambda run: not str(run.wire_dtype).startswith("top-k"))
_NO_WIRE_DTYPE = Requirement("no `--wire-dtype`", "wire_dtype", lambda run: run.wire_dtype is None)
_NOT_OPAQUE = Requirement(
    "an optimizer whose gradients may leave the peer",
    "",
    lambda run: not run.workload.is_opaque,
    "the optimizer needs its local gradients",
)
_OWN_GRADIENTS = Requirement(
    "no mixed gradients", "mix_gradients", lambda run: _failed(_GRADIENTS, run), "gradients are mixed"
)
_NO_WAITING = (
    Requirement("no `--closing barrier`", "closing", lambda run: run.closing != "barrier"),
    Requirement("no `--max-staleness 0`", "max_staleness", lambda run: run.max_staleness != 0),
)
_SLICES = (
    _DECENTRALIZED,
    Requirement("`--mixing-order auto`", "mixing_order", lambda run: run.mixing_order == "auto"),
    *_NO_WAITING,
    _NO_CLIPPING,
)
_GRADIENTS: tuple[Requirement, ...] = (
    _DECENTRALIZED,
    Requirement(
        "`--mix-gradients`, or a script or schedule-free optimizer without `--no-mix-gradients`",
        "mix_gradients",
        lambda run: (
            (run.workload.is_script or run.workload.is_schedule_free)
            if run.mix_gradients is None
            else run.mix_gradients
        ),
    ),
    _ONE_STEP,
    _NO_CLIPPING,
    Requirement("no `--mixing-order step-first`", "mixing_order", lambda run: run.mixing_order != "step-first"),
    _NOT_OPAQUE,
    # The steps of SGD are linear in the gradients, so mixing the models averages them already.
    _script_default(Requirement("not only SGD", "", lambda run: not run.workload.is_sgd, "the optimizer is SGD")),
    _script_default(_DENSE),
    # With IID data, the second moments of Adam agree by themselves, and the second wait costs more than it gains.
    _script_default_with_iid_data(
        Requirement("neither Adam nor AdamW", "", lambda run: not run.workload.is_adam, "Adam has IID data")
    ),
    # Like a task, it would have to wait for them in each step, and their agreement would hide how far its rate can be raised.
    # A schedule-free optimizer returns the mean of its steps, and loses most if a site's own gradients normalize these.
    _script_default_with_iid_data(
        Requirement(
            "`--closing barrier`, `--split loader` or a schedule-free optimizer",
            "",
            lambda run: not run.workload.has_whole_batches or run.closing == "barrier" or run.workload.is_schedule_free,
            "the sites have IID data",
        )
    ),
    # These options show that traffic matters.
    _script_default_with_iid_data(Requirement("not `matcha`", "algorithm", lambda run: run.algorithm != "matcha")),
    _script_default_with_iid_data(Requirement("no `--preset wan`", "preset", lambda run: run.preset != "wan")),
    _script_default_with_iid_data(
        Requirement("no `--wire-dtype` but `fp32`", "wire_dtype", lambda run: run.wire_dtype in (None, "fp32"))
    ),
)
_MOMENTS = (
    _DECENTRALIZED,
    Requirement("no `--no-mix-moments`", "mix_moments", lambda run: run.mix_moments),
    _NON_IID,
    Requirement("Adam or AdamW", "", lambda run: run.workload.is_adam, "the optimizer is not torch's Adam or AdamW"),
    Requirement(
        "one Adam for each parameter", "", lambda run: not run.workload.shares_parameters, "a parameter has two Adams"
    ),
    _ONE_STEP,  # the optimizer would have seen gradients that the quarantine has not limited
    _NO_CLIPPING,
    _DENSE,
    _NOT_OPAQUE,
    Requirement(
        "no `--mix-gradients`, nor a script's `--no-mix-gradients`",
        "mix_gradients",
        lambda run: run.mix_gradients is None if run.workload.is_script else _failed(_GRADIENTS, run),
    ),
)
_DRIFT = (
    _DECENTRALIZED,
    Requirement("no `--no-correct-drift`", "correct_drift", lambda run: run.correct_drift),
    _NON_IID,
    *_SLICES[1:],  # the other options select the papers' algorithms
    _DENSE,
)
#: The algorithms whose mixing works with unequal masses (gossip/core/run_weights.py).
_WITH_MASSES: Final = ("dpsgd", "matcha", "choco-sgd", "qg-dsgdm")
#: The algorithms that have `--weighting relative`, and the others in which a partial batch can count.
WITH_RELATIVE_WEIGHTS: Final = (*_WITH_MASSES, "ring-all-reduce", "gradient-tracking", "al-dsgd")
_WITH_PARTIAL_BATCHES: Final = (*WITH_RELATIVE_WEIGHTS, "sync-sgd", "slowmo", "diloco", "noloco")
_HAS_WEIGHTS = (
    Requirement("not `relay`", "algorithm", lambda run: run.algorithm != "relay"),
    Requirement(
        "not `shared-batch` on IID data", "algorithm", lambda run: run.algorithm != SHARED_BATCH or not run.is_iid
    ),
)

#: The features, by their attribute in `TrainingPlan`.
FEATURES: Final[Mapping[str, Feature]] = {
    "carried_exchanges": Feature(
        "carried exchanges",
        "max_staleness",
        (
            Requirement(
                "`dpsgd`, `matcha`, `choco-sgd`, or a plug-in that tolerates staleness",
                "algorithm",
                lambda run: run.traits.tolerates_staleness,
            ),
            *_NO_WAITING,
        ),
    ),
    "slices": Feature("slices", "mixing_order", _SLICES),
    "quantization": Feature(
        "automatic quantization",
        "",
        (
            *(each.unless(lambda run: run.algorithm == SHARED_BATCH, "except with `shared-batch`") for each in _SLICES),
            _NO_WIRE_DTYPE,
        ),
    ),
    "mix_during_computation": Feature(
        "mixing during the computation",
        "",
        (*_SLICES, _OWN_GRADIENTS, _ONE_STEP.unless(lambda run: run.workload.is_script, "for a task")),
    ),
    "mix_gradients": Feature("mixed gradients", "mix_gradients", _GRADIENTS, "fast edges"),
    "mix_moments": Feature("mixed moments", "mix_moments", _MOMENTS),
    "correct_drift": Feature(
        "drift correction",
        "correct_drift",
        _DRIFT,
        f"edges that exchange a model within {MAX_DRIFT_ROUNDS} rounds",
    ),
    "outer_momentum": Feature(
        "outer momentum",
        "outer_momentum",
        (
            *_SLICES,
            _NO_WIRE_DTYPE,
            Requirement("no `--outer-momentum 0`", "outer_momentum", lambda run: run.outer_momentum != 0),
            # Each new edge would begin its momentum again.
            Requirement(
                "no `--random-graph-every`", "random_graph_every", lambda run: not run.random_graph_every
            ).unless(lambda run: run.outer_momentum, "without `--outer-momentum`"),
            # The rate of SGD for N times the batch is N times as high, so it leaves no room. That of Adam rises far less.
            _NO_SHARDS._replace(
                text="no `--split loader`, or Adam or AdamW",
                holds=lambda run: run.workload.is_adam or _NO_SHARDS.holds(run),
            ).unless(lambda run: run.outer_momentum, "without `--outer-momentum`"),
        ),
        "edges with a very slow link",
    ),
    "sample_weights": Feature(
        "sample weights",
        "weighting",
        (
            *_HAS_WEIGHTS,
            Requirement("`--weighting samples` or `relative`", "weighting", lambda run: run.weighting != "peers"),
        ),
    ),
    "model_weights": Feature(
        "model weights",
        "weighting",
        (
            Requirement(
                "`dpsgd`, `matcha`, `choco-sgd` or `qg-dsgdm`", "algorithm", lambda run: run.algorithm in _WITH_MASSES
            ),
            Requirement(
                "`--weighting relative`, or `samples` for a script",
                "weighting",
                lambda run: run.weighting == ("samples" if run.workload.is_script else "relative"),
            ),
            _NO_SHARDS._replace(reason="all peers make the same steps"),
            _IID_SCRIPT,
            _NO_WAITING[0].unless(_TASK.holds, "for a script"),
            _NO_CLIPPING,  # a peer that claims many samples would outweigh the others
        ),
    ),
    "scale_lr": Feature(
        "learning-rate scaling",
        "scale_lr",
        (
            _DECENTRALIZED,
            _NO_SHARDS,
            Requirement("no `--no-scale-lr`", "scale_lr", lambda run: run.scale_lr is not False),
            _ONE_STEP.unless(lambda run: run.workload.is_script, "for a task"),
            _IID_SCRIPT,
            # With large batches, SGD can diverge before the factor falls.
            Requirement(
                "only Adam, AdamW and Muon",
                "",
                lambda run: run.workload.normalizes_steps,
                "the optimizer is not Adam, AdamW or Muon",
            ).unless(lambda run: run.scale_lr, "without `--scale-lr`"),
            # The mixing cancels a drift, which would then look like noise.
            Requirement(
                "IID data or the drift correction", "partition", lambda run: run.is_iid or not _failed(_DRIFT, run)
            ).unless(lambda run: run.scale_lr, "without `--scale-lr`"),
            *(each.unless(lambda run: run.scale_lr, "without `--scale-lr`") for each in _SLICES[1:]),
        ),
    ),
    "spreading": Feature(
        "spreading",
        "",
        (
            _TASK,
            _NO_OUTER_STEP,
            _NON_IID,
            Requirement("`--chunks 0`", "chunks", lambda run: not run.chunks),
            Requirement("`--weighting peers`", "weighting", lambda run: run.weighting == "peers"),
            _ONE_STEP,
        ),
    ),
    "mix_on_device": Feature(
        "model on the device",
        "",
        (
            Requirement("a built-in algorithm", "algorithm", lambda run: ":" not in run.algorithm),
            _TASK,
            Requirement(
                "an accelerator with streams, and with room for a copy of the model",
                "",
                lambda run: run.workload.fits_device,
                "the peer's model is in host memory",
            ),
            _ONE_STEP,  # with local steps, the optimizer is on the device anyway
            _NO_OUTER_STEP,
        ),
    ),
}
#: What other options need to have an effect. Most of their values are errors otherwise, but their defaults are accepted.
_NEEDS: Final[Mapping[str, tuple[Requirement, ...]]] = {
    "weighting": _HAS_WEIGHTS,
    "quarantine": (Requirement("gossip", "algorithm", lambda run: run.algorithm != SHARED_BATCH),),
    "in_flight": (Requirement("rounds", "algorithm", lambda run: run.closing != "none"),),
    "compress_ratio": (Requirement("`--compress`", "compress", lambda run: run.compress),),
    "checkpoint_every": (Requirement("`--checkpoint`", "checkpoint", lambda run: run.checkpoint),),
}


@dataclass(frozen=True, slots=True)
class TrainingPlan:
    """What a run does. `resolve` builds it.

    Attributes:
        mixing_order: The order that runs: "auto" only with slices, else "step-first" or "mix-first". "" if the algorithm has its own.
        carried_exchanges: Whether an exchange may end in a later round.
        slices: Whether a slow edge exchanges a part of the model in each round.
        quantization: Whether Grapevine may quantize what it sends on a slow link.
        mix_during_computation: Whether slices may change the model while the trainer computes.
        mix_gradients: Whether neighbours average their gradients.
        mix_moments: Whether neighbours average Adam's second moments.
        correct_drift: Whether a peer cancels the difference between its steps and the mean step.
        outer_momentum: Whether a quantized edge may repeat a part of its last move.
        sample_weights: Whether an update counts in proportion to its samples.
        model_weights: Whether the model of a slow peer may count less in the mixing and in the mean.
        scale_lr: Whether the learning rate is raised as far as the mixing shortens the steps.
        spreading: Whether a straggler's whole batch is spread over as many rounds as it took.
        mix_on_device: Whether the peer's model and its optimizer are on the accelerator.
        sources: The pairs of `Origins.sources`.
        warnings: A message for each typed option that has no effect.
        chosen_graph: The graph of dpsgd, if Grapevine has chosen it.
        chunks: Whether a straggler contributes chunks. None unless the split check of a task has decided that.
    """

    algorithm: Choice
    mixing_order: Choice
    carried_exchanges: Choice
    slices: Choice
    quantization: Choice
    mix_during_computation: Choice
    mix_gradients: Choice
    mix_moments: Choice
    correct_drift: Choice
    outer_momentum: Choice
    sample_weights: Choice
    model_weights: Choice
    scale_lr: Choice
    spreading: Choice
    mix_on_device: Choice
    workload: Workload
    sources: tuple[tuple[str, str], ...]
    warnings: tuple[str, ...]
    chosen_graph: str = ""
    chunks: Choice | None = None

    def describe(self) -> str:
        """Return one line with the algorithm, the features that are on, and those that another option than --algorithm has turned off."""
        choices: dict[str, Choice] = {feature.title: getattr(self, name) for name, feature in FEATURES.items()}
        parts = [
            f"plan: {self.algorithm.value}" + (f", because {self.algorithm.reason}" if self.algorithm.reason else "")
        ]
        if self.workload.is_script:
            parts.append("whole batches" if self.workload.has_whole_batches else "sharded batches")
        if self.chosen_graph:
            parts.append(f"topology {self.chosen_graph}")
        if self.mixing_order:
            parts.append(f"mixing order {self.mixing_order.value}")
        on = [feature for feature in FEATURES.values() if choices[feature.title]]
        if everywhere := [feature.title for feature in on if not feature.edges]:
            parts.append(f"enabled: {', '.join(everywhere)}")
        parts += [f"only on {feature.edges}: {feature.title}" for feature in on if feature.edges]
        if self.chunks is not None:
            whole = f"a straggler contributes only whole batches, because {self.chunks.reason}"
            parts.append("a straggler contributes chunks" if self.chunks else whole)
        off: dict[str, list[str]] = {}
        for title, choice in choices.items():
            if not choice and choice.source != DEFAULT and choice.reason != stated("algorithm", self.algorithm.value):
                off.setdefault(choice.reason, []).append(title)
        return "; ".join([*parts, *(f"off, because {reason}: {', '.join(titles)}" for reason, titles in off.items())])

    def as_dict(self) -> dict[str, Any]:
        """Return the plan as JSON values, for the report."""
        names = ("algorithm", "mixing_order", *FEATURES)
        return {
            **{name: getattr(self, name)._asdict() for name in names},
            **({} if self.chunks is None else {"chunks": self.chunks._asdict()}),
            "sources": [{"option": option, "source": source} for option, source in self.sources],
            "warnings": list(self.warnings),
        }


def resolve(
    options: Mapping[str, Any],
    workload: Workload,
    traits: Traits | None = None,
    origins: Origins | None = None,
    *,
    decided: Mapping[str, Choice] | None = None,
    ignored: Mapping[str, str] | None = None,
) -> TrainingPlan:
    """Return the plan of a run.

    Args:
        options: The validated values by name, with the algorithm.
        decided: The features that a script has resolved in its own process, where its optimizers are.
        ignored: Why the algorithm, topology, closing policy or partition lacks an option, by its name.
    """
    origins, ignored = origins or Origins(), ignored or {}
    run = _facts({name: options[name] for name in options if name not in ignored}, workload, traits or Traits())
    if decided and "mix_gradients" in decided:  # other features depend on it
        run = run._replace(mix_gradients=bool(decided["mix_gradients"]))
    choices = {name: _choose(feature, run, origins) for name, feature in FEATURES.items()} | dict(decided or {})
    without_effect = dict(_without_effect(run, choices)) | dict(ignored)
    if str(options.get("local_steps")) == "1":  # an algorithm without this option makes one step too
        without_effect.pop("local_steps", None)
    return TrainingPlan(
        algorithm=Choice(run.algorithm, origins.selection, origins.of("algorithm")),
        mixing_order=_mixing_order(run, choices, origins),
        **choices,
        workload=workload,
        chosen_graph=options.get("topology", "")
        if (run.algorithm, origins.of("topology")) == ("dpsgd", DEFAULT)
        else "",
        sources=tuple(sorted(origins.sources.items())),
        warnings=tuple(
            f"{_spelled(name, options[name])} has no effect, because {reason}"
            for name, reason in without_effect.items()
            if origins.of(name) == TYPED and name in options
        ),
    )


def resolve_request(request: ClusterRequest, workload: Workload) -> TrainingPlan:
    """Return the plan of a script from its own options. Its daemon takes the features that depend on the optimizer from it."""
    options = {**request.options, "mix_gradients": request.mix_gradients}
    workload = workload._replace(is_script=True, has_whole_batches=request.has_whole_batches)
    return resolve(options, workload, origins=Origins(request.option_sources, request.selection))


def default_weighting(algorithm: str, options: Mapping[str, object]) -> str:
    """Return the default of --weighting for a task, given options that are not validated yet.

    With IID data, any sample is as good as another. The remaining algorithms step only with whole batches, or are plug-ins.
    """
    if not has_iid_data(options.get("partition", "iid"), shares_batches=False):
        return "peers"
    if algorithm in WITH_RELATIVE_WEIGHTS and str(options.get("local_steps", 1)) == "1":
        return "relative"
    return "samples" if algorithm in _WITH_PARTIAL_BATCHES else "peers"


def stated(option: str, value: object) -> str:
    """Return a clause such as "--local-steps is 4"."""
    text = "not set" if value is None else "on" if value is True else "off" if value is False else value
    return f"{_spelled(option, value=True)} is {text}"


def _spelled(option: str, value: object) -> str:
    name = option.replace("_", "-")
    return f"--{name}" if value is True else f"--no-{name}" if value is False else f"--{name} {value}"


def _facts(options: Mapping[str, Any], workload: Workload, traits: Traits) -> Facts:
    return Facts(workload, traits, **{name: options[name] for name in Facts._fields[2:] if name in options})


def _failed(requirements: Iterable[Requirement], run: Facts) -> Requirement | None:
    return next((each for each in requirements if not each.holds(run)), None)


def _reason(failed: Requirement, run: Facts) -> str:
    return failed.reason or stated(failed.option, getattr(run, failed.option))


def _choose(feature: Feature, run: Facts, origins: Origins) -> Choice:
    if failed := _failed(feature.requirements, run):
        return Choice(value=False, reason=_reason(failed, run), source=origins.of(failed.option))
    return Choice(value=True, source=origins.of(feature.option))


def _mixing_order(run: Facts, choices: Mapping[str, Choice], origins: Origins) -> Choice:
    slices = choices["slices"]
    if not _DECENTRALIZED.holds(run):
        return slices._replace(value="")
    if slices or run.mixing_order != "auto":
        return Choice(run.mixing_order, source=origins.of("mixing_order"))
    return slices._replace(value="mix-first" if choices["mix_gradients"] else "step-first")


def _without_effect(run: Facts, choices: Mapping[str, Choice]) -> Iterator[tuple[str, str]]:
    """Yield each option whose value the run does not follow, and the reason."""
    wanted = {
        "carried_exchanges": run.max_staleness,
        "slices": run.mixing_order == "auto",
        "mix_moments": run.mix_moments,
        "correct_drift": run.correct_drift,
        "scale_lr": run.scale_lr,
        "outer_momentum": run.outer_momentum and _DECENTRALIZED.holds(run),  # other algorithms have an outer optimizer
    }
    for name, is_wanted in wanted.items():
        if is_wanted and not choices[name]:
            yield FEATURES[name].option, choices[name].reason
    for option, requirements in _NEEDS.items():
        if failed := _failed(requirements, run):
            yield option, _reason(failed, run)
