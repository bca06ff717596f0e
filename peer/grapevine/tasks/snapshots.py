"""Adds the state of a task's replica to the snapshots of its peer: the integer buffers, and what is outside the model's vector."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot
from grapevine.daemon.snapshots import Snapshots, T, fits
from grapevine.system.stopping import detached
from grapevine.tasks.parts import TaskParts
from grapevine.training.model.replica import StateInUse
from grapevine.training.task import TaskError


class TaskSnapshots(Snapshots):
    private_part, _copies = "task_state", ("task_state.",)
    _parts: TaskParts

    @property
    def _integers(self) -> Mapping[str, Tensor]:
        return self._parts.replica.integers

    async def _with_trainer_state(self, pack: Callable[[Mapping[str, Any]], T], *, is_own: bool) -> T:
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
            self._parts.replica.load_state_dict(state, integers)
        except TaskError as error:
            raise BadSnapshot(f"can't be used: {error}".removesuffix(".")) from None

    def restore_private(self, snapshot: Snapshot, *, is_late: bool) -> None:
        self._load_trainer_state({name: part for name, part in snapshot.task_state.items() if name != "module"}, {})

    async def restore(self, snapshot: Snapshot) -> None:
        await super().restore(self._with_offsets(snapshot))

    def _with_offsets(self, snapshot: Snapshot) -> Snapshot:
        """Migrate a snapshot of format 1, whose vectors have no offsets for the parameters that the forward pass writes to."""
        if not self._parts.replica.written or snapshot.task_state:
            return snapshot
        model = self._parts.replica.model
        dim = model.layout.dim
        params = torch.empty(dim, dtype=torch.float32, device="meta")
        size = dim - sum(offset.numel() for _, offset in model.layout.offsets(params))
        if not fits(snapshot.model, params[:size]):
            return snapshot  # padding would hide that it has another model

        def padded(name: str, saved: Any) -> Any:
            live = getattr(self._parts.algorithm, name, None)
            is_short = (
                isinstance(saved, Tensor)
                and isinstance(live, Tensor)
                and (saved.shape, live.shape) == ((size,), (dim,))
            )
            return pad(saved, (0, dim - size)) if is_short else saved

        algorithm = {name: padded(name, saved) for name, saved in snapshot.algorithm.items()}
        return replace(snapshot, model=pad(snapshot.model, (0, dim - size)), algorithm=algorithm, edges={})
