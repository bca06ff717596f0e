"""Adds the state of a task's replica to the snapshots of its peer: the integer buffers, and what is outside the model's vector."""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot
from grapevine.daemon.snapshots import Snapshots, count_nan, fits
from grapevine.monitoring.report.divergence import Lowest
from grapevine.options.problem import PROBLEM
from grapevine.options.task_names import is_same_task
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.stopping import detached
from grapevine.tasks.parts import TaskParts
from grapevine.tasks.task_events import TaskEvents
from grapevine.training.model.plain_state import HOOK, Entry, selected_values
from grapevine.training.model.replica import StateInUse, progress_of
from grapevine.training.task import TaskError


class TaskSnapshots(Snapshots):
    """The snapshots of a task's peer.

    Attributes:
        lowest: The lowest test loss of the run. A resume forgets it if the name of the run or the task has changed.
        absences: Returns what is known about missing sites (`Quorum.absences`).
        inherit_absences: Gets that value of a snapshot that this peer loads during the training, as after a pause.
        restored_absences: That value of the snapshot with which this peer has begun.
        events: Replays the events that a loaded snapshot has had.
        saved_position: The position in the data, if this peer has begun with its own checkpoint.
    """

    lowest: Lowest | None = None
    absences: Callable[[], list[list[float]]] = list
    inherit_absences: Callable[[object], object] = bool
    restored_absences: object = None
    events: TaskEvents | None = None
    saved_position: int | None = None
    private_part, _copies = "task_state", ("task_state.",)
    _parts: TaskParts

    @property
    def _integers(self) -> Mapping[str, Tensor]:
        return self._parts.replica.integers

    def _more_settings(self) -> dict[str, Any]:
        settings: dict[str, Any] = {"lowest loss": self.lowest and [*self.lowest[:4]], "absences": self.absences()}
        if self.lowest is not None and self.lowest.num_sites:
            settings["lowest loss sites"] = self.lowest.num_sites
        settings["events"] = self.events and self.events.events.saved
        settings["ledger"] = self._parts.ledger and self._parts.ledger.saved()
        return {name: value for name, value in settings.items() if value}

    async def _with_trainer_state[T](self, pack: Callable[[Mapping[str, Any]], T], *, is_own: bool) -> T:
        def task_state(seconds: float) -> dict[str, Any]:
            replica = self._parts.replica
            state = replica.state_dict(only_module=self._config.partition == "own" and not is_own, seconds=seconds)
            replica.local_state.warn_about_unsaved(state)
            return state

        try:
            with suppress(StateInUse):
                return await self._runner.off_loop(lambda: pack(task_state(0.0)))
            state = await detached(task_state, self._config.round_timeout)
        except TaskError as error:
            raise BadSnapshot(f"lacks a part of the task: {error}".removesuffix(".")) from None
        return await self._runner.off_loop(partial(pack, state))

    def _load_trainer_state(self, state: Mapping[str, Any], integers: Mapping[str, Tensor]) -> None:
        try:
            self._parts.replica.load_state_dict(state, integers, replaces=self._config.partition != "own")
        except TaskError as error:
            raise BadSnapshot(f"can't be used: {error}".removesuffix(".")) from None

    def restore_private(self, snapshot: Snapshot, *, is_late: bool) -> None:
        state = self._selected(snapshot, lambda each: not (is_late and (each.is_public or each.writer == HOOK)))
        state["progress"] = max(progress_of(state), [*self._parts.replica.model.progress])
        self._load_trainer_state({name: part for name, part in state.items() if name != "module"}, {})

    def _selected(self, snapshot: Snapshot, keeps: Callable[[Entry], bool] = bool) -> dict[str, Any]:
        """Return the task's state in a snapshot, with the plain values that apply to this run."""
        old = snapshot.settings
        is_own = is_same_task(old.get("task"), self._config.task)
        may_be_edited = self._config.resume_changed and old.get(PROBLEM) != self._problem
        has_same_task = not may_be_edited and old.get("task options", {}) == self._task_options
        has_same_hooks = has_same_task and (
            self.events is not None and self.events.events.has_same_hooks(old.get("events"))
        )
        try:
            return selected_values(
                snapshot.task_state, lambda each: is_own and (has_same_hooks or each.writer != HOOK) and keeps(each)
            )
        except ValueError as error:
            raise BadSnapshot(f"can't be used: {error}") from None

    async def restore(self, snapshot: Snapshot) -> None:
        if await self._runner.off_loop(partial(count_nan, [snapshot.optimizer, snapshot.algorithm])):
            raise BadSnapshot("has NaN in the state of its optimizer or algorithm")
        snapshot = replace(snapshot, task_state=self._selected(snapshot))
        await self._replay(snapshot)
        await super().restore(self._with_offsets(snapshot))
        old, self.lowest = snapshot.settings, None
        is_same_run = old.get("run") == self._config.run and is_same_task(old.get("task"), self._config.task)
        has_same_order = self._load_ledger(old)
        self.saved_position = snapshot.position if has_same_order and snapshot.peer == self._peer else None
        self.restored_absences = old.get("absences") if is_same_run else None
        match old.get("lowest loss") if is_same_run and old.get("task options", {}) == self._task_options else None:
            case [float(loss), float() | None as accuracy, int(round), int(peer)] if math.isfinite(loss):
                num_sites = old.get("lowest loss sites")
                self.lowest = Lowest(loss, accuracy, round, peer, num_sites if isinstance(num_sites, int) else 0)

    async def take_over(self, snapshot: Snapshot, round: int) -> None:
        await self._replay(snapshot)
        await super().take_over(snapshot, round)
        self.inherit_absences(snapshot.settings.get("absences"))
        self._load_ledger(snapshot.settings)

    def _load_ledger(self, settings: Mapping[str, Any]) -> bool:
        """Load the ledger of a snapshot, if its positions refer to this run's orders of samples. Return whether they do."""
        config = self._config
        has_same_seeds = (settings.get("peers"), settings.get("seed")) == (config.peers, config.seed)
        has_same_order = has_same_seeds and is_same_task(settings.get("task"), config.task)
        if has_same_order and self._parts.ledger is not None:
            self._parts.ledger.load(settings.get("ledger"))
        return has_same_order

    async def _replay(self, snapshot: Snapshot) -> None:
        if self.events is not None:
            is_own = is_same_task(snapshot.settings.get("task"), self._config.task)
            try:
                await self.events.restore(snapshot.settings.get("events") if is_own else None, snapshot.samples_clock)
            except TaskError as error:
                raise Fatal(ExitCode.TASK, f"peer {self._peer}: {error}") from None
            except ValueError as error:
                raise BadSnapshot(f"can't be used: {error}") from None

    def _with_offsets(self, snapshot: Snapshot) -> Snapshot:
        """Migrate a snapshot of an earlier release, whose vectors have offsets for other parameters. Format 1 has none."""
        layout, written = self._parts.replica.model.layout, snapshot.task_state.get("written", [])
        names = [*layout.parameter_slices()]
        if written == [*layout.written] or not (isinstance(written, list) and all(each in names for each in written)):
            return snapshot
        former = layout.with_offsets(written)
        if not fits(snapshot.model, torch.empty(former.dim, dtype=torch.float32, device="meta")):
            return snapshot  # it has another model

        def migrated(name: str, saved: Any) -> Any:
            live = getattr(self._parts.algorithm, name, None)
            is_vector = isinstance(live, Tensor) and live.shape == (layout.dim,) and fits(saved, snapshot.model)
            return layout.converted(saved, former) if is_vector else saved

        algorithm = {name: migrated(name, saved) for name, saved in snapshot.algorithm.items()}
        return replace(snapshot, model=layout.converted(snapshot.model, former), algorithm=algorithm, edges={})
