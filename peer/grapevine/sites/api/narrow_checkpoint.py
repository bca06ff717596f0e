"""Continues a run whose checkpoints lack weights that `unfreezes` names now, as after the stop in `LoopSteps`.

The daemon takes only checkpoints with the layout of its model vector. So rank 0 moves these aside, and loads the newest one as a script
loads its own files. The site with the highest step then supplies the weights.
"""

import json
import math
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, read, read_facts, unpack_tree
from grapevine.options.problem import PROBLEM, Problem, difference
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.optimizer_states import FROZEN_CHECKSUMS, OptimizerStates
from grapevine.sites.api.replica import Replica, refusal
from grapevine.sites.core.frozen_weights import checksum_of
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.saved_state import IN_VECTOR_ORDER
from grapevine.system.own_process import print_notice, print_warning
from grapevine.training.task_code import forward_sketches

#: The subfolder that keeps such checkpoints. A start uses it until the run has written a new one.
ASIDE: Final = "before-unfreezing"
FILES: Final = "peer-*/*.safetensors"
CHANGED: Final = (
    "the checkpoint {} {}; undo the change, choose another checkpoint folder, or pass resume_changed=True to "
    "continue with the change"
)

#: By the name of each weight: its offset in the model vector, its shape and its dtype, or None if it is not mixed.
type Places = dict[str, Any]


class NarrowCheckpoint:
    """Rank 0 uses this inside `Ranks.lead`, before the site joins. Its methods raise ClusterError."""

    def __init__(self, request: ClusterRequest, replica: Replica, model: ModelVector, states: OptimizerStates) -> None:
        self._request, self._replica, self._model, self._states = request, replica, model, states
        self._places: Places = json.loads(model.message.names)

    def resume(self, folder: Path, step: int) -> int:
        """Load the newest checkpoint of this kind, unless the script has loaded a later `step`. Return the step of the model."""
        if self._replica.has_only_named:
            self._move_aside(folder)
        if any(folder.glob(FILES)):
            return step
        found = {file: facts for file in (folder / ASIDE).glob(FILES) if (facts := self._fitting(file))}
        # In a shared folder, a site can't tell which private state is its own.
        has_state = not self._request.has_own_data or len({file.parent for file in found}) == 1
        newer = [file for file, facts in found.items() if facts.position > step]
        for file in sorted(newer, key=lambda file: found[file].position, reverse=True):
            try:
                return self._load(file, read(file), has_state=has_state)
            except BadSnapshot as error:
                print_warning(f"{file} {error}; it is not used")
        if newer:
            raise refusal(f"no checkpoint in {folder / ASIDE} can be used; choose another checkpoint folder")
        return step

    def _fitting(self, file: Path) -> Snapshot | None:
        """Return the facts of a checkpoint if it belongs to this model, and the vector has a place for each of its weights."""
        with suppress(BadSnapshot, LookupError, TypeError, ValueError):
            saved, own = _places_in(facts := read_facts(file)), self._places
            pairs = ((place, own[name]) for name, place in saved.items() if place)
            if saved.keys() == own.keys() and all(ours and ours[1] == place[1] for place, ours in pairs):
                return facts
        return None

    def _move_aside(self, folder: Path) -> None:
        for file in sorted(folder.glob(FILES)):
            if (facts := self._fitting(file)) and facts.fingerprint != self._model.message.fingerprint:
                target = folder / ASIDE / file.relative_to(folder)
                try:
                    target.parent.mkdir(parents=True, exist_ok=True)
                    with suppress(FileNotFoundError):  # another site shares the folder
                        file.replace(target)
                except OSError as error:
                    raise refusal(f"checkpoint: can't move {file} to {target}: {error.strerror}") from None

    def _load(self, file: Path, snapshot: Snapshot, *, has_state: bool) -> int:
        model, saved, state = self._model, _places_in(snapshot), dict[str, Any]()
        for part in ("state", "moments"):  # a ring with private data saves the optimizers in the second one
            if (packed := snapshot.optimizer.get(part)) is not None:
                state |= unpack_tree(packed.numpy().data, copy=False)
        if not self._request.resume_changed and (change := self._change(snapshot, state.get(FROZEN_CHECKSUMS, {}))):
            raise refusal(CHANGED.format(file, change))
        # The new offset of each saved tensor, by its former one.
        moves = dict(sorted((place[0], self._places[name]) for name, place in saved.items() if place))
        for former, (start, shape, dtype) in moves.items():
            size = math.prod(shape) * (1 + ("complex" in dtype))
            model.vector[start : start + size] = snapshot.model[former : former + size]
        model.write()
        if has_state and IN_VECTOR_ORDER in state:
            by_start = dict(zip((place[0] for place in moves.values()), state[IN_VECTOR_ORDER], strict=False))
            state[IN_VECTOR_ORDER] = [by_start.get(start, {}) for start in model.starts.values()]
            self._states.restore(state)
            model.copies.adopt()
        else:
            print_warning(f"{file} has no optimizer state for this site, so it begins with a new one")
        print_notice(f"continuing from step {snapshot.position} of {file}, now also with the weights in `unfreezes`")
        return snapshot.position

    def _change(self, snapshot: Snapshot, checksums: dict[str, int]) -> str:
        """Return how the code differs, or a weight that was frozen in the checkpoint, and that no other site will now replace."""
        own = Problem(code=forward_sketches(type(each) for each in self._replica.model.modules()))
        if PROBLEM in snapshot.settings and (found := difference(own, Problem.from_json(snapshot.settings[PROBLEM]))):
            return found.what
        for name, weight in self._replica.untrained((), has_own_data=self._request.has_own_data).common:
            is_new = name in checksums and id(weight) in self._model.starts
            if is_new and checksum_of([self._model.transfers.whole(weight)]) != checksums[name]:
                return f"has other values in the frozen weight {name}"
        return ""


def _places_in(snapshot: Snapshot) -> Places:
    return dict(json.loads(snapshot.optimizer["names"]))
