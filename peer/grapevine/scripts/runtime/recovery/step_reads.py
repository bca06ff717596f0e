"""Selects and stores the tensor reads (reads.py) of the engines that skip steps: loader sharding and gossip.

Skipped steps have small placeholder batches. So a recorded value must have the shape of the script's own, and sums over the batches are
restored separately (counters.py)."""

import json
import math
from collections.abc import Callable
from itertools import takewhile
from types import FrameType
from typing import Any, Final

import numpy
import torch
from torch import nn

from grapevine.scripts.runtime.loader.position import Phase
from grapevine.scripts.runtime.recovery.counters import Counters
from grapevine.scripts.runtime.recovery.exports import Place, is_exported, running_places
from grapevine.scripts.runtime.recovery.reads import Read, ReadRecorder
from grapevine.scripts.runtime.recovery.step_log import StepLog
from grapevine.scripts.runtime.state.read_keys import callers, module_of, read_key
from grapevine.scripts.system.torch_internals import untraced
from grapevine.system.own_process import print_warning

#: The limits for the compressed values of evaluations, and for each other log. Together they must fit into a snapshot of gossip.
EVALUATION_BYTES: Final = 32 << 20
OTHER_BYTES: Final = 8 << 20
#: An array or a list with more elements is not recorded if the script only writes it to a file.
MAX_EXPORTED: Final = 1024
OTHER_RESULTS: Final = (
    "evaluations in the skipped steps print and log different results than in the run, because {}. The learning rate and the "
    "variables of your own code are restored from the run; a framework's variables are restored only if their names contain "
    "best, patience, bad or wait"
)
TOO_MUCH: Final = (
    "{} has read more values from tensors than Grapevine keeps, so a resumed run or a late peer gets different ones there; "
    "reduce large tensors with torch before you read them"
)
#: The key of the script's counters in a log.
COUNTERS: Final = "counters"
#: After this many all-reduces, the first iteration of an epoch is over, also in a GAN. Its meters then exist.
FIRST_SUMS: Final = 3


class StepReads(ReadRecorder):
    """Records the script's tensor reads, such as `loss.item()`, and replays those of the run in skipped steps.

    Args:
        phase: Returns what the script does now.
        on_mismatch: Called with a reason if a skipped evaluation can't get the values of the run.
    """

    def __init__(
        self, phase: Callable[[], Phase], on_mismatch: Callable[[str], None], counters: Counters | None = None
    ) -> None:
        self._phase, self._on_mismatch = phase, on_mismatch
        # Only evaluations must match. The other reads depend on the size of a shard, or only format a text.
        self._evaluations, self._others = StepLog(EVALUATION_BYTES), StepLog(OTHER_BYTES)
        self._log = self._others  # of the current read
        self.counters, self._counter_log = counters or Counters(), StepLog(OTHER_BYTES)
        self._num_sums_since_break = 0
        self._training: list[Place] = []  # where the last step was taken
        self._lost: dict[str, str] = {}  # the locations of the reads that lack values, by their keys
        self._lost_in_run: set[str] = set()
        self._has_warned = False

    def state(self) -> dict[str, Any]:
        """Return the recorded values, and warn once if some are missing."""
        if self._lost and not self._has_warned:
            self._has_warned = True
            print_warning(TOO_MUCH.format(next(iter(self._lost.values()))))
        logs = {"evaluations": self._evaluations, "others": self._others, COUNTERS: self._counter_log}
        return {"lost": [*self._lost], **{name: log.pack() for name, log in logs.items()}}

    def replay(self, state: dict[str, Any]) -> None:
        """Give the script the values of this state from now on."""
        self._evaluations.replay(state["evaluations"])
        self._others.replay(state["others"])
        self._counter_log.replay(state.get(COUNTERS))
        self._lost_in_run = set(state.get("lost", ()))
        if state["evaluations"] is None:  # a full log in format 3
            self._on_mismatch("they read more values from tensors than Grapevine keeps")

    def end_replay(self) -> None:
        self._lost_in_run = set()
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
        self._training = running_places()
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
        if not self._counter_log.dropped:
            self._counter_log.add(COUNTERS, self.counters.save(is_brief=True))

    def _select(self, name: str, value: Any, caller: FrameType) -> str | None:
        phase = self._phase()
        if not _may_be_metric(value, phase, caller) or (key := read_key(name, caller)) is None:
            return None
        if math.prod(_shape(value)) > MAX_EXPORTED and is_exported(caller, self._training):
            return None
        must_match = phase is Phase.EVALUATION and not (isinstance(value, str) or _is_formatted(caller))
        self._log = self._evaluations if must_match else self._others
        return key

    def _lookup(self, read: Read) -> str | None:
        return self._log.next_saved(read.key)

    def _adopt(self, recorded: Any, own: Any) -> Any:
        if type(recorded) is not type(own) or _shape(recorded) != _shape(own):
            return None
        if isinstance(own, numpy.ndarray):  # if possible, it still shares its memory with the tensor
            return own if recorded.tobytes() == own.tobytes() else recorded.copy()
        return recorded

    def _store(self, read: Read, value: Any, *, is_replayed: bool) -> None:
        log = self._log
        if not is_replayed and read.key in self._lost_in_run:
            self._on_mismatch(f"{read.location} has read more values than Grapevine keeps")
        elif not is_replayed and log is self._evaluations and read.key in log.saved:
            self._on_mismatch(f"{read.location} reads a different number of values than in the run")
        log.add(read.key, value)
        if read.key in log.dropped:
            self._lost[read.key] = read.location


def _may_be_metric(value: Any, phase: Phase, caller: FrameType) -> bool:
    """Return False for the sizes and indices of a batch or inside a model, which must fit the script's own tensors."""
    if isinstance(value, float):
        return True
    if phase is Phase.BEFORE_STEP:
        return False
    if phase is Phase.AFTER_STEP and torch.is_grad_enabled() and not isinstance(value, bool | str):
        return False
    may_be_size = isinstance(value, int) or phase is Phase.AFTER_STEP
    return not (may_be_size and nn.Module.__module__ in map(module_of, callers(caller)))


def _is_formatted(caller: FrameType) -> bool:
    """Return whether a frame reads a tensor by formatting it."""
    return any(each.f_code.co_name == "__format__" for each in takewhile(lambda each: each is not caller, callers()))


def _shape(value: Any) -> tuple[int, ...]:
    if isinstance(value, list):
        return (len(value), *_shape(value[0])) if value else (0,)
    return value.shape if isinstance(value, numpy.ndarray) else ()
