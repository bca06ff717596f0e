"""Refuses a change of the training by `Task.evaluate` that not all peers would get.

Only one peer evaluates, and its changes to the model are undone. A log, a timer or a cache does no harm. So if `evaluate` has changed
something, a few samples show whether the loss or the gradient depends on it. The code of steps and hooks is read instead.
"""

import dis
import inspect
import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import numpy as np
import torch
from torch import Tensor

from grapevine.training.devices import selected
from grapevine.training.model.cache_keys import stored_by
from grapevine.training.model.plain_state import Entry, Path, name_of
from grapevine.training.model.references import attributes_of, reachable
from grapevine.training.model.replica import Replica
from grapevine.training.model.rollback import Rollback
from grapevine.training.seeding import preserved_generators, seeded
from grapevine.training.task import Batch, TaskError, share_attribute, uses
from grapevine.training.torch_internals import PARAMETERS

#: The loss of this many samples is compared.
NUM_SAMPLES: Final = 4
_ADVICE: Final = "return the metric, and make the change in a @grapevine.hook named on_validation_end"
#: A line with one of these names keeps a log or a timer.
_OF_LOGS: Final = frozenset(
    {"append", "extend", "update", "clear", "setdefault", "print", "write", "log", "debug", "info", "warning"}
    | {"add_scalar", "time", "monotonic", "perf_counter"}
)
_STORES: Final = ("STORE_ATTR", "STORE_SUBSCR")
#: A draw from one of these changes which random numbers the training gets, but not their distribution.
_GENERATORS: Final = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


class LostChange(TaskError):
    """`Task.evaluate` has changed the training of one peer."""


class EvaluateWatch:
    """Watches one call of `Task.evaluate`. Keep the module's lock from the constructor on.

    Call `begin` and `end` around it, while the module is lent, and `check` afterwards.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self._plain, self._task = replica, replica.model.plain, replica.task
        self._subject = f"evaluate() of task {replica.task.name!r} changes"
        self._before: dict[Path, object] = {}
        self._rates: list[object] = []
        self._of_data: dict[tuple[int, str], object] = {}
        self._of_model: list[Entry] = []
        self._of_task: list[Path] = []
        self._rollback: Rollback | None = None

    def begin(self) -> None:
        replica, model, module = self._replica, self._replica.model, self._replica.module
        self._before, self._rates = self._plain.scan().values, _rates(replica)
        if not replica.is_alone:
            self._of_data = self._settings_of_data()
            known = [*module.modules(), *module.parameters(), *module.buffers(), *model.optimizers]
            known += [each for _, each in (*model.entries.aliases, *model.step_parameters)]
            known += [each for each in reachable([self._task], without=known) if isinstance(each, _GENERATORS)]
            self._rollback = Rollback([self._task], shared=model.shared, without=known)

    def end(self) -> None:
        """Raises LostChange."""
        if _rates(self._replica) != self._rates:
            raise LostChange(
                f"{self._subject} the learning rate, but only one peer evaluates; change it in a "
                "@grapevine.hook named on_validation_end, or return a ReduceLROnPlateau from optimizer()."
            )
        if not self._replica.is_alone:
            for key, value in self._settings_of_data().items():
                if self._of_data.get(key) != value:
                    raise LostChange(
                        f"{self._subject} {key[1]!r} of the training set, but only on one peer; {_ADVICE}."
                    )
        # A mode, and the note that an adapter is merged, serve only the evaluation.
        self._of_model = [
            each
            for each in self._plain.changes(self._before)
            if each.path[0] == "model" and each.path[-1] != "training" and "merge" not in str(each.path[-1])
        ]
        after = self._plain.scan().values
        self._of_task = [
            path for path in after | self._before if path[0] == "task" and after.get(path) != self._before.get(path)
        ]
        flags = [each for each in self._of_model if each.path[-2] == PARAMETERS]
        if flags and any(each.requires_grad for each in self._replica.module.parameters()):
            raise LostChange(f"{self._subject} {name_of(flags[0].path)}, which is undone afterwards; {_ADVICE}.")
        self._of_model = [each for each in self._of_model if each not in flags]

    def _settings_of_data(self) -> dict[tuple[int, str], object]:
        """Return the attributes of the training set that `evaluate` itself may assign. Its caches change in its own methods."""
        code = getattr(inspect.unwrap(self._task.evaluate), "__code__", None)
        if code is None or not (names := stored_by(code)):
            return {}
        owners = [each for each in attributes_of(self._replica.train_data) if isinstance(each, dict)]
        values = {(id(each), name): each[name] for each in owners for name in names & each.keys()}
        return {key: repr(each) if isinstance(each, int | float | str) else id(each) for key, each in values.items()}

    def check(self, vector: Tensor, batch: Callable[[], Batch]) -> None:
        """Raise LostChange if the training of a model [d] depends on what `evaluate` has changed."""
        if self._of_model and self._matters(vector, batch, lambda: self._plain.apply(self._of_model)):
            raise LostChange(
                f"{self._subject} {_names([each.path for each in self._of_model])}, which is undone afterwards; {_ADVICE}."
            )
        if (rollback := self._rollback) is None or not (self._of_task or rollback.written()):
            return
        read = [path for path in self._of_task if self._is_setting(path)]
        if read or self._matters(vector, batch, rollback.restore):
            raise LostChange(
                f"{self._subject} {_names(read or self._of_task) or 'a tensor'}, on which the training depends, but it does not run "
                f"in all processes that train; {_ADVICE}."
            )

    def _matters(self, vector: Tensor, batch: Callable[[], Batch], change: Callable[[], object]) -> bool:
        """Return whether a change alters the result of a pass. That is unknown if the pass fails, or is not repeatable."""
        with suppress(Exception):
            samples = batch()
            usual, changed = self._pass(vector, samples, bool), self._pass(vector, samples, change)
            return not _is_close(usual, changed) and _is_close(usual, self._pass(vector, samples, bool))
        return False

    def _pass(self, vector: Tensor, batch: Batch, change: Callable[[], object]) -> list[Tensor]:
        """Return the loss, and the gradients of the first and the last parameter. All gradients might not fit into memory."""
        replica, device = self._replica, self._replica.device
        with selected(device), replica.lend(vector), preserved_generators(), seeded(0, device), torch.enable_grad():
            change()
            loss = self._task.loss_and_outputs(replica.module, batch.to(device))[0]
            params, found = [each for each in replica.module.parameters() if each.requires_grad], [loss.detach()]
            with suppress(RuntimeError):  # reentrant checkpoints do not support it
                found += torch.autograd.grad(loss, [params[0], params[-1]], materialize_grads=True)
            return [each.to_dense().float().cpu() for each in found]

    def _is_setting(self, path: Path) -> bool:
        """Return whether the optimizer step depends on a value that it does not set, or a hook that changes something does."""
        task, name, key = self._task, str(path[1]), path[-2] if isinstance(path[-1], int) else path[-1]
        for method in ("before_optimizer_step", *self._replica.hooks):
            code = getattr(inspect.unwrap(getattr(task, method)), "__code__", None)
            if code is None or key == "training" or key in stored_by(code) or not uses(task, method, name):
                continue
            steps, lines = [*dis.get_instructions(code)], defaultdict[object, set[str]](set)
            for each in steps:
                lines[each.positions and each.positions.lineno].add(str(each.argval))
            for each in steps:  # a call of `print` may have several lines
                if each.opname.startswith("CALL") and (at := each.positions) and at.lineno and at.end_lineno:
                    for line in range(at.lineno + 1, at.end_lineno + 1):
                        lines[line] |= lines[at.lineno] & _OF_LOGS
            reads = [words for words in lines.values() if key in words]
            is_read = any(map(_OF_LOGS.isdisjoint, reads)) if reads else uses(task, method, str(key))
            has_effect = any(each.opname in _STORES or each.argval == "requires_grad_" for each in steps)
            if is_read and (has_effect or method == "before_optimizer_step"):
                return True
        return False


def _is_close(first: list[Tensor], second: list[Tensor]) -> bool:
    pairs = zip(first, second, strict=False)
    return not any((a - b).norm() > 1e-4 * a.norm() for a, b in pairs)


def _names(paths: list[Path]) -> str:
    return " and ".join(map(name_of, paths[:3])) + " and more" * (len(paths) > 3)


def _rates(replica: Replica) -> list[object]:
    """Return the settings of the optimizers that a schedule changes."""
    groups = [group for each in replica.model.optimizers for group in getattr(each, "param_groups", ())]
    rates: list[object] = [
        repr(group.get(key)) for group in groups for key in ("lr", "momentum", "betas", "weight_decay")
    ]
    if share_attribute(replica.task, "evaluate", "learning_rate_factor"):
        with suppress(Exception):
            rates.append(replica.task.learning_rate_factor(1))
    return rates
