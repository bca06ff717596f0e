"""The messages between a daemon and a training loop that uses loader sharding (`--split loader`)."""

from typing import NamedTuple

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.balancing.shards import ShardAssignment

# from the loop


class Ready(NamedTuple):
    """The loop is ready to join the other peers, possibly after a few steps alone. It waits for `Start` or `Restore`.

    Attributes:
        after: Identifies the optimizer and the parameter shapes of its last gradient.
        whole_seconds: The duration of a step with a full batch.
        digest: A hash of the loop's training state; None if unknown.
        num_elements: The size of its gradient, in compressed bytes with `--compress`. With 0, the peer is never made idle.
    """

    after: str
    whole_seconds: float
    digest: int | None
    num_elements: int = 0


class SharedVectorFile(NamedTuple):
    """The loop created a file for a shared vector. `StepGradient` refers to that vector by `number`."""

    number: int
    path: str
    num_elements: int


class StepsAlone(NamedTuple):
    """The steps that a loop took without its daemon since its last message."""

    num_steps: int = 0
    samples: float = 0.0
    seconds: float = 0.0


class StepGradient(NamedTuple):
    """The loop computed the gradient of its shard, and waits for the all-reduce.

    Attributes:
        memory: The number of the shared vector that holds the gradient.
        about: The gradient's metadata.
        seconds: The compute time.
        samples: The number of samples in the shard.
        num_ahead: How many batches the data loader prefetched.
        alone: The steps taken without the daemon since the last message.
        loss: The shard's loss, or None.
        scratch: With `--compress`, the number of the shared vector `Factors.scratch`.
    """

    memory: int
    about: Contribution
    seconds: float
    samples: float
    num_ahead: int
    alone: StepsAlone = StepsAlone()
    loss: float | None = None
    scratch: int | None = None


class ProjectGradient(NamedTuple):
    """With `--compress`, the daemon's request for the second PowerSGD factor. The loop replies with the same message."""

    number: int


class StillSkipping(NamedTuple):
    """The loop is still skipping the steps that its loaded state includes. If training is over, the daemon replies `StopSkipping`."""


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
    """The loop may start training.

    Attributes:
        share: Its shard of each batch.
        saves: Whether it must first send its state (`StateWritten`).
    """

    share: ShardAssignment
    saves: bool


class GradientReduced(NamedTuple):
    """The all-reduce is complete, and the shared vector holds the gradient of the full batch.

    Attributes:
        sum: The result's metadata.
        share: The loop's next shard assignment, if there is one.
        num_behind: How many steps the loop is behind.
        saves: Whether it must send its state (`StateWritten`) after this step.
        alone_seconds: How long it may continue without the daemon, because no other peer takes part.
        has_quantized: Whether any vector was quantized to int8 so far.
        round_trip: The round-trip time to the farthest peer, in seconds; 0 if unknown.
        needs_checkpoint: Whether the loop must send a `CheckpointState` after this step.
    """

    sum: AllReduceResult
    share: ShardAssignment | None
    num_behind: int
    saves: bool
    alone_seconds: float = 0.0
    has_quantized: bool = False
    round_trip: float = 0.0
    needs_checkpoint: bool = False


class Restore(NamedTuple):
    """The loop must load a training state, and skip the steps that it includes.

    Attributes:
        path: The file with the state.
        share: The loop's shard of each batch.
        is_final: Whether this is the state at the end of training.
        is_checkpoint: Whether it comes from a checkpoint rather than another peer.
    """

    path: str
    share: ShardAssignment
    is_final: bool = False
    is_checkpoint: bool = False


class StopSkipping(NamedTuple):
    """The other peers have completed the training. The loop gets the final state in reply to its next `StepGradient`."""


class PeerIdle(NamedTuple):
    """This peer is idle, because steps are faster without it.

    Attributes:
        link_seconds: How long its link takes to transfer a gradient, if that is the reason; otherwise 0.
    """

    link_seconds: float


class TrainingEnded(NamedTuple):
    """Training is complete, so the loop must take no more steps. Unless `has_model` is set, the process must exit."""

    has_model: bool


BatchMessage = (
    Ready
    | SharedVectorFile
    | StepGradient
    | ProjectGradient
    | Start
    | GradientReduced
    | Restore
    | PeerIdle
    | TrainingEnded
    | StillSkipping
    | StopSkipping
    | CheckpointState
)
