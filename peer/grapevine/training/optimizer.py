"""The optimizer of a peer. It applies gradients to the peer's model, a vector x [d], with an optimizer of torch."""

from __future__ import annotations

import copy
import inspect
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from grapevine.training.flat import Layout
from grapevine.training.optimizer_reset import reset_state
from grapevine.training.task import Optimizer, Task


class MasterOptimizer:
    """Changes the vector x [d] in place, with the mean gradient of a round:

    parameters   one step of the task's torch optimizer, lr = base lr * learning_rate_factor(samples)
    buffers      x -= gradient, because the "gradient" of a buffer is minus the change that training made to it

    The built-in optimizers treat all elements alike. So they get all parameters as one tensor. The result has the same bits, and a step of
    a small model takes a third of the time. Plain SGD is only one addition, which this class makes itself, because an optimizer of torch
    would import torch._dynamo, which takes some seconds. If the task defines its own optimizer, that one gets each parameter with its name.
    """

    def __init__(
        self, task: Task, layout: Layout, x: Tensor, name: str = "sgd", lr: float = 0.1, planned: int | None = None
    ) -> None:
        """Create the optimizer for a task's model.

        Args:
            planned: The cluster's total number of samples at the end of the run, for the learning-rate schedule. None if unknown.
        """
        self._task = task
        self.num_params = layout.num_params
        self._x = x
        self._planned: tuple[int | None, ...] = (planned,)
        try:
            inspect.signature(task.learning_rate_factor).bind(0, planned)
        except TypeError:  # the schedule of a task for Grapevine 0.1 has no parameter `planned`
            self._planned = ()
        alike = type(task).optimizer is Task.optimizer
        self._named = {"": nn.Parameter(x[: layout.num_params])} if alike else layout.parameters(x)
        self._params = list(self._named.values())
        self._sizes = [p.numel() for p in self._params]
        self._name, self._lr = name, lr
        self.is_plain_sgd = alike and name == "sgd"  # a step is x - lr g, with one learning rate for all parameters
        self.is_builtin = alike  # whether the task uses one of `OPTIMIZERS`
        self._base_lrs = [lr] if self.is_plain_sgd else [float(group["lr"]) for group in self._optimizer.param_groups]

    @cached_property
    def _optimizer(self) -> Optimizer:
        return self._task.optimizer(self._named, self._name, self._lr)

    @property
    def scales_with_gradient(self) -> bool:
        """Whether the update is linear in the gradient, as with SGD with or without momentum."""
        return self.is_plain_sgd or isinstance(self._optimizer, torch.optim.SGD)

    @property
    def base_learning_rate(self) -> float:
        return max(self._base_lrs)

    def learning_rate_factor(self, samples_clock: int) -> float:
        """Return the factor for the learning rate after the cluster has trained on this number of samples."""
        return self._task.learning_rate_factor(samples_clock, *self._planned)

    def learning_rate(self, samples_clock: int) -> float:
        """Return the learning rate of plain SGD after the cluster has trained on this number of samples."""
        if not self.is_plain_sgd:
            raise RuntimeError("only plain SGD has one learning rate for all parameters.")
        return self._base_lrs[0] * self.learning_rate_factor(samples_clock)

    @torch.no_grad()
    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0) -> None:
        """Make one step with the mean gradient, scale * `gradient` [d]. Optimizers other than plain SGD change `gradient` in place."""
        factor = self.learning_rate_factor(samples_clock)
        num_params = self.num_params
        if self.is_plain_sgd:
            self._x[:num_params].add_(gradient[:num_params], alpha=-self._base_lrs[0] * factor * scale)
        else:
            for group, base in zip(self._optimizer.param_groups, self._base_lrs, strict=True):
                group["lr"] = base * factor
            mean = gradient[:num_params] if scale == 1.0 else gradient[:num_params].mul_(scale)
            for param, part in zip(self._params, torch.split(mean, self._sizes), strict=True):
                param.grad = part.view(param.shape)
            self._optimizer.step()
            for param in self._params:
                param.grad = None  # the memory of the gradient is used again elsewhere
        if num_params < len(self._x):
            self._x[num_params:].add_(gradient[num_params:], alpha=-scale)

    def reset(self) -> None:
        """Discard the momentum and the moments."""
        if not self.is_plain_sgd:
            reset_state(self._optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state dict. Its tensors are not copies, so clone them before the next step."""
        return {"state": {}, "param_groups": []} if self.is_plain_sgd else self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that `state_dict` has returned, for instance in an earlier process. The configured learning rate stays the same.

        Raises ValueError if the state comes from another kind of optimizer. The current state is then unchanged.
        """
        if self.is_plain_sgd:
            return
        before = copy.deepcopy(self._optimizer.state_dict())
        try:
            self._optimizer.load_state_dict(copy.deepcopy(state))
            if self.is_builtin:
                self._check_shapes()
        except Exception as error:  # the optimizer of a task may raise any error
            self._optimizer.load_state_dict(before)
            raise ValueError(f"the state of the optimizer is invalid: {error}") from None

    def _check_shapes(self) -> None:
        """Raise ValueError if a non-scalar state tensor does not have the shape of its parameter."""
        for param, entries in self._optimizer.state_dict()["state"].items():
            for name, value in entries.items():
                if isinstance(value, Tensor) and value.numel() != 1 and value.shape != self._params[param].shape:
                    raise ValueError(f"{name} has the shape {tuple(value.shape)}")
