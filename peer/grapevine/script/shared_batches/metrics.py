"""Records the values that a script reads from tensors, and returns them to a script that skips steps.

Evaluations in skipped steps see constant weights. With the recorded values, the script still decides as the run did about early stopping,
its learning rate and its best model. A read is identified by its step, its source line, and its index among that line's reads."""

from __future__ import annotations

import gzip
import io
import json
import sys
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

import numpy
import torch
from torch import Tensor, nn

from grapevine.script.loader.position import Phase
from grapevine.script.shared_batches.counters import Counters
from grapevine.script.state.read_hooks import PLAIN
from grapevine.script.state.read_keys import module_of, read_key
from grapevine.system.torch_internals import untraced

#: The limit for the compressed steps of a log, and for the uncompressed values of one step.
MAX_BYTES: Final = 32 << 20
#: The approximate memory of a Python string without its characters.
STRING_BYTES: Final = 56
GZIP: Final = 16 + zlib.MAX_WBITS
#: The key of the script's counters in a log.
COUNTERS: Final = "counters"
#: The log has the counters of each epoch, so it leaves out lists with more floats than this.
MAX_LOGGED_FLOATS: Final = 64
#: After this many all-reduces, the first iteration of an epoch is over, also in a GAN. Its meters then exist.
FIRST_SUMS: Final = 3


class _Log:
    """A gzip stream with one line for each step that has reads.

    Attributes:
        own: The values that the script received in this step, by the keys of their lines.
        saved: The values that the run received in this step.
    """

    def __init__(self) -> None:
        self.own: dict[str, list[str]] = {}
        self.saved: dict[str, list[str]] = {}
        self.is_full = False
        self._step = self._step_bytes = 0
        self._data, self._compressor = bytearray(), zlib.compressobj(1, wbits=GZIP)
        self._lines: Iterator[bytes] = iter(())
        self._next_line = b""

    def add(self, key: str, value: Any) -> None:
        self.is_full |= max(len(self._data), self._step_bytes + getattr(value, "nbytes", 0)) > MAX_BYTES
        if not self.is_full:
            self.own.setdefault(key, []).append(text := _encode(value))
            self._step_bytes += len(text) + STRING_BYTES

    def move_to(self, step: int) -> None:
        if self.own:
            self._data += self._compressor.compress(self._line())
        self._step, self._step_bytes, self.own = step, 0, {}
        self._read()

    def pack(self) -> Tensor:
        compressor = self._compressor.copy()
        return torch.frombuffer(self._data + compressor.compress(self._line()) + compressor.flush(), dtype=torch.uint8)

    def replay(self, packed: Tensor | None) -> None:
        self._lines = iter(() if packed is None else gzip.GzipFile(fileobj=io.BytesIO(packed.numpy().tobytes())))
        self._next_line = next(self._lines, b"")
        self._read()

    def _line(self) -> bytes:
        return f"{self._step:16}{json.dumps(self.own)}\n".encode()

    def _read(self) -> None:
        self.saved = {}
        while self._next_line and (step := int(self._next_line[:16])) <= self._step:
            if step == self._step:
                self.saved = json.loads(self._next_line[16:])
            self._next_line = next(self._lines, b"")


class Metrics:
    """Records the script's tensor reads, such as `loss.item()`, and replays those of the run in skipped steps.

    Args:
        phase: Returns what the script does now.
        on_mismatch: Called with a reason if a skipped evaluation can't get the values of the run.
    """

    def __init__(self, phase: Callable[[], Phase], on_mismatch: Callable[[str], None]) -> None:
        self._phase, self._on_mismatch = phase, on_mismatch
        # Only evaluations must match. The other reads depend on the size of a shard, or only format a text.
        self._evaluations, self._others = _Log(), _Log()
        self.counters, self._counter_log = Counters(), _Log()
        self._num_sums_since_break = 0

    def state(self) -> dict[str, Any]:
        evaluations = None if self._evaluations.is_full else self._evaluations.pack()
        return {"evaluations": evaluations, "others": self._others.pack(), COUNTERS: self._counter_log.pack()}

    def replay(self, state: dict[str, Any]) -> None:
        """Give the script the values of this state from now on."""
        self._evaluations.replay(state["evaluations"])
        self._others.replay(state["others"])
        self._counter_log.replay(state.get(COUNTERS))
        if state["evaluations"] is None:
            self._on_mismatch(f"they read more than {MAX_BYTES >> 20} MB from tensors")

    def end_replay(self) -> None:
        for log in (self._evaluations, self._others, self._counter_log):
            log.replay(None)

    def move_to(self, step: int) -> None:
        """Start recording the reads after this step. Report a mismatch if the previous step's reads differed from the run's."""
        own, saved = self._evaluations.own, self._evaluations.saved
        if any(len(own[key]) < len(texts) for key, texts in saved.items() if key in own):
            self._on_mismatch("the script reads fewer values from tensors than the run did")
        elif saved.keys() - own.keys() and own.keys() - saved.keys():
            self._on_mismatch("the script reads tensors at different source lines than the run did")
        for log in (self._evaluations, self._others, self._counter_log):
            log.move_to(step)
        self._num_sums_since_break += 1
        if self._num_sums_since_break == FIRST_SUMS:
            self.counters.observe()

    @untraced
    def sync_counters(self) -> None:
        """Record the script's counters when an epoch ends or an evaluation begins. In a skipped step, first restore the run's values."""
        self._num_sums_since_break = 0
        self.counters.correct_sums()
        for text in self._counter_log.saved.get(COUNTERS, ()):
            self.counters.restore(json.loads(text))
        if not self._counter_log.is_full:
            self._counter_log.add(COUNTERS, self.counters.save(MAX_LOGGED_FLOATS))

    def see(self, name: str, value: Any, caller: FrameType) -> Any:
        """Record a read. Return the value of the run in a skipped step, and otherwise the script's own."""
        phase = self._phase()
        if not _may_be_metric(value, phase, caller) or (key := read_key(name, caller)) is None:
            return value
        must_match = phase is Phase.EVALUATION and sys._getframe(2).f_code.co_name != "__format__"
        log = self._evaluations if must_match else self._others
        if key in log.saved and not log.is_full:
            texts, rank = log.saved[key], len(log.own.get(key, ()))
            if rank < len(texts) and (saved := _decode(texts[rank], value)) is not None:
                value = saved
            elif must_match:
                place = f"{caller.f_code.co_filename}:{caller.f_lineno}"
                self._on_mismatch(f"{place} reads a different number of values than in the run")
        log.add(key, value)
        return value


def _may_be_metric(value: Any, phase: Phase, caller: FrameType) -> bool:
    """Return False for the sizes and indices of a batch or inside a model, which must fit the script's own tensors."""
    if isinstance(value, float):
        return True
    if phase is Phase.BEFORE_STEP or not isinstance(value, PLAIN) or isinstance(value, str):
        return False
    if phase is Phase.AFTER_STEP and torch.is_grad_enabled() and not isinstance(value, bool):
        return False
    frame = caller if isinstance(value, int) or phase is Phase.AFTER_STEP else None
    while frame is not None and module_of(frame) != nn.Module.__module__:
        frame = frame.f_back
    return frame is None


def _encode(value: Any) -> str:
    if isinstance(value, float | int | dict):
        return json.dumps(value)
    array = numpy.asarray(value)
    return f"{array.dtype.str}{array.shape}:{b64encode(array.tobytes()).decode()}"


def _decode(text: str, own: Any) -> Any:
    """Return a recorded value, or None if it has another type or shape than the script's own."""
    layout, _, data = text.rpartition(":")
    if not layout:
        return value if type(value := json.loads(data)) is type(own) else None
    array = numpy.asarray(own)
    if layout != f"{array.dtype.str}{array.shape}":
        return None
    if (content := b64decode(data)) == array.tobytes():
        return own  # it still shares its memory with the tensor
    array = numpy.frombuffer(content, array.dtype).reshape(array.shape)
    return array.copy() if isinstance(own, numpy.ndarray) else array.tolist()
