"""A peer's replica: its one task object, its one module, and its datasets. All code of the task runs on these objects.

Three kinds of work take turns at the module, each with its own vector:

    a pass          the working vector, a copy of the peer's model         chunks/chunk.py
    a step          the peer's model, if the task can reach the module     training/step/optimizer.py
    `Replica.lend`  a copy of any model, to evaluate or save it            training/evaluate.py

On an accelerator, that copy takes the memory of the working vector, whose values wait on the host.

What a pass or a step writes is kept: in the vector (flat.py), or else as local state (local_state.py). Checks, warm-ups and evaluations are
undone (rollback.py). Local state, such as an EMA teacher, is not averaged: that would double the traffic, and it follows the averaged
weights anyway.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import cached_property
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.data import Dataset
from torch.utils.weak import WeakIdKeyDictionary

from grapevine.checkpoints.registered import Registry
from grapevine.training.data.samplers import SamplerOrder, check_loader, sampler_of
from grapevine.training.devices import CPU, accelerators_of, is_accelerator, is_single_threaded, selected
from grapevine.training.hooks import hooks_of
from grapevine.training.loading import Setup, create_task
from grapevine.training.model.fair_lock import FairLock
from grapevine.training.model.flat import FlatModel, check_tensors
from grapevine.training.model.local_state import LocalState, digest_frozen
from grapevine.training.model.plain_state import Entry, from_text, to_text
from grapevine.training.model.references import is_held, kept_in, tensors_in
from grapevine.training.model.rollback import storage_of
from grapevine.training.model.task_check import Findings, check_task, two_samples
from grapevine.training.seeding import SetupRandomness, preserved_generators, seeded
from grapevine.training.task import (
    Batch,
    Task,
    TaskError,
    build_model,
    check_attributes,
    explained,
    has_step_code,
    uses,
)

#: A snapshot waits this long for an evaluation to pause.
STATE_SECONDS: Final = 20.0
#: After the training, a thread that keeps the module this long is assumed to hang.
HUNG_SECONDS: Final = 2.0
#: A snapshot waits this long for a pass that may have changed a plain value only for a moment.
PASS_SECONDS: Final = 5.0
#: The first two waits last at least this many times the longest pass, step or turn of an evaluation so far.
PATIENCE: Final = 3.0
#: The trainable parameters of all replicas in this process, each with the key of its replica.
_IN_USE: Final = WeakIdKeyDictionary()


class ModuleInUse(TaskError):
    """`model()` has returned the parameters of another replica."""


class StateInUse(TaskError):
    """The local state can't be read now."""


class Replica:
    """Builds the module of a task. For a training, call `check`, `flatten` and `initialize` in this order. All raise TaskError.

    Args:
        device: Where all forward passes run. `check` and `flatten` move the module there.

    Attributes:
        findings: The result of `check`.
        lr: The learning rate that was passed to `optimizer()`.
        written: The trainable parameters that the forward pass may write to.
        evaluates_on_cpu: Whether `Task.evaluate` has failed on the accelerator.
        hooks: The task's methods that get events, by name.
        is_alone: Whether all passes of the run use this task object.
        is_trained: Whether the training has ended.
        missing: The attributes and registered objects of a restored replica that lack their trained values.
    """

    def __init__(self, task: Task, seed: int = 0, setup: Setup | None = None, device: torch.device = CPU) -> None:
        self.task, self.seed, self.device, self._key = task, seed, device, object()
        self._spec = f"{type(task).__module__}:{type(task).__name__}"
        self._options: Sequence[str] = ()
        self._host_integers: dict[str, Tensor] = {}
        self._randomness, self._registry = setup or Setup(SetupRandomness(seed), Registry())
        self._before_data = copy.copy(self._randomness)
        check_attributes(task)
        self.hooks, self.is_trained, self._order_seed = hooks_of(task), False, seed
        self._build()
        self.findings, self.lr = Findings(), 0.0
        self.written: tuple[str, ...] = ()
        self.missing: tuple[str, ...] = ()
        self.evaluates_on_cpu, self.is_alone = False, True
        self._plain_before_lend: list[Entry] | None = None
        self._flat: tuple[FlatModel, LocalState] | None = None

    def _build(self) -> None:
        task, seed = self.task, self.seed
        with self._registry.active(), selected(self.device):
            box = [build_model(task, seed)]
        self._is_held = has_step_code(task) and is_held(box)
        self.module = box[0]
        self.module.train()
        self._built_on = accelerators_of(self.module.parameters())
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
    def load(
        cls, spec: str, seed: int, secret: int | None = None, device: torch.device = CPU, options: Sequence[str] = ()
    ) -> Replica:
        """Import a task, and build its module.

        Args:
            secret: With private data, the seed of the data methods. The initial weights still depend only on `seed`.
            options: The task's options, as NAME=VALUE.
        """

        def build(*, imports_again: bool) -> Replica:
            with selected(device):
                task, setup = create_task(spec, seed, options, imports_again=imports_again)
            if secret is not None:
                setup = setup._replace(randomness=SetupRandomness(secret, is_secret=True))
            made = cls(task, seed, setup, device)
            made._spec, made._options = spec, options
            made._order_seed = seed if secret is None else secret
            return made

        try:
            return build(imports_again=False)
        except ModuleInUse:  # the model is a global variable, and this process has several replicas
            return build(imports_again=True)

    def untrained(self) -> Replica:
        """Return a new replica of the same task, with the same data. It is on the CPU, and has run no forward pass."""
        with selected(self.device):
            other = Replica.load(self._spec, self.seed, options=self._options)
            other._load_data()
        other.share_data(self)
        other.findings, other.written = self.findings._replace(mutable=frozenset()), self.written
        other.flatten()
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

    @cached_property
    def sampler(self) -> SamplerOrder | None:
        """The order of the training set, if the task declares one."""
        return sampler_of(self.task, self.train_data, self._order_seed)

    @property
    def epoch_data(self) -> Dataset[Any] | SamplerOrder:
        """The object whose length is that of an epoch."""
        return self.train_data if self.sampler is None else self.sampler

    def reload_train_data(self) -> Dataset[Any]:
        """Return another training set, with the same random numbers."""
        with copy.copy(self._before_data).resumed(), selected(self.device):
            return self.task.train_data()

    def forget_data(self) -> None:
        """Load the datasets again when they are next needed, because a forked process uses their open files."""
        del self._datasets

    def share_data(self, other: Replica) -> None:
        """Free the datasets, and use the equal ones of another replica."""
        self._datasets, self.sampler = other._datasets, other.sampler

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Run a further part of the task's setup, such as `optimizer()`."""
        constants = nullcontext() if self._flat is None else self.model.plain.setting_up()
        with constants, self._randomness.resumed(), self._registry.active(), selected(self.device):
            yield
        if self._flat is not None:
            self.local_state.note_attributes()

    def check(self, *, has_common_batch: bool = True) -> Replica:
        """Load the data, and try the task on two samples.

        Args:
            has_common_batch: Whether all peers can `initialize` the model with one batch. Otherwise they average what their first passes
                write.
        """
        samples = self._load_data()
        self._move()
        try:
            with self._registry.active():
                found = check_task(self.task, self.module, samples, self.device, [self._registry.objects])
        except TaskError as error:
            if error.__cause__ is None or not self._built_on or is_accelerator(self.device):
                raise
            kind = self._built_on[0].type
            advice = (
                f"model() returns a model on {kind}, but this command computes on the CPU; train with --device {kind}"
            )
            raise TaskError(f"{str(error).removesuffix('.')}; {advice}.") from error.__cause__
        if not has_common_batch:
            self._built = {}  # what the data methods have written to frozen parameters is private too
            found = found._replace(initialized=(), written=found.written + found.initialized)
        self.findings = found
        self.written = tuple(n for n, p in self.module.named_parameters() if p.requires_grad and n in found.written)
        return self

    def _load_data(self) -> list[Any]:
        """Load the datasets, and return two training samples."""
        before = {**vars(self.task)}
        samples = two_samples(self.task, self.train_data, "train_data")
        two_samples(self.task, self.test_data, "test_data")
        check_loader(self.task)
        if any(before.get(n) is not value and uses(self.task, "model", n) for n, value in vars(self.task).items()):
            self._build()  # the data methods have changed a value that `model()` reads
        return samples

    def _move(self) -> None:
        # Some quantized models refuse `to`, even if they are on the device.
        if any(each.device != self.device for each in chain(self.module.parameters(), self.module.buffers())):
            with explained(f"the model of task {self.task.name!r} can't be moved to {self.device}"):
                self.module.to(self.device)

    def flatten(self, memory: Callable[[int], Tensor] | None = None, *, keeps_masters: bool = True) -> FlatModel:
        """Move the module into a new working vector on the device. `FlatModel` describes the arguments."""
        self._move()
        others = tensors_in([self.task, self.module, self._registry.objects])
        model = FlatModel(
            self.module,
            memory,
            written=self.written,
            others=others,
            registry=self._registry,
            keeps_masters=keeps_masters,
            task=self.task,
        )
        model.is_held = self._is_held or self.findings.keeps_module or bool(model.entries.aliases)
        model.mutable, model.has_float16 = self.findings.mutable, self.findings.has_float16
        self._flat = model, LocalState(self.task, model, self._built)
        if is_single_threaded(self.device):
            self._host_integers = {name: each.cpu() for name, each in model.integers.items()}
        return model

    @property
    def integers(self) -> Mapping[str, Tensor]:
        """The integer buffers by name, which any thread may read. On a device for one thread, they are copies on the host."""
        model = self.model
        return self._host_integers or model.integers

    def note_integers(self) -> None:
        """Bring `integers` up to date. The caller holds the module's lock."""
        for name, each in self._host_integers.items():
            each.copy_(self.model.integers[name])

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
        model, device = self.model, self.device
        with preserved_generators(), seeded(seed, device), selected(device), self._registry.active():
            with explained(f"task {self.task.name!r} fails on its first batch"), model.plain.setting_up():
                self.task.loss_and_outputs(self.module, first_batch().to(device))
            model.store()
        self.note_integers()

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
        with model.trial(None if keeps_task else self.task, watches=watches), self._plain_set_aside():
            model.show(vector, on_cpu=on_cpu)
            if on_cpu and is_accelerator(self.device):
                self.module.to(CPU)
                for each in tensors_in(self._used_optimizers()):
                    each.data = each.data.cpu()
            yield
            if keeps_task and is_accelerator(self.device):
                self._copy_kept_weights()

    @contextmanager
    def _plain_set_aside(self) -> Iterator[None]:
        """Let a snapshot get the plain values of the training while an evaluation changes them."""
        self._plain_before_lend = self.model.plain.save()
        try:
            yield
        finally:
            self._plain_before_lend = None

    def _copy_kept_weights(self) -> None:
        """Give the views of the lent model that the task has stored, as with `self.best = model.state_dict()`, their own memory."""
        model, module = self.model, self.module
        known = [module, *module.modules(), *module.parameters(), *module.buffers(), *model.optimizers]
        known += [each for _, each in (*model.entries.aliases, *model.step_parameters)]
        lent = {*map(storage_of, model.entries.tensors.values())}
        for each in tensors_in([self.task, self._registry.objects], without=known):
            if storage_of(each) in lent:
                each.data = each.data.cpu()

    def _used_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the optimizers that `evaluate` or `saved_state` use, for example for their average of the weights."""
        names = [name for name in vars(self.task) if any(uses(self.task, m, name) for m in ("evaluate", "saved_state"))]
        return [each for each in kept_in(self.task, names) if isinstance(each, torch.optim.Optimizer)]

    def end_training(self) -> None:
        """Make the module available, even if a pass, a step or an evaluation hangs."""
        model, self.is_trained = self.model, True
        # On an accelerator, an abandoned pass would continue in the memory of the next user.
        model.recover(_patience(model.lock, HUNG_SECONDS) if is_accelerator(self.device) else HUNG_SECONDS)
        with model.lock:
            self.note_integers()

    def state_dict(self, *, only_module: bool = False, seconds: float = STATE_SECONDS) -> dict[str, Any]:
        """Return a copy of the state that the vector and the integer buffers lack, or {} if there is none. Raises TaskError.

        It does not wait for a straggler's pass, so it may contain a part of that pass's writes, except on a device for one thread. But the
        writes of an evaluation are temporary, so it raises StateInUse if one does not pause within `seconds`, or else PATIENCE turns.
        """
        local, state = self.local_state, dict[str, Any]()
        plain = [each for each in self._plain_values(may_wait=bool(seconds)) if each.is_public or not only_module]
        lock, seconds = local.lock, seconds and _patience(local.lock, seconds)
        if (is_locked := lock.acquire(0)) or local.is_exclusive or local.save(only_module=only_module):
            if not (is_locked or lock.acquire(seconds)):
                raise StateInUse(f"an evaluation or a step has used the task's state for over {seconds:.3g} s.")
            try:
                with self.model.step_lock:
                    state = local.save(only_module=only_module)
                self.note_integers()
            finally:
                lock.release()
        if plain:
            state["plain"] = to_text(plain)
        if self.written:
            state["written"] = [*self.written]
        return state and state | {"progress": [*self.model.progress]}

    def _plain_values(self, *, may_wait: bool) -> list[Entry]:
        """Return the plain values between two passes, because a pass may switch a flag off and on again."""
        plain, lock = self.model.plain, self.model.lock
        is_locked = lock.acquire(0)
        try:
            entries = plain.save()
            if entries and not is_locked and self._plain_before_lend is None:
                if not may_wait:
                    raise StateInUse("a pass uses the task's state.")
                is_locked = lock.acquire(PASS_SECONDS, cancelled=lambda: self._plain_before_lend is not None)
                entries = plain.save()
            if not is_locked and (before := self._plain_before_lend) is not None:
                entries = before
            return entries + from_text(plain.reported)
        finally:
            if is_locked:
                lock.release()

    def load_state_dict(
        self, state: Mapping[str, Any], integers: Mapping[str, Tensor], *, replaces: bool = False
    ) -> None:
        """Load a result of `state_dict` and integer buffers: now, or when a running pass or evaluation has ended. Raises TaskError.

        Args:
            replaces: Whether to reset the plain values that the training has changed here, but not in `state`.
        """
        model = self.model
        with explained("the saved state of the task is invalid"):
            plain = from_text(state.get("plain", ""))

        def load() -> None:
            if state:
                # A registered object may contain the module, whose trained weights must not change.
                with model.step_lock, model.keeping_vector():
                    self.local_state.load(state)
                model.progress[:] = progress_of(state)
            if plain or replaces:
                with model.step_lock:
                    model.plain.load(plain, replaces=replaces)
            for name in integers.keys() & model.integers.keys():
                with explained(f"the saved buffer {name!r} can't be loaded"):
                    model.integers[name].copy_(integers[name])
            self.note_integers()

        model.when_free(load)


def _patience(lock: FairLock, seconds: float) -> float:
    return max(seconds, PATIENCE * lock.longest_seconds)


def progress_of(state: Mapping[str, Any]) -> list[int]:
    """Return the `FlatModel.progress` of a replica's state. The state with the most progress goes into the final model."""
    match state.get("progress"):
        case [int(steps), int(passes)]:
            return [steps, passes]
    return [0, 0]
