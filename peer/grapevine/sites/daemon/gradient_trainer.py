"""Adapts a script as the trainer of `GradientRing`: the script submits each gradient, and reads reduced gradients from the log.

Only the script has the current weights. The daemon's model is that of the state which the script has saved last. A snapshot has this state
and the reduced gradients after it. All methods that use vectors run through `RoundRunner.off_loop`.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult
from grapevine.allreduce.pending import PRESENT, AccumulatedGradients
from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.checkpoints.snapshot import BadSnapshot
from grapevine.gossip.core.algorithm import zeros
from grapevine.gossip.core.run_weights import delay, stale_worth
from grapevine.sites.channel.gossip import AFTER, GradientReady, PhaseModel, StepsReport, SumKey
from grapevine.sites.channel.slots import map_slots
from grapevine.sites.daemon.gradient_log import Entry, SumLog, read_entry
from grapevine.sites.daemon.script_trainer import ScriptTrainer
from grapevine.training.chunks.trainer import ChunkEvent

#: A gradient is dropped if the cluster is at least this many steps ahead of it.
MAX_STALENESS: Final = 4


class CommonOptimizer(ScriptOptimizer):
    """The optimizer state that is identical in all scripts.

    Attributes:
        moments: The packed state that all optimizers have after the reduced gradient `key`.
        is_new: Whether the script has yet to load it.
        copied: The key of the newest reduced gradient that was copied along with this state.
        made: The number of steps that the script ran or skipped.
    """

    def __init__(self, names: str, pending: AccumulatedGradients, log: SumLog) -> None:
        super().__init__(names)
        self.moments: Tensor | None = None
        self.key = self.copied = log.applied
        self.is_new, self.made = True, 0
        self._pending, self._log = pending, log

    def state_dict(self) -> dict[str, Any]:
        if self._log.since_saved is None:
            raise BadSnapshot("has no state of its script yet")
        log = {"sums": self._log.since_saved, "frozen at": self._log.frozen_at, "sizes": self._log.screens.history()}
        return super().state_dict() | {"key": [*self.key], "moments": self.moments, **log}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Load the optimizer state and the gradient log from a snapshot. Raises ValueError.

        A snapshot from a run that averaged models has only its own peer's optimizer state. A later `seek` then sets the position.
        """
        match saved.get("key", [0, AFTER]), saved.get("moments"), saved.get("sums", []), saved.get("frozen at", 0):
            case [int(step), int(index)], (None | Tensor(dtype=torch.uint8)) as moments, list(sums), int(frozen_at):
                entries = [read_entry(each, self._pending.sizes) for each in sums]
            case _:
                raise ValueError("the state of the script is invalid")
        # Reject a state that would make the script waste its batches on replaying old gradients.
        if entries and step < self.made <= entries[-1].key[0]:
            raise ValueError("its script is behind this one")
        if self.is_new and saved.get("state") is None:  # a site keeps the private state that its script has yet to load
            saved = saved | {"state": self.state}
        super().load_state_dict(saved)
        self.moments, self._log.frozen_at = moments, frozen_at
        self._log.screens.inherit(saved.get("sizes"))
        self.begin((step, index), entries)

    def begin(self, key: SumKey, entries: list[Entry]) -> None:
        self._log.begin(key, entries)
        self._pending.clear()
        self.key, self.copied, self.is_new = key, self._log.newest, True


class GradientTrainer(ScriptTrainer):
    """Passes gradients between a script and the ring all-reduce.

    Attributes:
        model: The model vector [d], in memory shared with the script.
        is_awaited: Returns whether the script is waiting for the current round's reduced gradient.
    """

    local_optimizer: CommonOptimizer

    def __init__(self, vector: Tensor, model: PhaseModel, notify: Callable[[ChunkEvent], None]) -> None:
        super().__init__(zeros(0), model.names, 1, notify)
        self._slots, self._flags = map_slots(Path(model.gradient_path), model.shapes)
        self.model, self.pending, self.log = vector, AccumulatedGradients([*map(len, self._slots)]), SumLog(len(vector))
        self.local_optimizer = CommonOptimizer(model.names, self.pending, self.log)
        self.had_other_model = False  # whether its model differed from the common one at the end of a loop
        self.is_awaited: Callable[[], bool] = lambda: False
        self.is_quarantined: Callable[[], bool] = lambda: False

    def hand_over(self, report: StepsReport, offer: GradientReady) -> list[int]:
        """Accumulate the script's gradient for the next all-reduce, unless it is too stale. Return its slots."""
        flags, log, saved = self._flags.tolist(), self.log, self.local_optimizer
        slots = [slot for slot, flag in enumerate(flags) if flag]
        saved.made = report.steps
        if not saved.is_new:
            log.reach(offer.key, offer.applied)
        is_fresh = offer.key > saved.copied and log.newest[0] < offer.key[0] + MAX_STALENESS
        weight = offer.weight
        if (
            report.site.ranks and offer.key <= log.closed
        ):  # an unchanged script gets a smaller shard instead of being late
            staleness = log.closed[0] - offer.key[0] + (log.closed[1] >= offer.key[1])
            weight *= stale_worth(delay([staleness], offer.evidence.descent))
        for slot in slots if weight and is_fresh and not (log.is_stale or saved.is_new) else ():
            self.pending.add(slot, self._slots[slot], weight, is_present=flags[slot] == PRESENT)
        if self.is_quarantined():  # it need not exit, because its model stays healthy
            self._num_nonfinite = 0
        if report.num_steps:
            self.count(report, is_valid=offer.is_finite or offer.overflows, is_last=False)
        return slots

    def deliver(self, key: SumKey) -> AllReduceResult:
        """Write a reduced gradient of the log into the script's vector."""
        self.local_optimizer.made = key[0]
        if (entry := self.log.take(key)) is None:
            return SKIPPED
        slots, values, weights, present = entry.mean
        for slot, part in zip(slots, self.pending.parts(slots, values), strict=True):
            self._slots[slot].copy_(part)
        self._flags.zero_()[slots] = present.sign() * PRESENT
        return AllReduceResult(float(weights.any()), 0, entry.is_finite, entry.settings)

    def give(self, model: Tensor | None = None) -> int:
        self.had_other_model |= model is not None and not self.model.equal(model)
        self.model.copy_(self._params[0] if model is None else model)
        return self.round_id

    def seek(self, position: int) -> None:
        if position != self.local_optimizer.key[0]:
            self.local_optimizer.begin((position, AFTER), [])
        self.local_optimizer.migrate(position)
        self.steps = position

    @property
    def position(self) -> int:
        return self.local_optimizer.key[0]

    @property
    def is_full(self) -> bool:
        return self.is_awaited()
