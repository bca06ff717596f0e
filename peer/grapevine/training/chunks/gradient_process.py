"""Computes gradients in a separate process, so that the network code of the daemon and the computation do not slow each other down.

- The process is forked before any thread of the daemon starts. So it needs no imports, and shares the memory of the data set.
- Both processes use the same memory for the parameters [d] and for the gradient [d]. A chunk needs one message in each direction.
- The new process computes on the CPU, because a fork can't use the accelerator of its parent.
- If the code of the task crashes, only this process ends. The daemon reports the error, leaves the cluster in order and exits.
- When the daemon ends, the kernel ends this process (PR_SET_PDEATHSIG).
- Files that the task has opened stay open in the process. Sockets and pipes of the daemon are closed.
"""

import ctypes
import logging
import os
import signal
import stat
import sys
import time
import traceback
from contextlib import nullcontext, suppress
from multiprocessing import Pipe, resource_tracker
from multiprocessing.connection import Connection
from typing import Final, NoReturn

import numpy as np
import torch
from torch import Tensor

from grapevine.channel.gradient_worker import CheckSplit, ComputeGradient, GradientComputed, SplitChecked, receive, send
from grapevine.channel.shared_memory import map_vector
from grapevine.system.allocator import keep_free_memory
from grapevine.system.logs import event
from grapevine.system.user_errors import describe_error
from grapevine.training.chunks.chunk import Chunk, LocalGradientWorker
from grapevine.training.data.sampling import Indices
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.local_state import CHECK_FRACTION
from grapevine.training.model.plain_state import Path, from_text, to_text

log = logging.getLogger("grapevine.peer")

_PR_SET_PDEATHSIG: Final = 1

#: Added to the nice value of the daemon. If the daemon and its child process need the same core, the child gets three quarters of it.
DAEMON_NICENESS: Final = 5


class GradientWorkerFailed(Exception):
    """The task raised an exception in the gradient process. The message includes it."""


class GradientWorkerDied(Exception):
    """The gradient process exited. The message says how, for example "was killed by signal 9"."""


def lower_priority() -> None:
    """Lower the priority of this thread, and of all threads that it starts later. The priority cannot be raised again.

    The daemon calls this after it has forked the process that computes gradients. That process keeps its priority. So if the host is busy,
    exchanges become slow before the training does.
    """
    with suppress(OSError, AttributeError):  # a sandbox may forbid it, and Windows does not have it
        os.nice(DAEMON_NICENESS)


class GradientProcess:
    """Runs a `LocalGradientWorker` in a child process, with bitwise identical results.

    The constructor forks, so call it before any thread starts. Only one thread may call the methods, except `close`.

    Args:
        gradient_worker: Computes the gradients in the new process.
        model: The model of this worker, in the memory of `shared_vector`.
        first: The indices of some samples. The new process computes their gradient at once as a test, and because the first call of each
            torch function is slow.
        num_threads: How many processor cores the new process uses.
        check_seconds: How long a split check waits for an answer before `finish_start`. None means no limit.

    Raises:
        OSError: If no process is available.
    """

    def __init__(
        self,
        gradient_worker: LocalGradientWorker,
        model: FlatModel,
        first: Indices,
        num_threads: int = 1,
        check_seconds: float | None = None,
    ) -> None:
        self._vector, self._gradient = model.vector, model.gradient
        self.integers, self._plain = gradient_worker.integers, model.plain
        self._loaded_values: dict[Path, object] | None = None  # in the new process, as are the next two
        self._changed_paths, self._scan_at = set[Path](), 0.0
        self._is_testing = True  # whether the next result belongs to the first request
        self._connection, theirs = Pipe()
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # the stream may be closed, or an object of the task
                stream.flush()  # otherwise both processes would print the buffered text
        daemon = os.getpid()
        self.pid = os.fork()
        if self.pid == 0:
            self._run(daemon, theirs, gradient_worker, num_threads)
        theirs.close()
        self._status: int | None = None  # set when the process has exited
        self._is_loaded = False
        self._check_seconds = check_seconds
        self._is_checking = False  # whether the answer to a split check is overdue
        self.request(first)

    @property
    def dim(self) -> int:
        return self._vector.numel()

    def load(self, params: Tensor) -> None:
        """Copy these parameters and buffers [d] into the model. The following gradients are computed with them."""
        self._vector.copy_(params)
        self._is_loaded = True

    def compute(self, indices: Indices, seed: int = 0, position: int = 0) -> Chunk:
        """Compute the gradient of the samples with these indices [b]. The gradient [d] is valid until the next request.

        Args:
            seed: The seed for the task's random numbers.
            position: The number of samples that the peer consumed before these.

        Raises:
            GradientWorkerFailed: If the task raised an exception.
            GradientWorkerDied: If the child process exited.
        """
        self.request(indices, seed, position)
        return self.result()

    def check_split(self, request: CheckSplit) -> SplitChecked:
        """Run a split check in the process. The result is inconclusive after a timeout, and if the process has ended."""
        overdue = SplitChecked(is_equal=False, doubt="the split check took too long")
        if self._is_checking:
            return overdue
        try:
            send(self._connection, request)
            while (has_answer := self._connection.poll(self._check_seconds)) and self._is_testing:
                self._skip_test()
            if not has_answer:
                self._is_checking = True
                fields = event("split-check-skipped", seconds=self._check_seconds)
                log.warning(
                    "the split check has no result after %g s; starting without it", self._check_seconds, extra=fields
                )
                return overdue
            result = receive(self._connection)
        except EOFError, OSError, GradientWorkerDied:
            return SplitChecked(is_equal=False)
        assert isinstance(result, SplitChecked)
        return result

    def finish_start(self) -> None:
        """Wait for a split check that has timed out, because it still uses the model. Call this before `load`."""
        was_checking, self._is_checking, self._check_seconds = self._is_checking, False, None
        if was_checking:
            with suppress(EOFError, OSError, GradientWorkerDied):  # the next `compute` raises
                self._skip_test()
                receive(self._connection)

    def request(self, indices: Indices, seed: int = 0, position: int = 0) -> None:
        """Begin to compute a gradient. Call `result` before the next request."""
        is_loaded, self._is_loaded = self._is_loaded, False
        self._num_samples = len(indices)
        plain, self._plain.to_send = self._plain.to_send, None
        with suppress(OSError):  # the process has ended; `result` notices it
            send(self._connection, ComputeGradient(indices.tolist(), seed, position, is_loaded, plain))

    def result(self) -> Chunk:
        """Wait for the requested gradient."""
        self._skip_test()
        result = self._receive()
        if result.error:
            raise GradientWorkerFailed(result.error)
        if self._plain.to_send is None:
            self._plain.reported = result.plain
        return Chunk(self._gradient, self._num_samples, result.loss_sum, result.is_finite, loss_count=result.loss_count)

    def _skip_test(self) -> None:
        """Discard the result of the first request, unless it has been read."""
        if self._is_testing:
            self._receive()
            self._is_testing = False

    def _receive(self) -> GradientComputed:
        try:
            result = receive(self._connection)
        except EOFError, OSError:
            raise GradientWorkerDied(self._exit_reason()) from None
        assert isinstance(result, GradientComputed)
        return result

    def close(self) -> None:
        """Terminate the process, even during a computation. This is idempotent.

        A concurrent call of `compute` raises GradientWorkerDied.
        """
        if self._status is None:
            with suppress(ProcessLookupError):  # another thread has noticed its end in `_exit_reason`
                os.kill(self.pid, signal.SIGKILL)
            self._wait()
        self._connection.close()

    def _exit_reason(self) -> str:
        """Wait until the process has ended, and return how."""
        self._wait()
        code = os.waitstatus_to_exitcode(self._status or 0)
        return f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"

    def _wait(self) -> None:
        if self._status is None:
            try:
                self._status = os.waitpid(self.pid, 0)[1]
            except ChildProcessError:  # another thread waited at the same time
                self._status = self._status or 0

    # the new process

    def _run(self, daemon: int, connection: Connection, worker: LocalGradientWorker, num_threads: int) -> NoReturn:
        """Compute gradients in the new process, until the daemon ends. This process has a copy of the daemon's event loop, sockets and
        signal handlers, but must not use them."""
        try:
            _detach_from_daemon(daemon, connection)
            torch.set_num_threads(num_threads)
            keep_free_memory()
            while True:
                request = receive(connection)
                if isinstance(request, CheckSplit):
                    send(connection, worker.check_split(request))
                else:
                    assert isinstance(request, ComputeGradient)
                    send(connection, self._compute(request, worker))
        except EOFError, OSError:
            os._exit(0)  # the daemon has ended
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)

    def _compute(self, request: ComputeGradient, worker: LocalGradientWorker) -> GradientComputed:
        """Compute a gradient, and write it to the shared memory. The worker uses this memory itself, so nothing is copied."""
        try:
            if request.is_loaded:
                worker.load(self._vector)
            if request.plain is not None:
                self._plain.load(from_text(request.plain), replaces=True)
                self._loaded_values = self._plain.scan().values
            is_test, self._is_testing = self._is_testing, False
            with worker.trial() if is_test else nullcontext():
                chunk = worker.compute(np.array(request.indices, np.int64), request.seed, request.position)
            self._gradient.copy_(chunk.gradient)
            plain = "" if is_test else self._changed_values()
        except BaseException as error:  # the task may also call sys.exit
            return GradientComputed(0.0, False, describe_error(error))
        return GradientComputed(chunk.loss_sum, chunk.finite, loss_count=chunk.loss_count, plain=plain)

    def _changed_values(self) -> str:
        """Return the plain values that the passes have changed. Until there is one, the search takes at most CHECK_FRACTION of the time."""
        if (began := time.perf_counter()) < self._scan_at and not self._changed_paths:
            return ""
        entries = self._plain.changes(self._loaded_values, self._changed_paths)
        self._changed_paths = {each.path for each in entries}
        self._scan_at = began + (time.perf_counter() - began) / CHECK_FRACTION
        return to_text(entries)


def shared_vector(length: int) -> Tensor:
    """Return a zeroed vector in memory that is shared with processes forked later."""
    return map_vector(None, length)


def _detach_from_daemon(daemon: int, connection: Connection) -> None:
    signal.set_wakeup_fd(-1)
    for sign in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(sign, signal.SIG_IGN)  # the daemon handles the signal and then ends this process
    if ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL):
        raise RuntimeError("this system cannot end a process together with its parent")
    with suppress(Exception):  # stdout may be an object of the task
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # a killed process does not flush
    if os.getppid() != daemon:
        raise ConnectionResetError("the daemon has already ended")
    # DataLoader workers need the pipe to the resource tracker of `multiprocessing`.
    used = {0, 1, 2, resource_tracker._resource_tracker._fd, connection.fileno()}  # type: ignore[attr-defined]
    # The numbers must stay occupied, because their former owners still close them: libuv does so at each fork, and Python's objects when
    # they are freed. With O_PATH, reads and writes fail as on a closed descriptor.
    placeholder = os.open(os.devnull, os.O_PATH)
    for number in map(int, os.listdir("/proc/self/fd")):
        if number not in used and _belongs_to_daemon(number):
            os.dup2(placeholder, number, inheritable=False)
    os.close(placeholder)


def _belongs_to_daemon(number: int) -> bool:
    """Return whether the new process must close a file descriptor that it has inherited, because the daemon uses it.

    This is so for sockets and pipes, and for descriptors without a file type, such as those of an event loop. Files and devices stay open,
    because the task may read its data set from them."""
    try:
        mode = os.fstat(number).st_mode
    except OSError:
        return False  # the descriptor with which the folder was listed
    return stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode) or not stat.S_IFMT(mode)
