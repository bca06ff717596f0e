"""Declare the options that exist only with some algorithms, topologies, closing policies or partitions, with their defaults and limits.

Users set them like all other options: on the command line, in the environment or in the config file. To add an option, add a field to a
class in this module. This module must not import torch, so that `grapevine --help` is fast.
"""

from collections.abc import Mapping
from typing import Annotated, ClassVar, Final, Literal, Protocol, TypeVar

from pydantic import BaseModel, ConfigDict, Field

from grapevine.options.interfaces import NO_SHARDS, SCRIPTS, OfTask, Without
from grapevine.options.request import COMPRESS_RATIO
from grapevine.system.limits import MAX_PEERS

#: The usual number of chunks in a batch.
CHUNKS: Final = 8
#: The default of --max-staleness.
MAX_STALENESS: Final = 256

# Annotations with these aliases are read at run time, so they are not `type` statements.
T = TypeVar("T")
ALIKE: Final = object()
#: The type of an option that must be equal on all peers.
Alike = Annotated[T, ALIKE]
_SERVER_COMPUTES: Final = Without(SCRIPTS, "each peer runs the script, so the parameter server computes too")
_DROPS_NO_STEPS: Final = Without(
    SCRIPTS, "no step can be dropped, but with --closing first no peer waits for a slow one"
)


class RunOptions(Protocol):
    """The options of every run (`Config`) with which the options in this module can conflict."""

    @property
    def peers(self) -> int: ...
    @property
    def num_computing(self) -> int: ...
    @property
    def closing(self) -> str: ...
    @property
    def in_flight(self) -> str: ...
    @property
    def weighting(self) -> str: ...


class Options(BaseModel):
    """The options that exist only with one algorithm, topology, closing policy or partition. This base class has none."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)
    #: Whether all peers together compute each batch.
    shares_batches: ClassVar[bool] = False
    #: The other defaults that this algorithm needs for options that every run has.
    defaults: ClassVar[Mapping[str, object]] = {}

    @classmethod
    def shared_defaults(cls, given: Mapping[str, object]) -> Mapping[str, object]:
        """Return this algorithm's defaults for common options. They may depend on the `given` options, which are not validated yet."""
        return cls.defaults

    @property
    def idle_peer(self) -> int | None:
        """The id of the peer that computes no gradients, because it is only the parameter server. None if all peers compute gradients."""
        return None

    @property
    def redraws_graph(self) -> bool:
        """Whether peers get other neighbours during the run, so that they must open new connections."""
        return False

    def conflict(self, config: RunOptions) -> str | None:
        """Return an error message if these options are invalid together with the other options of `config`, else None."""
        return None


NO_OPTIONS = Options()


# Algorithms

Steps = Annotated[
    Alike[int], Field(ge=1, le=1_000_000, description="Number of local optimizer steps between two synchronizations")
]
OuterRate = Annotated[
    Alike[float],
    Field(
        gt=0,
        description="Learning rate of the outer optimizer, which applies the peers' average update after each round",
    ),
]
OuterMomentum = Annotated[
    Alike[float],
    Field(
        ge=0,
        lt=1,
        description="Momentum of the outer optimizer",
    ),
]
Budget = Annotated[
    Alike[float],
    Field(
        gt=0,
        le=1,
        description="Communication budget: average fraction of the matchings (sets of disjoint edges) that are active per round",
    ),
]


class LocalStepsOptions(Options):
    """The options of an algorithm that can make several optimizer steps between two exchanges."""

    local_steps: Steps = 1


class MixingOptions(LocalStepsOptions):
    """The options of an algorithm that averages the models of neighbours, and that works with all values of --wire-dtype."""

    consensus_step: Alike[float | None] = Field(
        default=None,
        gt=0,
        le=1,
        description="How far a round moves the model towards those of the neighbours, from 0 to 1. If it is too large, training "
        "diverges. Needs --wire-dtype int8 or top-k:R, except with noloco (default: 1 for int8 and noloco, R for top-k:R)",
    )
    max_staleness: Alike[int] = Field(
        default=MAX_STALENESS,
        ge=0,
        description="Number of rounds for which a peer trains on during an unfinished exchange of models, before it waits for it. "
        "0: each round waits for its exchanges, as with --closing barrier",
    )

    def conflict(self, config: RunOptions) -> str | None:
        if config.closing == "barrier" and self.max_staleness not in (0, MAX_STALENESS):
            return (
                "--max-staleness: with --closing barrier, each round waits for its exchanges; leave one of the two out"
            )
        return super().conflict(config)


class RobustMixing(MixingOptions):
    clipped_gossip: Alike[int | None] = Field(
        default=None,
        ge=1,
        description="Robust mixing with ClippedGossip: limit how far a neighbour can move a peer's model. The value is the number of "
        "faulty neighbours to tolerate (default: no clipping)",
    )


class GradientMixingOptions(RobustMixing):
    """A script's config never has `mix_gradients`, because its default depends on the optimizer. It is in the `ClusterRequest`."""

    mix_gradients: Alike[bool | None] = Field(
        default=None,
        description="Neighbours also average their gradients before the optimizer step; --no-mix-gradients prevents it. This helps "
        "Adam on non-IID data, and doubles the traffic (default: depends on optimizer, data and link; for a task, on "
        "only with a schedule-free optimizer)",
    )

    def conflict(self, config: RunOptions) -> str | None:
        if self.mix_gradients and self.local_steps > 1:
            return "--mix-gradients: with --local-steps, peers exchange only models; leave one of the two out"
        if self.mix_gradients and self.clipped_gossip:
            return "--mix-gradients: --clipped-gossip clips only models, not gradients; leave one of the two out"
        return super().conflict(config)


class DecentralizedSGD(GradientMixingOptions):
    """The common options of dpsgd and matcha."""

    mixing_order: Alike[Literal["auto", "step-first", "mix-first"]] = Field(
        default="auto",
        description="When neighbours exchange models. step-first: after the optimizer step; mix-first: during the computation, which needs "
        "a smaller learning rate; auto: step-first, but a slow link carries a slice of the model during each computation",
    )
    mix_moments: Alike[bool] = Field(
        default=True,
        description="With Adam or AdamW and non-IID data, neighbours also average the optimizer's second moments. --no-mix-moments "
        "keeps them local, and so does a script's --mix-gradients or --no-mix-gradients",
    )
    correct_drift: Alike[bool] = Field(
        default=True,
        description="With non-IID data, each peer learns from the mixing how its steps differ from the mean step, and cancels that "
        "difference. --no-correct-drift saves 4 bytes of memory per parameter",
    )
    outer_momentum: Alike[float | None] = Field(
        default=None,
        ge=0,
        lt=1,
        description="Momentum of the outer optimizer. With dpsgd and matcha, it applies to quantized edges, and 0 turns it off (default: "
        "up to 0.85 on very slow links; 0.7 for slowmo; 0.9 for diloco; 0.5 for noloco)",
    )
    scale_lr: Alike[bool | None] = Field(
        default=None,
        description="Multiply the learning rate by a measured factor, from 1 to the square root of the number of peers, so that the "
        "rate of one machine suits the run. With SGD, this can diverge. --no-scale-lr keeps the rate "
        "(default: on for Adam, AdamW and Muon)",
    )

    def conflict(self, config: RunOptions) -> str | None:
        if self.mix_gradients and self.mixing_order == "step-first":
            return (
                "--mix-gradients: with --mixing-order step-first, peers exchange only models; leave one of the two out"
            )
        return super().conflict(config)


class RandomGraphs(Options):
    """The options of an algorithm that also converges if peers get other neighbours during the run."""

    random_graph_every: Alike[int] = Field(
        default=0,
        ge=0,
        description="Number of rounds after which the peers get a new random graph; 0: never",
    )

    @property
    def redraws_graph(self) -> bool:
        return self.random_graph_every > 0


class Compressing(Options):
    compress: Alike[bool] = Field(
        default=False,
        description="For slow links: compress gradients with PowerSGD and int8 quantization. This changes the result slightly",
    )
    compress_ratio: Alike[float] = Field(
        default=COMPRESS_RATIO,
        ge=4,
        description="PowerSGD compression ratio of --compress. Use 4 for int8 quantization alone",
    )

    def conflict(self, config: RunOptions) -> str | None:
        if self.compress_ratio != COMPRESS_RATIO and not self.compress:
            return "--compress-ratio: this option needs --compress"
        return None


class RingOptions(Compressing, LocalStepsOptions):
    def conflict(self, config: RunOptions) -> str | None:
        if self.compress and self.local_steps > 1:
            return "--compress: with --local-steps, peers exchange models instead of gradients; use --wire-dtype int8"
        return super().conflict(config)


class SharedBatchOptions(Compressing):
    defaults: ClassVar = {"closing": "none", "topology": "complete"}
    shares_batches: ClassVar[bool] = True
    whole_batches: Annotated[Alike[bool], NO_SHARDS] = Field(
        default=False,
        description="Give each peer a full batch, as DDP does. The global batch grows with the number of peers, and steps do not get "
        "faster. A script with gossip does this by default",
    )

    @classmethod
    def shared_defaults(cls, given: Mapping[str, object]) -> Mapping[str, object]:
        """A batch of any size can be shared. If the usual number of chunks does not fit, it counts as one chunk."""
        size = str(given.get("batch_size", CHUNKS))
        return {**cls.defaults, **({"chunks": 1} if size.isdecimal() and int(size) % CHUNKS else {})}


class DPSGDOptions(DecentralizedSGD, RandomGraphs):
    pass


class PlugInOptions(MixingOptions, RandomGraphs):
    """The options of every plug-in algorithm. They do not depend on its class, so a config can be validated without importing it."""


class MatchaOptions(DecentralizedSGD):
    budget: Budget = 0.5
    matchings: Alike[Literal["turns", "random"]] = Field(
        default="turns",
        description="Which matchings are active in a round. turns: they take turns at their optimized frequencies; random: each is drawn "
        "independently, as in the MATCHA paper",
    )

    @property
    def takes_turns(self) -> bool:
        return self.matchings == "turns"


class OuterStep(LocalStepsOptions):
    """The options of an algorithm with two optimizers. Each peer makes several steps with the first one. Then the outer optimizer updates
    the model with the results of all peers."""

    outer_lr: OuterRate
    outer_momentum: OuterMomentum


class SlowMoOptions(OuterStep):
    local_steps: Steps = 12
    outer_lr: OuterRate = 1.0
    outer_momentum: OuterMomentum = 0.7


class DiLoCoOptions(OuterStep):
    local_steps: Steps = 500
    outer_lr: OuterRate = 0.7
    outer_momentum: OuterMomentum = 0.9


class NoLoCoOptions(OuterStep):
    defaults: ClassVar = {"topology": "complete"}
    local_steps: Steps = 50
    outer_lr: OuterRate = 0.7
    outer_momentum: OuterMomentum = 0.5
    consensus_step: Alike[float] = Field(
        default=1.0,
        gt=0,
        le=1,
        description="How far a round moves the models of a pair of peers towards each other, from 0 to 1",
    )

    def max_consensus_step(self, num_peers: int) -> float:
        """Return the --consensus-step from which on the models diverge without any gradients.
        gossip/algorithms/noloco.py derives it."""
        if num_peers < 2:
            return float("inf")
        pulled = (num_peers // 2) / (num_peers - 1)  # q
        return 2 * (1 - self.outer_momentum**2) / (1 + self.outer_momentum * (1 - 2 * pulled))

    def conflict(self, config: RunOptions) -> str | None:
        limit = self.max_consensus_step(config.peers)
        if self.consensus_step < limit:
            return None
        return (
            f"--consensus-step: with --outer-momentum {self.outer_momentum:g} and {config.peers} peers, noloco diverges from {limit:.3g} "
            "on; lower one of the two options"
        )


class HasParameterServer(Options):
    """The options of an algorithm with a parameter server. One of the peers is the parameter server."""

    defaults: ClassVar = {"topology": "star"}
    head: Alike[int] = Field(
        default=0,
        ge=0,
        description="Id of the parameter server: the peer that has the model and applies the gradients",
    )

    @property
    def idle_peer(self) -> int | None:
        return self.head

    def conflict(self, config: RunOptions) -> str | None:
        if self.head >= config.peers:
            return f"--head: there is no peer {self.head} among {config.peers}; ids go from 0 to {config.peers - 1}"
        if not config.num_computing:
            return "--peers: the parameter server computes no gradients, so it needs a worker; use --peers 2 or more"
        return None


class SyncSGDOptions(HasParameterServer, LocalStepsOptions):
    head_computes: Annotated[Alike[bool], _SERVER_COMPUTES] = Field(
        default=True,
        description="The parameter server also computes gradients. With --no-head-computes, it only applies them",
    )
    backup_workers: Annotated[Alike[int], _DROPS_NO_STEPS] = Field(
        default=0,
        ge=0,
        description="Number of stragglers that a round does not wait for. Their gradients are dropped",
    )

    @classmethod
    def shared_defaults(cls, given: Mapping[str, object]) -> Mapping[str, object]:
        """With backup workers, the algorithm must not use gradients of an older model."""
        backups = given.get("backup_workers") not in (None, 0, "0")
        return {**cls.defaults, **({"closing": "barrier", "in_flight": "redo"} if backups else {})}

    @property
    def idle_peer(self) -> int | None:
        return None if self.head_computes else self.head

    def conflict(self, config: RunOptions) -> str | None:
        if not self.backup_workers:
            return super().conflict(config)
        if config.closing != "barrier":
            return f"--backup-workers: this option needs --closing barrier, not {config.closing}; leave --closing out"
        if config.in_flight == "carry":
            return "--backup-workers: this option needs --in-flight redo or drain, because stale gradients must not be applied"
        if self.backup_workers >= config.num_computing:
            return f"--backup-workers: only {config.num_computing} peers compute gradients; use a smaller number"
        return super().conflict(config)


class AsyncSGDOptions(HasParameterServer):
    defaults: ClassVar = {"topology": "star", "closing": "none"}
    simulate_staleness: OfTask[Alike[int]] = Field(
        default=0,
        ge=0,
        le=1000,
        description="For experiments: delay each gradient until this many newer gradients have arrived",
    )
    staleness_aware_lr: OfTask[Alike[bool]] = Field(
        default=False,
        description="Divide the learning rate of a gradient by its staleness, measured in model updates",
    )


class ADPSGDOptions(Options):
    defaults: ClassVar = {"closing": "none"}


class RelayOptions(ADPSGDOptions):
    def conflict(self, config: RunOptions) -> str | None:
        if config.weighting == "samples":
            return "--weighting: relay has its own rule for the weights of the peers; leave this option out"
        return None


#: The table of built-in algorithms, with their options. Each class is in the module of that name in grapevine/gossip/algorithms.
METHODS: Mapping[str, type[Options]] = {
    "shared-batch": SharedBatchOptions,
    "ring-all-reduce": RingOptions,
    "dpsgd": DPSGDOptions,
    "matcha": MatchaOptions,
    "slowmo": SlowMoOptions,
    "diloco": DiLoCoOptions,
    "noloco": NoLoCoOptions,
    "qg-dsgdm": RandomGraphs,
    "gradient-tracking": Options,
    "choco-sgd": MixingOptions,
    "al-dsgd": LocalStepsOptions,
    "sync-sgd": SyncSGDOptions,
    "async-sgd": AsyncSGDOptions,
    "ad-psgd": ADPSGDOptions,
    "relay": RelayOptions,
}


# Topologies, closing policies and partitions. Those that have no class here have no options of their own.


class RandomRegular(Options):
    degree: Alike[int | None] = Field(
        default=None,
        ge=1,
        le=MAX_PEERS,
        description="Number of neighbours of each peer (default: 4, or fewer if there are few peers)",
    )


class ErdosRenyi(Options):
    probability: Alike[float | None] = Field(
        default=None,
        gt=0,
        le=1,
        description="Probability that two peers are neighbours (default: high enough to connect all peers)",
    )


class Geometric(Options):
    radius: Alike[float | None] = Field(
        default=None,
        gt=0,
        description="Each peer has a random position in a unit square. Two peers are neighbours if their distance is at most this value "
        "(default: large enough to "
        "connect all peers)",
    )


class Base(Options):
    base_k: Alike[int] = Field(
        default=1,
        ge=1,
        le=MAX_PEERS,
        description="Maximum number of neighbours of a peer in one round. A higher value reaches consensus in fewer rounds",
    )


class QuorumOptions(Options):
    quorum: Alike[float] = Field(
        default=0.5,
        gt=0,
        le=1,
        description="End the round of a peer when this fraction of its neighbours has finished",
    )


class DeadlineOptions(Options):
    round_deadline: float | None = Field(
        default=None,
        gt=0,
        description="Maximum duration of a round in seconds (default: estimated from recent rounds)",
    )


class Dirichlet(Options):
    alpha: OfTask[Alike[float]] = Field(
        default=0.5,
        gt=0,
        description="Concentration parameter of --partition dirichlet. A smaller value makes the data more non-IID",
    )


#: Some values of the options --algorithm, --topology, --closing and --partition have additional options. This table has the class with
#: these additional options for each such value.
CHOICES: Mapping[str, Mapping[str, type[Options]]] = {
    "algorithm": METHODS,
    "topology": {
        "random-regular": RandomRegular,
        "erdos-renyi": ErdosRenyi,
        "geometric": Geometric,
        "base": Base,
    },
    "closing": {"quorum": QuorumOptions, "deadline": DeadlineOptions},
    "partition": {"dirichlet": Dirichlet},
}
