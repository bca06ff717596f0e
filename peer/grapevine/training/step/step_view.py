"""Shows the peer's model to the code of a task that runs in an optimizer step, and keeps what that code writes."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from grapevine.training.devices import free_bytes, has_streams
from grapevine.training.model.entries import checked_value
from grapevine.training.model.fair_lock import FairLock
from grapevine.training.model.flat import Binding, FlatModel, Layout
from grapevine.training.model.rollback import storage_of
from grapevine.training.task import Task, has_step_code
from grapevine.training.torch_internals import views_like


class StepView:
    """The parameters that a task's optimizer and hook get for the peer's model x [d].

    If the task can reach its module, they are the module's own parameters, which use x inside `entered`. So `self.net` has the gradients,
    and shows the step at once, as in a plain loop. The step must then wait for a running pass. Otherwise nobody can tell the difference
    from separate views of x, which a straggler can update during its pass.

    Attributes:
        vector: x, or its copy on the module's device.
        slices: The place of each parameter in the vector.
    """

    def __init__(self, task: Task, layout: Layout, x: Tensor, model: FlatModel | None) -> None:
        self._layout, self._x, self.vector = layout, x, x
        self.num_params, self.slices = layout.num_params, layout.parameter_slices()
        self._model = model = model if has_step_code(task) else None
        self._binding: Binding | None = None
        if model is not None and model.is_held:
            self.vector = x.to(model.device)
            self._binding = model.bind(self.vector, as_masters=True)
            self.parameters = model.named_parameters
        else:
            self._make_views()
        if model is not None:
            model.shared.add(storage_of(self.vector))

    def _make_views(self) -> None:
        self.parameters = self._layout.parameters(self.vector)
        self._places = [(name, param, param.data) for name, param in self.parameters.items()]
        if self._model is not None:
            self._model.step_parameters[:] = self.parameters.items()

    def part(self, vector: Tensor, name: str) -> Tensor:
        """Return the view of a vector [d] that belongs to a parameter."""
        return vector[self.slices[name]].view(self.parameters[name].shape)

    def attach(self, gradient: Tensor, unused: set[str]) -> None:
        """Set the `.grad` of the parameters to views of a gradient [d], or to None if they are unused."""
        parts = views_like(gradient[: self.num_params], [*self.parameters.values()])
        for (name, param), part in zip(self.parameters.items(), parts, strict=True):
            param.grad = None if name in unused or not part.numel() else part

    @property
    def is_copy(self) -> bool:
        return self.vector is not self._x

    @property
    def uses_module(self) -> bool:
        return self._binding is not None

    @property
    def lock(self) -> FairLock | None:
        """The lock for which `entered` may wait long."""
        if self._model is None:
            return None
        return self._model.lock if self.uses_module else self._model.step_lock

    def leave_module(self) -> dict[Tensor, Tensor]:
        """Switch to separate views, because the step runs no code of the task. Return the replacement of each parameter."""
        if not self.uses_module:
            return {}
        before, self._binding, device = self.parameters, None, self.vector.device
        # The step now overlaps the passes. Beside this copy, the device would need the gradient twice.
        if self.is_copy and not (has_streams(device) and free_bytes(device) >= 2 * self._x.nbytes):
            self.vector = self._x
            assert self._model is not None
            self._model.shared.add(storage_of(self._x))
        self._make_views()
        return {param: self.parameters[name] for name, param in before.items()}

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Let the task read and write x inside a `with` block. Raises TaskError."""
        with ExitStack() as stack:
            if (model := self._model) is not None:
                if self._binding is not None:
                    stack.enter_context(model.lock)
                    model.run_deferred()
                stack.enter_context(model.step_lock)
                stack.enter_context(model.registry.active())
                if self.is_copy:
                    self.vector.copy_(self._x)
                    stack.callback(self._x.copy_, self.vector)
                if self._binding is not None:
                    stack.enter_context(model.bound(self._binding))
                    torch.autograd.graph.increment_version(self._x)  # the module's tensors have their own counters
            yield
            if self._binding is None:
                self.keep_assignments()

    def keep_assignments(self) -> None:
        """Copy the values that the task has assigned, as by `param.data = ...`, to the vector."""
        if self._model is not None and self._binding is not None:
            self._model.entries.keep_assignments(self._binding.places)
            return
        for name, param, place in self._places:
            if param.data_ptr() != place.data_ptr():
                param.data = place.copy_(checked_value(name, param.detach(), place))
