"""The messages between a daemon and a training loop that is the trainer of a gossip algorithm."""

from __future__ import annotations

import math
from typing import Final, NamedTuple, TypeAlias

from grapevine.allreduce.contribution import Shapes, Sum
from grapevine.balancing.shards import Share
from grapevine.members.absence import Absence
from grapevine.members.site_lengths import Lengths, SitePlan

#: The `position` of a run that has ended the phase in which the loop is.
LATER_PHASE: Final = 1 << 40


class Weight(NamedTuple):
    """A weight outside the vector. name: with its shape and type."""

    name: str
    checksum: int
    num_bytes: int


class Frozen(NamedTuple):
    """The weights at these places of `Model.frozen`. Without a path, the daemon requests them. With one, it brings those of that peer."""

    numbers: tuple[int, ...]
    path: str = ""
    peer: int = 0


class Ended(NamedTuple):
    """Precedes `Finish` if the loop has got the mean. The fields are those of `LoopProgress`."""

    goes_on: bool
    trained: int = 0
    untrained: int = 0


class Model(NamedTuple):
    """The loop begins a phase, and has written its model [num_elements] to a file that both use from now on. It waits for `Joined`.

    num_params, fingerprint: as in `Layout`. names: JSON with (the first element, the shape, the type) of each weight; null: not there.
    gradient_path, shapes: if the loop exchanges gradients, the file of `GradientSlots`, and the shapes of its slots.
    private: as in `LoopProgress`."""

    path: str
    num_elements: int
    num_params: int
    fingerprint: str
    names: str
    frozen: tuple[Weight, ...] = ()
    private: int = 0
    gradient_path: str = ""
    shapes: Shapes = ()
    freeze_batch_norm: int | None = None


#: The reply to `Lengths` in a run whose checkpoints have the format 1 of `ScriptOptimizer`.
OLD_RUN: Final = SitePlan(former_steps=-1)
#: The number of a step, from 1, and that of a sum in this step.
SumKey: TypeAlias = tuple[int, int]
#: The flag of a slot whose optimizer makes a step: without a gradient, and with one.
ABSENT, PRESENT = 1.0, 2.0
NUM_MARKS: Final = 16


class MixGradient(NamedTuple):
    """The loop has written a gradient of so many samples. The daemon mixes it with those of the neighbours, and returns this message.

    opened: as in `Moved`. is_first: whether it is the first gradient of a step."""

    opened: int
    samples: float
    is_first: bool


class Offer(NamedTuple):
    """The loop has written a gradient for the sum `key`, and waits for this sum. stride: that of its `SitePlan`.

    applied: the last sum in its weights. overflows: its GradScaler must skip the step. settings: as in `Contribution`, with this
    learning `rate`. marks: half of NUM_MARKS are weights, and the others are norms of tensors. should_freeze: as in `FeatureShift`."""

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


class Gain(NamedTuple):
    """As in `Pace`."""

    gain: float = 1.0
    limit: str = ""
    reason: str = ""


class Moved(NamedTuple):
    """The loop reports what it has done since its last report, and waits for `Mixed`.

    steps: all that it has made or skipped. opened: as in the last `Mixed`. has_moved: whether it has written its changed model to the
    vector. is_full: it makes no more steps with this model. leaves: it has left its training loop, and needs the mean of all models.
    fraction: its samples divided by those of the whole batches. batch_size, min_samples: as in `divide`.
    num_stepped: how many optimizers have made their part of the last step. rates: as in `LoopProgress`.
    step_seconds: of a typical one of these steps, without the longest, which can contain a validation."""

    steps: int = 0
    opened: int = 0
    has_moved: bool = False
    is_full: bool = False
    leaves: bool = False
    num_steps: int = 0
    samples: int = 0
    fraction: float = 1.0
    seconds: float = 0.0
    loss: float = math.nan
    batch_size: int = 0
    min_samples: int = 1
    gain: Gain = Gain()
    num_stepped: int = 0
    rates: tuple[float, ...] = ()
    offer: Offer | None = None
    keeps_training: bool = False
    step_seconds: float = 0.0


class Averaged(NamedTuple):
    """The loops of the last mean. num_lost: how many it lacks. most_steps: of one loop.

    is_premature: whether all of them have ended while they were skipping steps. began: as in `LoopProgress`.
    missing: the sites whose data some steps lack."""

    num_lost: int = 0
    most_steps: int = 0
    is_premature: bool = False
    began: int = 0
    missing: tuple[Absence, ...] = ()


class Mixed(NamedTuple):
    """opened: identifies the round of the loop's model. has_model: whether the vector has a new one.

    position: the loop skips its steps before this one. is_over: it skips all steps of this training loop. state: a file with the state of
    the optimizers after `state_steps` steps, or empty. num_stepped: as in `Moved`, at this position. began_at: when the run has begun.

    For sites: last: after so many steps, another one has ended its loop. rates: as in `Rates.highest`. work: this site's fraction of all.
    For gradients: sum: the answer to an `Offer`. applied: the last sum in the new model. moments: a file with the common state of the
    optimizers after it. has_drifted: as in `GradientRing`. frozen_at: as in `SumLog`."""

    opened: int = 0
    has_model: bool = False
    share: Share = Share()
    position: int = 0
    is_over: bool = False
    state: str = ""
    state_steps: int = 0
    averaged: Averaged = Averaged()
    num_stepped: int = 0
    began_at: float = 0.0
    last: int | None = None
    rates: tuple[float, ...] = ()
    work: float = 1.0
    sum: Sum | None = None
    applied: SumKey | None = None
    moments: str = ""
    has_drifted: bool = False
    frozen_at: int = 0


class Opened(NamedTuple):
    """The daemon needs a report after the present step, for instance because a round has opened."""


GossipMessage: TypeAlias = Frozen | Ended | Model | Lengths | SitePlan | MixGradient | Moved | Mixed | Opened
