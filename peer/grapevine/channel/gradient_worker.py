"""The messages between a daemon and the forked process that computes the gradients of a task (training/chunks/gradient_process.py)."""

from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from grapevine.wire.encoding import Encoding


class ComputeGradient(NamedTuple):
    """From the daemon: compute the gradient of a micro-batch.

    Attributes:
        indices: The samples' indices in the data set.
        seed: The seed of the peer's `SampleStream`.
        position: The micro-batch's position in that stream.
        is_loaded: Whether the daemon wrote new parameters to the shared vector.
        plain: The plain values of a state that the daemon has loaded (training/model/plain_state.py), or None.
    """

    indices: list[int]
    seed: int = 0
    position: int = 0
    is_loaded: bool = False
    plain: str | None = None


class GradientComputed(NamedTuple):
    """From the worker: the gradient is in the shared vector.

    Attributes:
        loss_sum: The sum of the samples' losses.
        is_finite: Whether all gradients and losses are finite.
        error: The task's error message, or "".
        loss_count: See `Chunk`.
        plain: The plain values that the passes have changed.
    """

    loss_sum: float
    is_finite: bool
    error: str = ""
    loss_count: float | None = None
    plain: str = ""


class CheckSplit(NamedTuple):
    """From the daemon: test whether the gradients of a batch's parts add up to the batch's.

    Attributes:
        seconds: No further batch is compared after this time. 0 means no limit.
        peer: The peer whose shard of a stream provides the samples.
        only_queue: Whether the batch is never split, so that only `SplitChecked.queue` matters.
    """

    batch_samples: int
    part_samples: int
    seconds: float = 0.0
    peer: int = 0
    only_queue: bool = False


class SplitChecked(NamedTuple):
    """From the worker: the result of a split check. If it is inconclusive, `is_equal` and `cause` are both false.

    Attributes:
        is_equal: Whether the gradients add up.
        cause: Why they do not.
        suspicion: Why they probably do not, although the check could not show it.
        doubt: Why the check can't rule out that they differ.
        changes_loss: Whether the parts train another objective: neither BatchNorm nor rounding explains the `cause`.
        queue: The name of a float buffer to which each pass appends its samples, or "".
    """

    is_equal: bool
    cause: str = ""
    suspicion: str = ""
    doubt: str = ""
    changes_loss: bool = False
    queue: str = ""

    @property
    def warning(self) -> str:
        """The end of a sentence about the split, or "" if there is no reason to warn."""
        if self.cause:
            return f"changes the gradient: {self.cause}"
        return self.suspicion and f"may change the gradient: {self.suspicion}"


WorkerMessage = ComputeGradient | GradientComputed | CheckSplit | SplitChecked
_ENCODING: Final = Encoding[WorkerMessage](WorkerMessage)


def send(connection: Connection, message: WorkerMessage) -> None:
    """Send a message to the other process. Raises OSError if that process has ended."""
    connection.send_bytes(_ENCODING.encode(message))


def receive(connection: Connection) -> WorkerMessage:
    """Wait for the next message of the other process. Raises EOFError or OSError if that process has ended."""
    return _ENCODING.decode(connection.recv_bytes())
