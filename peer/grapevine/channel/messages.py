"""The communication between a daemon and the processes that compute for it on the same machine.

There are two kinds of these processes. The training loop of a script connects to the daemon over a socket of the loopback interface. Both
prove with a key that they belong together. A process that computes gradients for a task is forked from the daemon (gradient_process.py).

Messages are JSON. Vectors lie in memory that both processes use: in a file that both map, or in memory that was mapped before the fork."""

from __future__ import annotations

import contextlib
import errno
import json
import math
import mmap
import os
import shutil
import socket
import tempfile
from collections.abc import Sequence
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from grapevine.allreduce.contribution import Contribution, Shapes, Sum
from grapevine.balancing.shards import Share
from grapevine.members.absence import Absence
from grapevine.wire.encoding import Amount, Encoding

if TYPE_CHECKING:
    import torch
    from torch import Tensor

#: The environment variable with the address of the daemon and its key.
VARIABLE: Final = "GRAPEVINE_LOOP"
#: The environment variable with the number of cores, if several loops on this computer share them.
CORES: Final = "GRAPEVINE_CORES"
#: The environment variable with the time at which the scripts of this computer were started, if others run in the same folder.
STARTED: Final = "GRAPEVINE_STARTED"
#: The environment variable with a folder for the files of a loop that nobody needs after the run.
FILES: Final = "GRAPEVINE_FILES"
#: The environment variable with a file to which the first script adds its warnings, so that those of the others are not repeated.
WARNINGS: Final = "GRAPEVINE_WARNINGS"
#: The environment variable with the folder of a script that must not write results (launch/folders/private_copy.py).
PRIVATE: Final = "GRAPEVINE_PRIVATE"
#: The environment variable with which ssh and Slurm name the cluster, as HOST:PORT. Their machines can have different `--join` addresses.
CLUSTER: Final = "GRAPEVINE_CLUSTER"
#: The environment variable with which ssh and Slurm give a machine the number of its first process, for `{peer}`. A colon and the
#: distance between its numbers can follow.
FIRST: Final = "GRAPEVINE_FIRST"
#: The environment variable with a file that always has the number of steps of the first script (launch/ssh/agent.py).
STEPS: Final = "GRAPEVINE_STEPS"
#: The environment variable with the file that a child of a script creates if it has not used the cluster (script/children.py).
UNUSED: Final = "GRAPEVINE_UNUSED"
#: A script enters with its number plus this one for a connection without messages, which shows that the daemon still runs.
FOR_LIFE: Final = 2000
#: A script has a second connection for shared calls (grapevine/protocols/shared_calls). It enters with its number plus this one.
FOR_CALLS: Final = 1000


class Reached(NamedTuple):
    """How far the first script of a daemon is. withheld: the files that it has not written, because it was fast-forwarding."""

    steps: int = 0
    withheld: Sequence[str] = ()

    def save(self, folder: Path) -> None:
        with contextlib.suppress(OSError):
            (folder / "reached.new").write_text(json.dumps(self))
            os.replace(folder / "reached.new", folder / "reached")

    @classmethod
    def load(cls, folder: Path) -> Reached:
        with contextlib.suppress(OSError, ValueError):
            return cls(*json.loads((folder / "reached").read_text()))
        return cls()


# from the loop


class Enter(NamedTuple):
    """The first message of a loop. number: its number among the loops of this daemon, from 0."""

    number: int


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


class Saved(NamedTuple):
    """The loop has written its state to a file, because another machine needs it. With gossip, the path is empty if that has failed.

    steps: with gossip, how many steps the state contains."""

    path: str
    steps: int = 0


class Exported(NamedTuple):
    """The reply to `Export`. path: the file with the weights; empty if the loop can't write it."""

    path: str


class Advanced(NamedTuple):
    """Where the loop computes, and which fraction of its training is done. counter: what has counted this; empty: it is unknown."""

    device: str = ""
    counter: str = ""
    fraction: Amount = 0.0


class Finish(NamedTuple):
    """The loop has ended normally. The daemon replies with `Save` while other machines need the final state, and then with `Left`."""


class Interrupt(NamedTuple):
    """The loop ends, but the others go on, for instance after ctrl-C. If it ends without this message or `Finish`, it has failed."""


# from the daemon


class Joined(NamedTuple):
    """This machine is a part of the cluster now. seed: a random number that all machines have. peer: the number of this machine.

    num_others: how many other machines are there. address: where more machines can join. page: the web page of this machine, or "".
    has_other_buffers: with gossip, whether the private buffers of the sites differ."""

    seed: int
    peer: int
    num_others: int
    address: str
    page: str
    has_other_buffers: bool = False


class Others(NamedTuple):
    """The number of other machines has changed."""

    num_others: int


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


class Restore(NamedTuple):
    """The loop must continue with the state in this file, and skip the step in which it is. is_final: as in `Load`."""

    path: str
    share: Share
    is_final: bool = False


class Resting(NamedTuple):
    """The steps are faster without this machine. link_seconds: as in `Rested`."""

    link_seconds: float


class Save(NamedTuple):
    """Another machine needs the final state of the loop. The loop replies with `Saved`."""


class Export(NamedTuple):
    """`grapevine export` needs the weights of the loop, as soon as they are right."""


class TrainingEnded(NamedTuple):
    """The training is complete. The loop must make no more steps. has_model: if not, the process must exit."""

    has_model: bool


class Left(NamedTuple):
    """The reply to `Finish`: the loop may exit.

    With gossip: difference: why the final models differ, or empty. goes_on: whether the daemon waits for the `Model` of the next phase."""

    difference: str = ""
    goes_on: bool = False


class DaemonFailed(NamedTuple):
    """The daemon ends because of an error. sentence: the error message. code: the exit code. is_refusal: as in `Failed`."""

    sentence: str
    code: int
    is_refusal: bool = False


# between the daemon and a loop that is the trainer of a gossip algorithm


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


class Lengths(NamedTuple):
    """The steps of a site's training loop, and the batches of its epoch; 0: unknown. The reply has the smallest ones of all sites."""

    planned: int = 0
    epoch: int = 0

    def over(self, shortest: Lengths) -> float:
        """Return how many gradients this site accumulates for a step."""
        ratios = (max(own / least, 1.0) for own, least in zip(self, shortest, strict=True) if least)
        return next(ratios, 1.0)


#: The reply in a run whose checkpoints have the format 1 of `ScriptOptimizer`.
OLD_RUN: Final = Lengths(-1, -1)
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
    """The loop has written a gradient for the sum `key`. applies: it waits for this sum; otherwise it accumulates.

    applied: the last sum in its weights. overflows: its GradScaler must skip the step. settings: as in `Contribution`, with this
    learning `rate`. marks: half of NUM_MARKS are weights, and the others are norms of tensors."""

    key: SumKey
    applies: bool
    applied: SumKey
    weight: float
    is_finite: bool = True
    overflows: bool = False
    settings: str = ""
    rate: float = 0.0
    marks: tuple[float, ...] = ()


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
    largest: how many gradients the largest one accumulates.
    For gradients: sum: the answer to an `Offer`. applied: the last sum in the new model. moments: a file with the common state of the
    optimizers after it. has_drifted: as in `GradientRing`."""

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
    largest: float = 1.0
    sum: Sum | None = None
    applied: SumKey | None = None
    moments: str = ""
    has_drifted: bool = False


class Opened(NamedTuple):
    """The daemon needs a report after the present step, for instance because a round has opened."""


# between the daemon and a process that computes gradients


class Compute(NamedTuple):
    """Compute the gradient of the samples with these indices. seed, position: as in `LocalGradientWorker.compute`. is_loaded: whether the
    daemon has written new parameters to the shared vector."""

    indices: list[int]
    seed: int = 0
    position: int = 0
    is_loaded: bool = False


class Computed(NamedTuple):
    """The gradient is in the shared vector now. error: the error of the task, or "". The other fields: as in `Chunk`."""

    loss_sum: float
    is_finite: bool
    error: str = ""


_FromLoop: TypeAlias = Enter | Ready | Memory | Step | Saved | Exported | Advanced | Finish | Interrupt | Frozen | Ended
_ToLoop: TypeAlias = Joined | Others | Start | Summed | Restore | Resting | Save | TrainingEnded | Left | DaemonFailed
_OfGossip: TypeAlias = Model | Lengths | MixGradient | Moved | Mixed | Opened
Message: TypeAlias = _FromLoop | _ToLoop | Project | Export | _OfGossip | Compute | Computed
_ENCODING: Final = Encoding[Message](Message)


def send(connection: Connection, message: Message) -> None:
    """Send a message to the other process. Raises OSError if that process has ended."""
    connection.send_bytes(_ENCODING.encode(message))


def receive(connection: Connection) -> Message:
    """Wait for the next message of the other process. Raises EOFError or OSError if that process has ended."""
    return _ENCODING.decode(connection.recv_bytes())


def connect(address: tuple[str, int], key: bytes) -> Connection:
    """Connect to the daemon of this loop."""
    connection = Client(address, "AF_INET", authkey=key)
    send_at_once(connection)
    return connection


def send_at_once(connection: Connection) -> None:
    """Make the connection blocking, and send each message at once. Otherwise, the system waits for more data after a part of one."""
    used = socket.socket(fileno=connection.fileno())
    try:
        used.setblocking(True)
        used.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    finally:
        used.detach()  # the connection stays open


# vectors and states


def make_file(num_bytes: int = 0) -> Path:
    """Make a temporary file, filled with so many zeros.

    If the folder for temporary files is full or missing, use shared memory. Raises OSError if that fails too."""
    try:
        return _make_file(None, num_bytes)
    except OSError as error:
        with contextlib.suppress(OSError):
            return _make_file("/dev/shm", num_bytes)
        why = f"{error.strerror}: the folder for temporary files needs {num_bytes / 1e6:,.0f} MB; set TMPDIR to another folder"
        raise OSError(error.errno, why) from None


def _make_file(folder: str | None, num_bytes: int) -> Path:
    if num_bytes > shutil.disk_usage(folder or tempfile.gettempdir()).free:  # another machine can name any size
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    descriptor, name = tempfile.mkstemp(prefix="grapevine-", dir=folder)
    try:
        with os.fdopen(descriptor, "wb") as file:
            for start in range(0, num_bytes, 1 << 20):  # a file with holes could exceed the space of the disk later
                file.write(bytes(min(1 << 20, num_bytes - start)))
    except OSError:
        remove(Path(name))
        raise
    return Path(name)


def map_vector(path: Path | None, num_elements: int, dtype: torch.dtype | None = None) -> Tensor:
    """Return a vector [num_elements] of float32 or another type, in memory that other processes can use too.

    path: the file that they all map. None: the memory has no file, and is shared with the processes that are forked from this one later."""
    import torch  # loading torch takes seconds, and not every user of this module needs vectors

    dtype = dtype or torch.float32
    num_bytes = num_elements * dtype.itemsize
    if path is None:
        return torch.frombuffer(mmap.mmap(-1, num_bytes), dtype=dtype)
    with path.open("r+b") as file:
        return torch.frombuffer(mmap.mmap(file.fileno(), num_bytes), dtype=dtype)


def take_vector(path: Path, num_elements: int, dtype: torch.dtype | None = None) -> Tensor:
    """Return the vector in a file of the other process, and delete the file."""
    vector = map_vector(path, num_elements, dtype)
    remove(path)
    return vector


def remove(path: Path) -> None:
    """Delete a file. Some systems refuse this while a process uses it; they clear the folder for temporary files later."""
    with contextlib.suppress(OSError):
        path.unlink()
