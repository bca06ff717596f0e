"""The messages between a daemon and a training loop that trains with a gossip algorithm.

The two processes share the model as a flat vector. A site is a peer with private data, as in federated learning.
"""

import math
from typing import Final, NamedTuple

from grapevine.allreduce.contribution import AllReduceResult, Shapes
from grapevine.balancing.gossip_advice import SlowEdge
from grapevine.balancing.shards import ShardAssignment
from grapevine.gossip.core.descent import UNKNOWN, Descent
from grapevine.members.absence import Absence
from grapevine.members.offer import Offer
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.options.memory import Footprint
from grapevine.options.plan import Choice, TrainingPlan, Workload
from grapevine.options.problem import Problem

#: The value of `MixedModel.position` if the cluster already finished the training phase that the loop is in.
LATER_PHASE: Final = 1 << 40
#: A report has one of this many parts of Adam's second moments, and its step count selects the part. The moments change slowly, so that
#: is nearly as good as all of them. A prime shares no factor with the short period of a time-varying topology.
MOMENT_PARTS: Final = 7
#: In the saved state of a `Gossip` loop, the keys of its registered objects and of its `SiteFacts.scheduled`.
REGISTERED, SCHEDULED = "registered", "scheduled"


class FrozenWeight(NamedTuple):
    """Identifies a frozen weight, which is not in the model vector. `name` includes its shape and dtype."""

    name: str
    checksum: int
    num_bytes: int


class FrozenWeightsFile(NamedTuple):
    """Transfers frozen weights between the daemon and the loop.

    Attributes:
        numbers: Their indices in `PhaseModel.frozen`.
        path: The file with the weights; empty if the daemon requests them.
        peer: The peer that they come from.
    """

    numbers: tuple[int, ...]
    path: str = ""
    peer: int = 0


class LoopEnded(NamedTuple):
    """From the loop, before `Finish`: it ended its training phase with the average of all models.

    Attributes:
        goes_on: Whether the script begins another phase.
        trained: A checksum of the mixed weights at the end of the script.
        untrained: A checksum of all other weights and buffers at the end of its last training loop.
    """

    goes_on: bool
    trained: int = 0
    untrained: int = 0


class SiteFacts(NamedTuple):
    """Describes a site of `grapevine.Gossip`. An unchanged script has the defaults with shards, and otherwise WHOLE_BATCHES.

    Attributes:
        ranks: The number of its processes.
        batch_size: The samples in one step of all ranks; 0 if unknown.
        first_sample: A checksum of its first batches; 0 if unknown.
        weight: The factor for its updates, if the user has set it; otherwise 0.
        step_seconds: The usual duration of a step with all chunks; 0 if unknown.
        finished: The fraction of its recent batches that it has finished; None if it has no chunks.
        total, claim, stall, scheduled, classes: See `LoopProgress`.
    """

    ranks: int = 0
    batch_size: int = 0
    first_sample: int = 0
    weight: float = 0.0
    step_seconds: float = 0.0
    finished: float | None = None
    total: int = 0
    claim: int = 0
    stall: int = 0
    scheduled: tuple[int, ...] = ()
    classes: tuple[int, ...] = ()

    @property
    def has_whole_batches(self) -> bool:
        return bool(self.ranks or self.batch_size)


#: All peers run the same script, so its batch is the unit of their sizes.
WHOLE_BATCHES: Final = SiteFacts(batch_size=1)


class Total(NamedTuple):
    """From the loop: its number of steps, and whether it can make more. The daemon replies with the total of the run."""

    steps: int
    can_grow: bool = False


class ShiftFound(NamedTuple):
    """From the loop: it stops, because its data are too different for BatchNorm."""


class Pacemaker(NamedTuple):
    """Another site, which needs `seconds` for a step, and had completed `step` at the time `at` of this host's monotonic clock.

    It is the fastest one. If the sites have different classes, it is the slowest one instead, and `is_awaited`.
    """

    seconds: float
    step: int
    at: float
    is_awaited: bool = False


class SiteStanding(NamedTuple):
    """How a loop with whole batches compares with the others.

    Attributes:
        step: The highest step that any of them has reached; 0 if the sites wait for each other.
        batch_weight: The weight of a step with its whole batch. 0 means that the daemon weighs its updates instead.
        step_limit: The largest weight of a step.
        rate_factor: The run's factor of the learning rate.
        has_same_batches: Whether at least half of the others began with the same batches.
        has_other_rates: Whether another site has used a different learning rate at the same step.
        pacemaker: The site whose pace this one keeps; None if it keeps its own.
        num_sites: One more than their highest id.
        scheduled: The positions of the schedulers at the sites that are ahead, as in `LoopProgress`.
    """

    step: int = 0
    has_same_batches: bool = False
    has_other_rates: bool = False
    batch_weight: float = 0.0
    step_limit: float = 1.0
    rate_factor: float = 1.0
    pacemaker: Pacemaker | None = None
    num_sites: int = 0
    scheduled: tuple[int, ...] = ()

    @property
    def awaited_seconds(self) -> float:
        """How long each step must take at least."""
        return self.pacemaker.seconds if self.pacemaker is not None and self.pacemaker.is_awaited else 0.0

    def rate_scale(self, share: float) -> float:
        """Return the factor for the learning rate of a step with this share of a batch."""
        return self.rate_factor * (min(share * self.batch_weight, self.step_limit) if self.batch_weight else share)


class PhaseModel(NamedTuple):
    """From the loop: it begins a training phase with this model, and waits for `Joined`.

    Attributes:
        path: The file with the model vector, which both processes map from now on.
        num_elements: The length of that vector.
        num_params: How many of its elements are parameters. The float buffers follow them.
        fingerprint: A hash of the tensors' names, shapes and dtypes, which must match on all peers.
        names: JSON with the (offset, shape, dtype) of each weight; null for a weight that is not in the vector.
        frozen: The weights outside the vector.
        private: A 16-bit checksum of the buffers that must stay at the site.
        gradient_path: The file of `GradientSlots`, if the loop exchanges gradients.
        shapes: The shapes of those slots.
        freeze_batch_norm: The value of `--freeze-batch-norm`, if given.
        sources: The name and the hash of each file of the script, for the checkpoint folder. None if another process reports them.
        moments_path: The file for a part of Adam's second moments, if neighbours average them.
        mix_gradients: The loop resolves this part of the plan, which depends on its optimizers. The value must be a bool.
        mix_moments: Likewise.
        outer_momentum: Likewise.
        is_adam: See `Workload`.
        normalizes_steps: Likewise.
        sizes: The number of elements of each tensor in the vector.
        footprint: The sizes of the trained parameters and of the optimizers, for the estimate of the memory.
        steps: The step at which the script has loaded its own checkpoint.
        problem: What a site of `grapevine.Gossip` trains.
    """

    path: str
    num_elements: int
    num_params: int
    fingerprint: str
    names: str
    frozen: tuple[FrozenWeight, ...] = ()
    private: int = 0
    gradient_path: str = ""
    shapes: Shapes = ()
    freeze_batch_norm: int | None = None
    sources: tuple[tuple[str, str], ...] | None = None
    moments_path: str = ""
    mix_gradients: Choice = Choice(value=False)
    mix_moments: Choice = Choice(value=False)
    outer_momentum: Choice = Choice(value=False)
    is_adam: bool = False
    normalizes_steps: bool = False
    descent: Descent = UNKNOWN
    sizes: tuple[int, ...] = ()
    footprint: Footprint = Footprint()
    site: SiteFacts = SiteFacts()
    steps: int = 0
    problem: Problem = Problem()

    def with_plan(self, plan: TrainingPlan) -> PhaseModel:
        """Return this message with the parts of the script's plan that depend on its optimizers."""
        model = self._replace(mix_gradients=plan.mix_gradients, mix_moments=plan.mix_moments)
        model = model._replace(is_adam=plan.workload.is_adam, normalizes_steps=plan.workload.normalizes_steps)
        site = WHOLE_BATCHES if plan.workload.has_whole_batches else SiteFacts()
        return model._replace(outer_momentum=plan.outer_momentum, site=site)

    @property
    def workload(self) -> Workload:
        optimizers = Workload(is_adam=self.is_adam, normalizes_steps=self.normalizes_steps)
        return optimizers._replace(has_whole_batches=self.site.has_whole_batches)

    @property
    def decided(self) -> dict[str, Choice]:
        return {name: getattr(self, name) for name in ("mix_gradients", "mix_moments", "outer_momentum")}


#: The reply to `Lengths` in a run whose checkpoints have the format 1 of `ScriptOptimizer`.
OLD_RUN: Final = SitePlan(former_steps=-1)
#: Identifies an all-reduce: (the step, counted from 1; the all-reduce's index within that step).
SumKey = tuple[int, int]
#: The key (step, AFTER) sorts after all reduced gradients of that step.
AFTER: Final = 1 << 20
NUM_MARKS: Final = 16


class Evidence(NamedTuple):
    """What the daemon needs to shorten a large update (gossip/robustness/shortening.py).

    A site with private data sends none. The length of its update would reveal its loss, which its noise does not cover.

    Attributes:
        losses: The loss of each step in the update.
    """

    losses: tuple[float, ...] = ()
    descent: Descent = UNKNOWN


class MixGradient(NamedTuple):
    """From the loop: mix the gradient in shared memory with those of the neighbours. The daemon replies with the same message.

    Attributes:
        round_id: The round id from the last `MixedModel`.
        samples: The number of samples behind the gradient; 0 only reports that the loop dropped a non-finite one.
        is_first: Whether it is the first gradient of a step.
        evidence: What may justify a large gradient.
    """

    round_id: int
    samples: float
    is_first: bool
    evidence: Evidence = Evidence()


class BaseSettings(NamedTuple):
    """How a script configured an optimizer.

    Attributes:
        number: How many other optimizers have stepped before its first step; -1 if there is no optimizer yet.
        rate: The highest learning rate that it had, or that its scheduler announces.
        checksum: Identifies the other settings of its first step.
    """

    number: int = -1
    rate: float = 0.0
    checksum: int = 0


class GradientReady(NamedTuple):
    """From the loop: a gradient is in shared memory, and the loop waits for its all-reduce.

    Attributes:
        key: Identifies the all-reduce.
        applied: The last all-reduce whose result the loop applied to its weights.
        weight: The gradient's weight in the average. `grapevine.Gossip` gives its share of a batch, which its daemon converts.
        is_finite: Whether the gradient is finite.
        overflows: Whether the loop's GradScaler must skip the step.
        settings: The optimizer's hyperparameters, as JSON.
        rate: The learning rate.
        marks: `NUM_MARKS` values for detecting drift. Half are weights, and half are tensor norms.
        stride: This site contributes a batch to one in this many steps.
        should_freeze: Whether the site requests freezing BatchNorm, because its features differ too much from those of all sites.
        base: The configuration of the optimizer.
        is_optional: Whether the gradient waits for a round in which another site asks for that of the same optimizer.
        evidence: What may justify a large gradient.
    """

    key: SumKey
    applied: SumKey
    weight: float
    is_finite: bool = True
    overflows: bool = False
    settings: str = ""
    rate: float = 0.0
    marks: tuple[float, ...] = ()
    stride: float = 1.0
    should_freeze: bool = False
    base: BaseSettings = BaseSettings()
    evidence: Evidence = Evidence()
    is_optional: bool = False


class SpeedupReport(NamedTuple):
    """The speedup that the loop measured.

    Attributes:
        gain: The speedup over a single machine.
        limit: The main bottleneck; empty if the speedup is good.
        reason: The explanation of that bottleneck and its fix, for the user.
    """

    gain: float = 1.0
    limit: str = ""
    reason: str = ""


class StepsReport(NamedTuple):
    """From the loop: its progress since the last report. It then waits for `MixedModel`.

    Attributes:
        steps: The total number of steps that it took or skipped.
        round_id: The round id from the last `MixedModel`.
        has_update: Whether it replaced the model in the vector by the change that its steps have made to it.
        is_full: Whether it takes no more steps with this model.
        leaves: Whether it left its training loop, and needs the average of all models.
        num_steps: The number of steps that this report covers.
        samples: The number of samples in these steps.
        fraction: Its samples as a fraction of the full batches.
        seconds: The duration of these steps.
        loss: The training loss, or NaN.
        batch_size: The size of a full batch; 0 if unknown.
        min_samples: The minimum size of a non-empty shard.
        gain: The measured speedup.
        num_stepped: How many optimizers have stepped in the last step.
        rates: The learning rates that the script set for the first optimizers of a step.
        base_rates: Their `BaseSettings.rate`.
        offer: A gradient to all-reduce, if any.
        keeps_training: Whether its steps still count after another site finishes (`--keep-training`).
        step_seconds: The typical duration of these steps. The longest is excluded, because it can include a validation.
        num_ahead: How many batches its loaders have requested in advance.
        gradient_norm: If it wrote a part of Adam's second moments, the norm of the first moments. Otherwise 0.
        evidence: What may justify a large change of the model.
        rate_scale: The mean `SiteStanding.rate_scale` of these steps.
        share: The mean fraction of their batches that they have finished. Unlike `samples`, it needs no batch size.
        num_chunks: The finished chunks of these steps; 0 without `Gossip.chunks`.
        trains_on: Whether it does not wait for the reply, and will add its next steps to the reply's model.
        reason: With `leaves`: a `Reason`, if the loop knows one.
    """

    steps: int = 0
    round_id: int = 0
    has_update: bool = False
    is_full: bool = False
    leaves: bool = False
    num_steps: int = 0
    samples: int = 0
    fraction: float = 1.0
    seconds: float = 0.0
    loss: float = math.nan
    batch_size: int = 0
    min_samples: int = 1
    gain: SpeedupReport = SpeedupReport()
    num_stepped: int = 0
    rates: tuple[float, ...] = ()
    base_rates: tuple[float, ...] = ()
    offer: GradientReady | None = None
    keeps_training: bool = False
    step_seconds: float = 0.0
    num_ahead: int = 0
    gradient_norm: float = 0.0
    evidence: Evidence = Evidence()
    rate_scale: float = 1.0
    share: float = 1.0
    site: SiteFacts = SiteFacts()
    num_chunks: int = 0
    trains_on: bool = False
    reason: int = 0


class StepReached(NamedTuple):
    """From the loop: it has made a step with these learning rates, and will report it later. It waits for no reply."""

    steps: int = 0
    rates: tuple[float, ...] = ()
    site: SiteFacts = SiteFacts()


class RunStep(NamedTuple):
    """From the daemon, between two reports: the new values of these fields of `SiteStanding`."""

    step: int
    pacemaker: Pacemaker | None = None
    scheduled: tuple[int, ...] = ()


class MeanReport(NamedTuple):
    """Describes the last average of all models.

    Attributes:
        num_lost: How many loops are missing from it.
        most_steps: The largest step count of any loop.
        is_premature: Whether all loops ended while they were skipping steps.
        began: The step count from which all scripts continue after this average.
        missing: The sites whose data are missing from some steps.
        split: The error message if the peers were partitioned or could not mix.
        is_open: Whether loops that go beyond the step `began` train on.
        has_longer: Whether such a loop is known, so that this is not the final model.
    """

    num_lost: int = 0
    most_steps: int = 0
    is_premature: bool = False
    began: int = 0
    missing: tuple[Absence, ...] = ()
    split: str = ""
    is_open: bool = False
    has_longer: bool = False


class MixedModel(NamedTuple):
    """The daemon's reply to `StepsReport`: the model and the shard with which the loop continues.

    Attributes:
        round_id: Identifies the round that the loop's model belongs to.
        has_model: Whether the vector holds a new model.
        share: The loop's shard of each batch.
        position: The loop skips the steps before this one.
        is_over: Whether it skips all remaining steps of this training loop.
        must_end: Whether the operator has ended the run.
        state: The path of an optimizer state to load, or "".
        state_steps: The number of steps that this state includes.
        averaged: Describes the last average of all models.
        num_stepped: How many optimizers have stepped at `position`.
        began_at: When the run began.
        last: For sites: the step count at which another site ended its loop.
        rates: For sites: each optimizer's highest learning rate among the largest other sites; empty while this site's own schedule
            applies.
        is_outvoted: For sites: whether `rates` also replace higher ones of this site.
        work: For sites: this site's fraction of the total work.
        sum: With gradient all-reduce: the reply to a `GradientReady`.
        applied: With gradient all-reduce: the last all-reduce that the new model includes.
        moments: With gradient all-reduce: the path of the common optimizer state after `applied`.
        newest: For `grapevine.Gossip` with gradient all-reduce: the last all-reduce of the run.
        closes_at: Likewise: the `time.monotonic` at which a faster site is expected to end the open round.
        has_drifted: Whether this peer ever had to copy a state because its weights diverged.
        frozen_at: The step after which all scripts freeze BatchNorm; 0 if no site requested that.
        num_resets: How often this peer has returned from quarantine. Each time, the script resets the optimizers of its local steps.
        slow_edge: None if all edges of this peer exchange whole models on time.
        has_second_moments: Whether the daemon has replaced the reported part of the second moments by their mixed values.
        is_rejected: After `trains_on`: whether the daemon has withheld an update, so that the steps which build on it are invalid.
        seconds_per_model: How long this peer's fastest edge needs for a model; 0 if it is fast, or not measured yet.
        has_shift: Whether another site has sent `ShiftFound`.
        signal: Between the ranks of a site: the signal after which they leave the run, or 0.
    """

    round_id: int = 0
    has_model: bool = False
    share: ShardAssignment = ShardAssignment()
    position: int = 0
    is_over: bool = False
    state: str = ""
    state_steps: int = 0
    averaged: MeanReport = MeanReport()
    num_stepped: int = 0
    began_at: float = 0.0
    last: int | None = None
    rates: tuple[float, ...] = ()
    is_outvoted: bool = False
    work: float = 1.0
    sum: AllReduceResult | None = None
    applied: SumKey | None = None
    moments: str = ""
    must_end: bool = False
    newest: SumKey = (0, 0)
    closes_at: float = math.inf
    has_drifted: bool = False
    frozen_at: int = 0
    num_resets: int = 0
    slow_edge: SlowEdge | None = None
    has_second_moments: bool = False
    is_rejected: bool = False
    seconds_per_model: float = 0.0
    standing: SiteStanding = SiteStanding()
    has_shift: bool = False
    signal: int = 0


class MeanRequest(NamedTuple):
    """From the loop: it pauses its training, and waits at most `seconds` for the mean of all models. `report` has its unreported steps."""

    report: StepsReport
    seconds: float


class MeanReply(NamedTuple):
    """The daemon's reply to `MeanRequest`: whether the vector holds the mean."""

    has_mean: bool


class Agreed(NamedTuple):
    """The daemon's reply to an `Offer` of the weights in the vector, which a loop can send after the final mean.

    Attributes:
        has_model: Whether the vector holds other weights now.
        is_foreign: Whether the sites have agreed on weights that this one has not offered.
        score: That of the agreed weights, if it is known and has the metric of the offer.
        is_missed: Whether the other sites have agreed on weights without this one.
    """

    has_model: bool = False
    is_foreign: bool = False
    score: float | None = None
    is_missed: bool = False


class MetricsReport(NamedTuple):
    """From the loop: validation metrics by name, of the mean of all models or else of its own."""

    step: int
    is_mean: bool
    values: tuple[tuple[str, float], ...]


class ReportRequest(NamedTuple):
    """From the daemon: send a report after the current step, for instance because a round began."""


class WritingState(NamedTuple):
    """From the loop: it makes progress with the state that `SaveState` has requested."""


GossipMessage = (
    FrozenWeightsFile
    | LoopEnded
    | PhaseModel
    | Lengths
    | SitePlan
    | MixGradient
    | StepsReport
    | StepReached
    | RunStep
    | MixedModel
    | ReportRequest
    | MeanRequest
    | MeanReply
    | MetricsReport
    | WritingState
    | Offer
    | Agreed
    | Total
    | ShiftFound
)
