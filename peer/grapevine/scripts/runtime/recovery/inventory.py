"""The inventory of the training state, which every engine saves, and restores after a resume or a late join.

An engine stores its optimizers and their parameters itself. The inventory has everything else that a replay computes from stale weights or
placeholder batches: other models (models.py), the tensors, arrays and bytes in variables (variables.py, arrays.py), and registered objects
(`register_state`). What outlives a replay is restored, or verified by a checksum. Otherwise the script ends with an error that names it.

An entry is replicated, unless it is local to its peer: the current shard (shard_variables.py), and whatever is outside the scope of
`grapevine.join` (scripts/runtime/state/scope.py). At a federated site all entries are local, so its daemon puts them only into its own
checkpoints.
"""

import json
import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from grapevine.checkpoints.encoding import TensorTable, decode, encode, stored
from grapevine.checkpoints.registered import REGISTERED
from grapevine.checkpoints.tensor_values import dense, resolved
from grapevine.scripts.runtime.loader.position import ShardPosition
from grapevine.scripts.runtime.recovery.arrays import ArrayBaseline, array_entry, arrays_in, load_arrays, size_of
from grapevine.scripts.runtime.recovery.changes import Baseline, memory_of, signature_of
from grapevine.scripts.runtime.recovery.models import Model, find_models, paired, read_models, restore_model
from grapevine.scripts.runtime.recovery.number_roles import is_set_by_loop
from grapevine.scripts.runtime.recovery.references import (
    CONTAINERS,
    Reference,
    elements_of,
    follow,
    substitute,
    walk,
    without_comprehensions,
)
from grapevine.scripts.runtime.recovery.shard_variables import ShardVariables
from grapevine.scripts.runtime.recovery.variables import (
    Variable,
    VariableWriter,
    assign_copies,
    copies_of_weights,
    describe_containers,
    is_verified,
    padded,
    refill,
    write_values,
)
from grapevine.scripts.runtime.state.constants import is_large
from grapevine.scripts.runtime.state.heap import all_modules, instances_of, one_scan
from grapevine.scripts.runtime.state.scope import join_scope
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning
from grapevine.system.torch_internals import outside_transforms, own_buffers, own_parameters, tree_leaves

#: The variables are watched in this many steps before the end of a replay.
WATCHED_STEPS: Final = 6
MAX_NAMED: Final = 4
#: The default engine's replay computes arrays from logged reads. So a larger array, such as a replay buffer, is only verified.
REPLAYED_BYTES: Final = 64 << 20
NOT_RESTORED: Final = "can't restore {} after the replay of earlier steps, so the values may be wrong"
FIX: Final = "save such state with grapevine.register_state"
OTHER_BRANCH: Final = (
    "an evaluation that can't be replayed has led the script into another branch. Compute its score with torch, "
    "and read it with item()"
)
APPLIED_TWICE: Final = (
    "the earlier run left its loop inside a function, so the updates after its last optimizer.step() may be "
    "applied twice"
)
ONLY_FINAL: Final = (
    "this peer has only the run's final modules and registered objects. Other variables that depend on the weights{} may be "
    "out of date; take them from a peer that ran all steps"
)
NOT_RESUMABLE: Final = "a resume or a late join may stop with an error: {}"

SavedInventory = Mapping[str, Any]
_EMPTY: Final[SavedInventory] = {
    "variables": "{}",
    "containers": {},
    "data": [],
    "shard": None,
    "is_final": False,
    "tensors": [],
}


class Trained(NamedTuple):
    """What an engine knows about the training.

    Attributes:
        modules: The modules that the script has called, in the order of their first use.
        buffers: The buffers that the engine stores with the optimizers.
    """

    optimizers: Sequence[Optimizer]
    modules: Sequence[nn.Module] = ()
    buffers: Sequence[Tensor] = ()

    def groups(self) -> list[list[Tensor]]:
        """Return the parameters of each optimizer. Without an optimizer, return the trainable parameters of each module."""
        groups = [*filter(None, map(parameters_of, self.optimizers))]
        return groups or [[each for each in module.parameters() if each.requires_grad] for module in self.modules]

    def parameters(self) -> list[Tensor]:
        return [each for group in self.groups() for each in group]

    def accelerator(self) -> torch.device:
        return next((each.device for each in self.parameters() if not each.is_cpu), torch.device("cpu"))


class Inventory:
    """Finds, saves and restores the training state of this process.

    Attributes:
        accepts_changes: Whether what can't be restored only causes a warning (`--resume-changed`).
        has_diverged: Whether a skipped evaluation had other results than in the run. The script's setup is then verified.
        on_buffer: Called with each result of `torch.save` in memory that has been restored.
        on_read: Called whenever the state is read.
        shard: Returns the position of the script's current shard. None if the script gets whole batches, as with the default engine.
    """

    def __init__(self) -> None:
        self.accepts_changes = self.has_diverged = False
        self.on_buffer: Callable[[bytes], object] = lambda data: None
        self.on_read: Callable[[], object] = lambda: None
        self.shard: Callable[[], ShardPosition] | None = None
        self._start, self._has_begun, self._copies_frozen = Baseline(), False, False
        self._data: dict[int, int] = {}  # the signatures of the long containers at the start, by their ids
        self._datasets: tuple[type, ...] = ()  # their classes need not inherit from `Dataset`
        self._dataset_state = set[int]()  # the ids of their attributes that the loop may update, such as labels
        self._lengths: dict[int, int] = {}  # of the lists at the start
        self._replay: Baseline | None = None
        self._start_arrays = self._replay_arrays = ArrayBaseline()
        self._num_replays = self._num_replayed = 0
        self._watched, self._has_final_state = ShardVariables(), False
        self._warn_once = warn_once = cache(print_warning)
        self._warn: Callable[[str], object] = lambda problem: warn_once(NOT_RESUMABLE.format(problem))
        self._writer = VariableWriter(self._warn)

    def begin(self, *, copies_frozen: bool = False) -> None:
        """Record what exists before the first step. `copies_frozen` is whether the peers may have built different frozen weights."""
        self._copies_frozen = copies_frozen
        if self._has_begun:
            return
        kinds = (type(vars(each).get("dataset")) for each in instances_of(DataLoader))
        self._datasets = tuple(each for each in kinds if not issubclass(each, CONTAINERS))
        references, _ = self._walk(is_start=True)
        self._has_begun, self._start_arrays = True, ArrayBaseline(references)
        self._lengths = {id(each.value): len(each.value) for each in references if type(each.value) in (list, deque)}
        with outside_transforms():
            self._start = Baseline(_tensors(references))
            for each in filter(is_large, _weights(all_modules())):
                self._start.add(each)

    # finding

    def _walk(self, closed: Container[str] = (), *, is_start: bool = False) -> tuple[list[Reference], list[str]]:
        """Return the script's references, and the paths of its unchanged long containers. These and `closed` are not searched."""
        registered, data = {*map(id, REGISTERED.values())}, []

        def enters(reference: Reference) -> bool:
            if is_start and _is_dataset_state(reference, self._datasets):
                self._dataset_state.add(id(reference.value))
            # The other lists and dicts of a dataset hold its cache, or samples that it has loaded since the start.
            is_data = reference.is_in_dataset and reference.is_a(list, dict)
            if id(reference.value) in registered or (is_data and id(reference.value) not in self._dataset_state):
                return False
            signature = signature_of(reference) if is_start or id(reference.value) in self._data else None
            if signature is not None and self._data.setdefault(id(reference.value), signature) == signature:
                data.append(reference.path)
                return False
            return reference.path not in closed

        return walk(enters, datasets=self._datasets), data

    def _variables(
        self, references: Sequence[Reference], trained: Trained, unchanged: Container[int]
    ) -> list[Variable]:
        """Return the references to tensors, and decide which of them are local."""
        scope, held = join_scope(), _held(trained)

        def shared(found: Tensor) -> Tensor | None:
            if (tensor := resolved(found)) is None or memory_of(tensor) in held:
                return None
            if scope is None or (self._start.has(tensor) and memory_of(tensor) not in unchanged):
                return tensor
            is_older = memory_of(tensor) in unchanged  # also a new view of a private tensor
            return tensor if scope.is_written(tensor) and not (is_older or scope.is_in_module(tensor)) else None

        return [Variable(each, shared(each.value)) for each in references if each.is_a(Tensor)]

    def models(self, trained: Trained, references: Sequence[Reference] | None = None) -> list[Model]:
        elsewhere = [*(each for optimizer in trained.optimizers for each in parameters_of(optimizer)), *trained.buffers]
        references = self._walk()[0] if references is None else references
        return find_models(trained.parameters(), elsewhere, trained.modules, references)

    # saving

    def weights(self, trained: Trained) -> list[Any]:
        """Return the weights that peers must have in common when they start together."""
        return [each["weights"] for each in self._read_models(self.models(trained), trained, self._start.unchanged())]

    def _read_models(
        self, models: Sequence[Model], trained: Trained, unchanged: Container[int]
    ) -> list[dict[str, Any]]:
        return read_models(models, trained.parameters(), () if self._copies_frozen else unchanged)

    @one_scan()
    def read(self, trained: Trained, *, is_final: bool = False) -> dict[str, Any]:
        """Return the inventory's part of a state, without copying tensors. Warn once about each thing that a resume could not restore.

        Args:
            is_final: Whether the script has ended. Its variables then belong to no step, so only copies of the weights are included.
        """
        self.on_read()
        references, data = self._walk()
        scope, table, models = join_scope(), TensorTable(), self.models(trained, references)
        if scope is None and not is_final:
            self._writer.add_data(references, self._start)
        unchanged = self._start.unchanged()
        copies = copies_of_weights(references, trained.groups()) if is_final or scope else []
        variables = self._variables(
            [each for copy in copies for each in copy] if is_final else references, trained, unchanged
        )
        entries = self._writer.entries(variables, unchanged, table)
        for copy in _untouched(copies):
            entries |= {each.path: ["untouched", table.add(each.value.detach())] for each in copy}
        containers = [] if is_final else self._collecting(references, variables, unchanged)
        saved_models = self._read_models(models, trained, unchanged)
        if self.shard is None and not is_final:  # the default engine replays no backward pass
            for model, saved in zip(models, saved_models, strict=True):
                saved["gradients"] = read_gradients(model.tensors)
        return {
            "models": saved_models,
            "variables": json.dumps(entries),
            "arrays": json.dumps({} if is_final else self._read_arrays(references, trained, unchanged, table)),
            "containers": describe_containers(containers, variables, unchanged, table),
            "data": data,
            "setup": json.dumps(_setup(references, trained) if self.shard and not is_final else {}),
            "registered": {name: self._read_registered(name, table) for name in [*REGISTERED]},
            "tensors": table.tensors,
            "shard": self.shard and [*self.shard()],
            "is_final": is_final,
        }

    def _read_arrays(
        self, references: Sequence[Reference], trained: Trained, unchanged: set[int], table: TensorTable
    ) -> dict[str, Any]:
        arrays = arrays_in(references)
        entries = {each.path: ["local", None] for each in arrays if getattr(each.value, "base", None) is not None}
        for each in self._start_arrays.changed(arrays, unchanged | _held(trained)) if arrays else ():
            entries[each.path] = entry = array_entry(each.value, table, math.inf if self.shard else REPLAYED_BYTES)
            is_logged = self.shard is None and each.is_a(numpy.ndarray)
            if entry[0] == "digest" and not is_logged and _is_essential(each, trained):
                self._warn(f"`{each.name.partition('[')[0]}` has an unknown format, so a replay must reproduce it")
        return entries

    def _collecting(
        self, references: Sequence[Reference], variables: Sequence[Variable], unchanged: Container[int]
    ) -> list[Reference]:
        """Return the containers that the training has filled, if a replay may fill them differently."""
        changed = [
            each.reference for each in variables if each.tensor is not None and memory_of(each.tensor) not in unchanged
        ]
        if self.shard is None:  # a replay also gives unused parameters a gradient, which the script may collect
            parents = {id(each.parent.value) for each in changed if each.parent and each.is_users}
            filled = (each for each in references if id(each.value) in parents and each.is_a(list, deque, dict))
            return [each for each in filled if all(issubclass(type(one), Tensor) for one in elements_of(each.value))]
        owners = {
            id(owner.value)
            for each in changed
            for owner in each.owners()
            if owner.is_a(list, deque) or (owner is each.parent and owner.is_users)
        }

        def has_grown(each: Reference) -> bool:
            is_own_list = each.is_users and not each.is_in_dataset and each.is_a(list, deque) and join_scope() is None
            return is_own_list and self._lengths.get(id(each.value), 0) != len(elements_of(each.value))

        return [
            each
            for each in references
            if each.is_a(list, deque, dict) and (id(each.value) in owners or has_grown(each))
        ]

    def _read_registered(self, name: str, table: TensorTable) -> str | None:
        try:
            return json.dumps(encode(REGISTERED[name].state_dict(), table.add))
        except Exception as error:  # plain `python` never runs this code of the user, so it must not end the training
            self._warn(
                f"the state_dict() of the registered object {name!r} can't be saved ({type(error).__name__}: {error})"
            )
            return None

    # replays

    @property
    def is_replaying(self) -> bool:
        return self._replay is not None

    def begin_replay(self) -> None:
        """Record the variables before the script computes with stale weights or placeholders, unless it does so already."""
        if self._replay is not None:
            return
        self.begin(copies_frozen=self._copies_frozen)
        references, _ = self._walk()
        # Other peers may be waiting during a later replay.
        with outside_transforms():
            self._replay = Baseline(_tensors(references), is_exact=not self._num_replays)
        self._replay_arrays = ArrayBaseline(references)
        self._num_replays, self._num_replayed = self._num_replays + 1, 0
        if self.shard is not None:
            self._watched.see(self.shard(), references, is_near=False)

    def see_step(self, num_left: float) -> None:
        """Watch the variables in a skipped step: in the last ones, and in a few that certainly have a placeholder batch."""
        self._num_replayed += 1
        is_due = 0 < num_left <= WATCHED_STEPS or self._num_replayed in (4, 64)
        if is_due and self._replay is not None and self.shard is not None and not self._watched.has_seen(self.shard()):
            self._watched.see(self.shard(), self._walk()[0], is_near=num_left <= WATCHED_STEPS)

    def guard_updates(self, trained: Trained) -> Callable[[], None]:
        """Return a function that raises ClusterError if the script has since updated a tensor or array from before the training."""
        own = [each for each in self._walk()[0] if each.is_users and not each.is_in_dataset]
        tensors = [each for each in own if each.is_a(Tensor) and self._start.has(each.value)]
        arrays = [each for each in arrays_in(own) if self._start_arrays.has(each.value)]
        with outside_transforms():
            before, arrays_before = Baseline(_tensors(tensors)), ArrayBaseline(arrays)

        def check() -> None:
            same = before.unchanged() | _held(trained)
            changed = [each for each in tensors if memory_of(each.value) not in same]
            if changed := changed + arrays_before.changed(arrays, same):
                self._report(_listed(changed), APPLIED_TWICE)

        return check

    def end_replay(self) -> None:
        self._replay, self._watched = None, ShardVariables()

    # restoring

    def restore_models(self, saved: SavedInventory, trained: Trained) -> bool:
        """Load the models and the registered objects. Return whether the state has all models. Raises StateError and ClusterError."""
        has_all = True
        for model, entry in paired(self.models(trained), saved["models"]):
            has_all &= restore_model(model, entry)
            if entry is not None and "gradients" in entry:
                restore_gradients(model.tensors, entry["gradients"])
        for name, target in [*REGISTERED.items()]:
            if (text := saved["registered"].get(name)) is not None:
                try:
                    target.load_state_dict(decode(json.loads(text), saved["tensors"], trained.accelerator()))
                except Exception as error:
                    raise ClusterError(
                        f"can't load the registered object {name!r}: {error!r}", ExitCode.INCOMPLETE
                    ) from error
            elif self.is_replaying:
                self._report(
                    f"the registered object {name!r}", "register it on all peers, with a state that can be saved"
                )
        return has_all

    @one_scan()
    def restore_variables(self, saved: SavedInventory | None, trained: Trained, *, is_exact: bool = True) -> bool:
        """Restore or verify the script's variables at the end of a replay. Return whether that covered all of them.

        Args:
            saved: None if there is no state for this script, which causes a warning.
            is_exact: Whether the script is at the point at which the state was saved. If not, the error becomes a warning.

        Raises:
            ClusterError: If a tensor in one of the user's variables may be wrong.
        """
        state = saved or _EMPTY
        position = None if self.shard is None else self.shard()
        other = state["shard"] and ShardPosition(*state["shard"])
        is_exact &= saved is not None and not state["is_final"]
        if position and other:
            is_exact &= position.num_received == other.num_received
        references, _ = self._walk({*state["data"]})
        if self.has_diverged and self.is_replaying and is_exact:
            setup, of_run = _setup(references, trained), json.loads(state.get("setup", "{}"))
            if other_settings := [name for name, value in setup.items() if of_run.get(name, value) != value]:
                self._report(", ".join(other_settings[:MAX_NAMED]), OTHER_BRANCH)
        kept = self._replay.unchanged() if self._replay else set()
        written = [each for each in references if not (each.is_a(Tensor) and memory_of(each.value) in kept)]
        lasting = set() if position is None else self._watched.lasting(position, written)
        has_same_shard = position is None or (is_exact and position == other)
        # With several optimizers, the step may continue with a backward pass through this peer's own activations.
        replaces_batch = position is None or (has_same_shard and len(trained.optimizers) == 1)
        entries = json.loads(state["variables"])
        surplus = {id(each.parent.value) for each in written if each.parent and each.path not in entries}
        if is_exact and state["containers"]:
            for path, each in follow(state["containers"]).items():
                may_refill = (has_same_shard or id(each.value) in lasting) and not (
                    self.accepts_changes and each.is_a(dict)
                )
                if path in state["containers"] and may_refill and (position is not None or id(each.value) in surplus):
                    refill(each.value, state["containers"][path], state["tensors"], trained.accelerator())
            references, _ = self._walk({*state["data"]})

        def is_local(reference: Reference, value: Any) -> bool:
            if id(reference.value) in lasting and is_exact:
                return False
            if reference.value.shape != value.shape:
                return not has_same_shard
            return not (replaces_batch or id(reference.value) in lasting) and self._watched.follows_batch(reference)

        copies = copies_of_weights(references, trained.groups()) if state["is_final"] or join_scope() else []
        if state["is_final"]:
            self._report_final([each for each in references if each.is_users and each.path not in entries], trained)
        if state["is_final"] and position is None:
            serialized = [each for each in arrays_in(references) if _is_essential(each, trained)]
            references = [*(each for copy in copies for each in copy), *serialized]
        _borrow(_untouched(copies), entries, state["tensors"])
        named = [each for path, each in follow(entries).items() if path in entries]
        variables = self._variables([*named, *references], trained, self._start.unchanged())
        touched = [each for each in variables if each.tensor is not None and memory_of(each.tensor) not in kept]
        done = self._load(variables, entries, state["tensors"], kept, is_local)
        wrong = [
            each.reference
            for each in touched
            if id(each.tensor) not in done and (position is None or id(each.tensor) in lasting)
        ]
        wrong += self._load_arrays(state, references, trained, kept, lasting, is_local)
        if wrong and self.is_replaying:
            own = (each for each in wrong if each.is_users or each.path in entries)
            is_error = is_exact and any(_is_essential(each, trained) for each in own)
            self._report(_listed(wrong), FIX, is_error=is_error)
        if saved and self.is_replaying and (left := assign_copies(saved, trained.groups(), trained.accelerator())):
            self._report(
                _listed(left), "before the loop, assign a copy of the model instead of None", is_error=is_exact
            )
        return not wrong

    def _load(
        self,
        variables: Sequence[Variable],
        entries: Mapping[str, Any],
        tensors: Sequence[Tensor],
        kept: Container[int],
        is_local: Callable[[Reference, Tensor], bool],
    ) -> set[int]:
        """Apply the entries, and return the ids of the tensors that are now right. `kept` is the memory that the replay left alone."""
        done, pairs = set[int](), []
        for reference, tensor in variables:
            if tensor is None or id(tensor) in done or reference.path not in entries:
                continue
            kind, content = entries[reference.path]
            if kind == "local" or (kind != "values" and memory_of(tensor) in kept):
                done.add(id(tensor))
            elif kind in ("digest", "probes"):
                # If the replay has changed older data, the probes may have missed the same change in the run.
                if not (kind == "probes" and self._start.has(tensor)) and is_verified(tensor, kind, content):
                    done.add(id(tensor))
            elif dense(tensor) is not None and not is_local(reference, value := stored(tensors, content)):
                done.add(id(tensor))
                may_have_new_size = self.accepts_changes and (self.shard is None or self._start.has(tensor))
                pairs.append((tensor, padded(value, tensor) if may_have_new_size else value))
        write_values(pairs, self._start)
        return done

    def _load_arrays(
        self,
        state: SavedInventory,
        references: Sequence[Reference],
        trained: Trained,
        kept: set[int],
        lasting: Container[int],
        is_local: Callable[[Reference, Any], bool],
    ) -> list[Reference]:
        """Restore or verify the arrays and bytes, and return those that may be wrong."""

        def may_overwrite(own: Any) -> bool:
            return self._start_arrays.has(own) or (own.flags.owndata and (self.shard is None or id(own) in lasting))

        def adapt(reference: Reference, value: Any) -> Any:
            if is_local(reference, value):
                return reference.value
            may_have_new_size = self.accepts_changes and self._start_arrays.has(reference.value)
            return padded(value, reference.value) if may_have_new_size else value

        entries = json.loads(state.get("arrays", "{}"))
        if not (arrays := arrays_in([*(follow(entries).values() if entries else ()), *references])):
            return []
        touched = self._replay_arrays.changed(arrays, kept | _held(trained))
        done, substitutes = load_arrays(arrays, entries, state["tensors"], may_overwrite, adapt, self.on_buffer)
        done |= {id(each.value) for each in arrays if entries.get(each.path) == ["local", None]}
        left = substitute(substitutes, lambda: self._walk({*state["data"]})[0])

        def matters(each: Reference) -> bool:
            if not each.is_a(numpy.ndarray):
                return True
            if each.path not in entries and not self._start_arrays.changed([each], ()):
                return False  # it has its initial values again, as in the run
            return each.path in entries if self.shard is None else id(each.value) in lasting

        return [*arrays_in(left), *(each for each in touched if id(each.value) not in done and matters(each))]

    def _report_final(self, references: Sequence[Reference], trained: Trained) -> None:
        """Say once what a final state lacks. Name the variables that the training updates in place."""
        if self._has_final_state:
            return
        self._has_final_state, same = True, self._start.unchanged() | _held(trained)
        tensors = (each for each in references if each.is_a(Tensor) and self._start.has(each.value))
        updated = [each for each in tensors if memory_of(each.value) not in same]
        if self.shard is not None:
            arrays = [each for each in arrays_in(references) if self._start_arrays.has(each.value)]
            updated += self._start_arrays.changed(arrays, same)
        print_notice(ONLY_FINAL.format(f", such as {_listed(updated)}," if updated else ""))

    def _report(self, what: str, fix: str, *, is_error: bool = True) -> None:
        if is_error and not self.accepts_changes:
            advice = f"{fix}. To continue from a checkpoint anyway, add --resume-changed"
            raise ClusterError(f"{NOT_RESTORED.format(what)}; {advice}", ExitCode.INCOMPLETE)
        self._warn_once(NOT_RESTORED.format(what))

    def restore_older(self, saved: Mapping[str, Tensor]) -> None:
        """Load the variables of a checkpoint in format 2 or 3, which has only some of them."""
        # Format 2 has the frames of comprehensions in its paths. Their variables come later, and hide those of their functions.
        saved = {without_comprehensions(path): value for path, value in saved.items()}
        kept = self._replay.unchanged() if self._replay else set()
        pairs = [
            (each.value, saved[path])
            for path, each in follow(saved).items()
            if path in saved and type(each.value) is Tensor
        ]
        fitting = [(own, value) for own, value in pairs if dense(own) is not None and own.shape == value.shape]
        write_values([pair for pair in fitting if memory_of(pair[0]) not in kept], self._start)


def read_gradients(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {
        name: each.grad
        for name, each in tensors.items()
        if each.is_leaf and each.grad is not None and not each.grad.is_sparse
    }


def restore_gradients(tensors: Mapping[str, Tensor], saved: Mapping[str, Tensor]) -> None:
    for name, tensor in tensors.items():
        if tensor.requires_grad and tensor.is_leaf:
            tensor.grad = torch.empty_like(tensor).copy_(saved[name]) if name in saved else None


def _is_dataset_state(reference: Reference, datasets: tuple[type, ...]) -> bool:
    if (owner := reference.parent) is None or not owner.is_a(Dataset, *datasets):
        return False
    return is_set_by_loop(type(owner.value), reference.path.rpartition("/")[2], may_be_passed=False)


def _setup(references: Iterable[Reference], trained: Trained) -> dict[str, Any]:
    """Return, by their names, the settings of the training that no state restores: frozen weights, layers, losses and loaders."""
    setup: dict[str, Any] = {
        f"`requires_grad` in optimizer {number}": "".join(str(int(each.requires_grad)) for each in group)
        for number, group in enumerate(trained.groups())
    }
    for each in references:
        if each.is_a(nn.Module, DataLoader) and each.parent is not None:
            attributes = vars(each.value).items() if type(each.value).__module__.startswith("torch.") else ()
            options = [value for name, value in attributes if type(value) is float or name == "batch_size"]
            setup.setdefault(f"`{each.name}`", repr((type(each.value).__name__, options)))
    return setup


def _tensors(references: Iterable[Reference]) -> list[Tensor]:
    return [tensor for each in references if each.is_a(Tensor) and (tensor := resolved(each.value)) is not None]


def _weights(modules: Iterable[nn.Module]) -> list[Tensor]:
    found = (each for module in modules for each in (*own_parameters(module).values(), *own_buffers(module).values()))
    return [each for each in found if each is not None and resolved(each) is each]


def _held(trained: Trained) -> set[int]:
    """Return the memory of all modules and of the optimizers."""
    states = tree_leaves([[*each.state.values()] for each in trained.optimizers])
    tensors = [*trained.parameters(), *_weights(all_modules()), *(each for each in states if isinstance(each, Tensor))]
    return {*map(memory_of, tensors)}


def _is_essential(reference: Reference, trained: Trained) -> bool:
    """Return False for bytes that are too short for a model, such as a plot. If they differ, that causes only a warning."""
    num_weights = min((sum(map(Tensor.numel, group)) for group in trained.groups()), default=0)
    return reference.is_a(Tensor, numpy.ndarray) or size_of(reference.value) >= num_weights


def _untouched(copies: Sequence[list[Reference]]) -> list[list[Reference]]:
    """Return the copies of the initial weights that a `grapevine.join` block has not updated so far. They may become an EMA."""
    if (scope := join_scope()) is None:
        return []
    own = ([each for each in copy if not scope.is_in_module(each.value)] for copy in copies)
    return [copy for copy in own if scope.is_initial_copy([each.value for each in copy])]


def _borrow(copies: Sequence[list[Reference]], entries: Mapping[str, Any], tensors: Sequence[Tensor]) -> None:
    scope = join_scope()
    for copy in copies:
        for each in copy:
            kind, content = entries.get(each.path, ("local", None))
            if (
                scope
                and kind in ("untouched", "values")
                and (value := stored(tensors, content)).shape == each.value.shape
            ):
                scope.borrow(each.value, value, copy[0].path)


def _listed(references: Sequence[Reference]) -> str:
    names = [*dict.fromkeys(f"`{each.name}`" for each in references)]
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
