"""A peer's replica: its one task object, its one module, and its datasets. All code of the task runs on these objects.

Three kinds of work take turns at the module, each with its own vector:

    a pass          the working vector, a copy of the peer's model         chunks/chunk.py
    a step          the peer's model, if the task can reach the module     optimizer.py
    `Replica.lend`  a copy of any model, to evaluate or save it            evaluate.py

What a pass or a step writes is kept: in the vector (flat.py), or else as local state (local_state.py). Checks, warm-ups and evaluations are
undone (rollback.py).
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.data import Dataset
from torch.utils.weak import WeakIdKeyDictionary

from grapevine.checkpoints.registered import Registry
from grapevine.training.devices import CPU, selected
from grapevine.training.flat import FlatModel, check_tensors
from grapevine.training.loading import Setup, create_task
from grapevine.training.local_state import LocalState, digest_frozen
from grapevine.training.references import is_held, tensors_in
from grapevine.training.seeding import SetupRandomness, preserved_generators, seeded
from grapevine.training.task import Batch, Task, TaskError, build_model, explained, has_step_code, hook, uses
from grapevine.training.task_check import Findings, check_task, two_samples

#: A snapshot waits this long for an evaluation to pause.
STATE_SECONDS: Final = 20.0
#: After the training, a thread that keeps the module this long is assumed to hang.
HUNG_SECONDS: Final = 2.0
#: The trainable parameters of all replicas in this process, each with the key of its replica.
_IN_USE: Final = WeakIdKeyDictionary()


class ModuleInUse(TaskError):
    """`model()` has returned the parameters of another replica."""


class StateInUse(TaskError):
    """The local state can't be read now."""


class Replica:
    """Builds the module of a task. For a training, call `check`, `flatten` and `initialize` in this order. All raise TaskError.

    Attributes:
        findings: The result of `check`.
        lr: The learning rate that was passed to `optimizer()`.
        written: The trainable parameters that the forward pass may write to.
        missing: The attributes and registered objects of a restored replica that lack their trained values.
    """

    def __init__(self, task: Task, seed: int = 0, setup: Setup | None = None) -> None:
        self.task, self.seed, self._key = task, seed, object()
        self._randomness, self._registry = setup or Setup(SetupRandomness(seed), Registry())
        self._before_data = copy.copy(self._randomness)
        self._build()
        self.findings, self.lr = Findings(), 0.0
        self.written: tuple[str, ...] = ()
        self.missing: tuple[str, ...] = ()
        self._flat: tuple[FlatModel, LocalState] | None = None

    def _build(self) -> None:
        task, seed = self.task, self.seed
        with self._registry.active():
            box = [build_model(task, seed)]
        self._is_held = has_step_code(task) and is_held(box)
        self.module = box[0]
        self.module.train()
        check_tensors(self.module)
        trainable = {name: param for name, param in self.module.named_parameters() if param.requires_grad}
        if used := [name for name, param in trainable.items() if param in _IN_USE and _IN_USE[param] is not self._key]:
            raise ModuleInUse(
                f"model() of task {task.name!r} returns the same parameter {used[0]!r} for several peers or runs in this process; "
                "build the model in the task's constructor or in model()."
            )
        _IN_USE.update(dict.fromkeys(trainable.values(), self._key))
        self._built = digest_frozen(self.module)

    @classmethod
    def load(cls, spec: str, seed: int, secret: int | None = None) -> Replica:
        """Import a task, and build its module.

        Args:
            secret: With private data, the seed of the data methods. The initial weights still depend only on `seed`.
        """

        def build(*, imports_again: bool) -> Replica:
            task, setup = create_task(spec, seed, imports_again=imports_again)
            if secret is not None:
                setup = setup._replace(randomness=SetupRandomness(secret, is_secret=True))
            return cls(task, seed, setup)

        try:
            return build(imports_again=False)
        except ModuleInUse:  # the model is a global variable, and this process has several replicas
            return build(imports_again=True)

    def untrained(self) -> Replica:
        """Return a new replica of the same task, with the same data."""
        other = Replica.load(f"{type(self.task).__module__}:{type(self.task).__name__}", self.seed).check()
        other.share_data(self)
        other.flatten(self.model.vector.device)
        return other

    # setup

    @cached_property
    def _datasets(self) -> list[Dataset[Any]]:
        datasets, self._randomness = [], copy.copy(self._before_data)
        for method in ("train_data", "test_data"):
            with explained(f"{method}() of task {self.task.name!r} failed"), self.setting_up():
                datasets.append(getattr(self.task, method)())
        return datasets

    @property
    def train_data(self) -> Dataset[Any]:
        return self._datasets[0]

    @property
    def test_data(self) -> Dataset[Any]:
        return self._datasets[1]

    def reload_train_data(self) -> Dataset[Any]:
        """Return another training set, with the same random numbers."""
        with copy.copy(self._before_data).resumed():
            return self.task.train_data()

    def forget_data(self) -> None:
        """Load the datasets again when they are next needed, because a forked process uses their open files."""
        del self._datasets

    def share_data(self, other: Replica) -> None:
        """Free the datasets, and use the equal ones of another replica."""
        self._datasets = other._datasets

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Run a further part of the task's setup, such as `optimizer()`."""
        with self._randomness.resumed(), self._registry.active():
            yield
        if self._flat is not None:
            self.local_state.note_attributes()

    def check(self, *, has_common_batch: bool = True) -> Replica:
        """Load the data, and try the task on two samples.

        Args:
            has_common_batch: Whether all peers can `initialize` the model with one batch. Otherwise they average what their first passes
                write.
        """
        before = {**vars(self.task)}
        samples = two_samples(self.task, self.train_data, "train_data")
        two_samples(self.task, self.test_data, "test_data")
        if any(before.get(n) is not value and uses(self.task, "model", n) for n, value in vars(self.task).items()):
            self._build()  # the data methods have changed a value that `model()` reads
        with self._registry.active():
            found = check_task(self.task, self.module, samples, [self._registry.objects])
        if not has_common_batch:
            self._built = {}  # what the data methods have written to frozen parameters is private too
            found = found._replace(initialized=(), written=found.written + found.initialized)
        self.findings = found
        self.written = tuple(n for n, p in self.module.named_parameters() if p.requires_grad and n in found.written)
        return self

    def flatten(self, device: torch.device = CPU, memory: Callable[[int], Tensor] | None = None) -> FlatModel:
        """Move the module into a new working vector. `FlatModel` describes `memory`."""
        if device != CPU:
            self.module.to(device)
        others = tensors_in([self.task, self.module, self._registry.objects])
        model = FlatModel(self.module, memory, written=self.written, others=others, registry=self._registry)
        model.is_held = self._is_held or self.findings.keeps_module or bool(model.entries.aliases)
        model.mutable = self.findings.mutable
        self._flat = model, LocalState(self.task, model, self._built)
        return model

    @property
    def model(self) -> FlatModel:
        return self.flatten() if self._flat is None else self._flat[0]

    @property
    def local_state(self) -> LocalState:
        if self._flat is None:
            self.flatten()
        assert self._flat is not None
        return self._flat[1]

    def initialize(self, first_batch: Callable[[], Batch], seed: int) -> None:
        """Run a forward pass and keep all that it writes, for a model that initializes itself from its first batch, as ActNorm does."""
        model, device = self.model, self.model.vector.device
        with preserved_generators(), seeded(seed, device), selected(device), self._registry.active():
            with explained(f"task {self.task.name!r} fails on its first batch"):
                hook(self.task, "loss_and_outputs")(self.module, first_batch().to(device))
            model.store()

    @property
    def moving_frozen(self) -> list[str]:
        """The frozen parameters that the forward pass writes to."""
        return [n for n, p in self.module.named_parameters() if not p.requires_grad and n in self.findings.written]

    # during and after the training

    @contextmanager
    def lend(
        self,
        vector: Tensor,
        *,
        on_cpu: bool = False,
        watches: bool = False,
        keeps_task: bool = False,
    ) -> Iterator[None]:
        """Give the module a copy of a model [d] inside a `with` block, and undo all changes afterwards. The training waits meanwhile.

        Args:
            on_cpu: Whether to move the module to the CPU.
            watches: Whether the block may change any frozen weight in place. See `Rollback`.
            keeps_task: Whether changes to the task's attributes and registered objects remain.
        """
        model = self.model
        with model.trial(None if keeps_task else self.task, watches=watches):
            model.show(vector.to(CPU if on_cpu else model.vector.device, copy=True))
            if on_cpu and not model.vector.is_cpu:
                self.module.to(CPU)
            yield

    def end_training(self) -> None:
        """Make the module available, even if a pass, a step or an evaluation hangs."""
        self.model.recover(HUNG_SECONDS)

    def state_dict(self, *, only_module: bool = False, seconds: float = STATE_SECONDS) -> dict[str, Any]:
        """Return a copy of the state that the vector and the integer buffers lack, or {} if there is none. Raises TaskError.

        It does not wait for a straggler's pass, so it may contain a part of that pass's writes. But the writes of an evaluation are
        temporary, so it raises StateInUse if one does not pause within `seconds`.
        """
        lock, state = self.model.step_lock, dict[str, Any]()
        if (is_locked := lock.acquire(0)) or self.local_state.save(only_module=only_module):
            if not (is_locked or lock.acquire(seconds)):
                raise StateInUse(f"an evaluation or a step has used the task's state for over {seconds:g} s.")
            try:
                state = self.local_state.save(only_module=only_module)
            finally:
                lock.release()
        if self.written:
            state["written"] = [*self.written]
        return state and state | {"progress": [*self.model.progress]}

    def load_state_dict(self, state: Mapping[str, Any], integers: Mapping[str, Tensor]) -> None:
        """Load a result of `state_dict` and integer buffers: now, or when a running pass or evaluation has ended. Raises TaskError."""
        model = self.model

        def load() -> None:
            if state:
                # A registered object may contain the module, whose trained weights must not change.
                with model.step_lock, model.bound(model.bind(model.vector.clone())):
                    self.local_state.load(state)
                model.progress[:] = progress_of(state)
            for name in integers.keys() & model.integers.keys():
                with explained(f"the saved buffer {name!r} can't be loaded"):
                    model.integers[name].copy_(integers[name])

        model.when_free(load)


def progress_of(state: Mapping[str, Any]) -> list[int]:
    """Return the `FlatModel.progress` of a replica's state. The state with the most progress goes into the final model."""
    match state.get("progress"):
        case [int(steps), int(passes)]:
            return [steps, passes]
    return [0, 0]
