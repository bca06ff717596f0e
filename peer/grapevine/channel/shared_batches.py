"""The messages between a daemon and a training loop that shares its batches (`--split loader`)."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from grapevine.allreduce.contribution import Contribution, Sum
from grapevine.balancing.shards import Share

# from the loop


class Ready(NamedTuple):
    """The loop has its model, and reads its first batch now. It waits for `Start` or `Restore`. after: the kind of its last gradient.

    whole_seconds: the duration of a step with a whole batch. digest: identifies the state of the loop; None: unknown.
    num_elements: the size of its gradient, as in `Join`; 0: the machine must not rest."""

    after: str
    whole_seconds: float
    digest: int | None
    num_elements: int = 0


class Memory(NamedTuple):
    """The loop has made a file for a vector. number: identifies the vector in `Step`."""

    number: int
    path: str
    num_elements: int


class Alone(NamedTuple):
    """The steps that a loop has made without its daemon since its last message."""

    num_steps: int = 0
    samples: float = 0.0
    seconds: float = 0.0


class Step(NamedTuple):
    """The loop has computed the gradient of its part of a batch, and waits for the sum. memory: the number of the vector.

    seconds, samples: how long it has computed, and for how many samples. num_ahead: how many batches its data loader has
    requested in advance. loss: of this machine's part, or None. scratch: with `--compress`, the number of `Factors.scratch`."""

    memory: int
    about: Contribution
    seconds: float
    samples: float
    num_ahead: int
    alone: Alone = Alone()
    loss: float | None = None
    scratch: int | None = None


class Project(NamedTuple):
    """The request for the second vector of `--compress`, and also its answer."""

    number: int


class Skipping(NamedTuple):
    """The loop still skips the steps before its last state. If the training is complete, the daemon replies with `StopSkipping`."""


class CheckpointState(NamedTuple):
    """The loop has saved its state for `--checkpoint`.

    Attributes:
        steps: How many steps the state contains.
        sources: The name and the digest of each file of the script.
        seconds: How long the loop took to save the state.
        is_final: Whether the script has ended. The state then has only the weights.
        path: The file with the state; empty if the loop could not write it.
    """

    steps: int
    sources: list[tuple[str, str]]
    seconds: float
    is_final: bool
    path: str = ""


# from the daemon


class Start(NamedTuple):
    """The loop may begin. saves: whether it must first send its state (`Saved`)."""

    share: Share
    saves: bool


class Summed(NamedTuple):
    """The gradient of the whole batch is in the vector now. num_behind: how many steps the loop is late. saves: whether it must send its
    state (`Saved`) after this step. alone_seconds: for how long the loop may go on without the daemon, because no other machine takes
    part. has_rounded: whether a vector has travelled with 8 bits so far."""

    sum: Sum
    share: Share | None
    num_behind: int
    saves: bool
    alone_seconds: float = 0.0
    has_rounded: bool = False
    round_trip: float = 0.0  # as in `Pace`
    needs_checkpoint: bool = False  # whether the loop must send a `CheckpointState` after this step


class Restore(NamedTuple):
    """The loop must continue with the state in this file, and skip the steps that it contains. is_final: as in `Load`."""

    path: str
    share: Share
    is_final: bool = False
    is_checkpoint: bool = False


class StopSkipping(NamedTuple):
    """The other peers have completed the training. The loop gets the final state in reply to its next `Step`."""


class Resting(NamedTuple):
    """The steps are faster without this machine. link_seconds: as in `Rested`."""

    link_seconds: float


class TrainingEnded(NamedTuple):
    """The training is complete. The loop must make no more steps. has_model: if not, the process must exit."""

    has_model: bool


BatchMessage: TypeAlias = (
    Ready
    | Memory
    | Step
    | Project
    | Start
    | Summed
    | Restore
    | Resting
    | TrainingEnded
    | Skipping
    | StopSkipping
    | CheckpointState
)
