"""Synchronizes optimizer hyperparameters (settings), such as the learning rate. All peers must use the same ones for a step."""

import json
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.system.own_process import print_warning

Group = dict[str, Any]
INVALID: Final = (
    "another peer sent invalid settings for the optimizer, so this peer keeps its own; run the same script on all peers"
)


class StepSettings:
    """Serializes an optimizer's hyperparameters to JSON, and overrides them with the cluster's during a step."""

    def __init__(self) -> None:
        self._values: list[Any] = []
        self._text, self._has_warned = "", False
        self._has_tensors = False  # a tensor can change in place
        self._changes: list[
            tuple[Group, str, Any, Any]
        ] = []  # group, name, the script's own value, the value of the cluster

    def read(self, groups: list[Group]) -> str:
        """Return the numbers in these parameter groups as JSON."""
        values = [value for group in groups for name, value in group.items() if name != "params"]
        if self._has_tensors or values != self._values:
            self._values, self._text = values, json.dumps([numbers(group) for group in groups])
            self._has_tensors = any(isinstance(value, Tensor) for value in values)
        return self._text

    def apply(self, groups: list[Group], text: str) -> None:
        """Use the cluster's settings until `restore` is called.

        Args:
            text: The result of `read` on one of the peers. An empty string keeps the local settings.
        """
        if text in ("", self._text):
            return
        if (changes := _differences(groups, text)) is not None:
            self._change(changes)
        elif not self._has_warned:
            self._has_warned = True
            print_warning(INVALID)

    def scale_rates(self, groups: list[Group], factor: float) -> None:
        """Multiply the learning rates until `restore` is called."""
        if factor != 1:
            self._change([(group, "lr", rate * factor) for group in groups if (rate := rate_of([group]))])

    def _change(self, changes: list[tuple[Group, str, Any]]) -> None:
        for group, name, value in changes:
            own = replace(group, name, value)
            self._changes.append((group, name, own, _plain(group[name])))  # a tensor rounds the value

    def restore(self) -> None:
        """Return to the script's own settings. Values that the step itself has changed stay, such as a count of steps."""
        for group, name, own, value in reversed(self._changes):  # groups can share a tensor
            if _plain(group[name]) == value:
                replace(group, name, own)
        self._changes.clear()


def _differences(groups: list[Group], text: str) -> list[tuple[Group, str, Any]] | None:
    """Return (group, name, value) for each setting that differs in a JSON text, or None if the text is invalid."""
    try:
        found = [
            (group, name, values[name])
            for group, values in zip(groups, json.loads(text), strict=False)
            for name, own in numbers(group).items()
            if values.get(name, own) != own
        ]
    except ValueError, TypeError, AttributeError, RecursionError:
        return None
    return found if all(_fits(value, _plain(group[name])) for group, name, value in found) else None


def _fits(value: Any, own: Any) -> bool:
    if isinstance(own, list):
        return isinstance(value, list) and len(value) == len(own) and all(map(_fits, value, own, strict=True))
    return type(value) in (int, float) and abs(value) <= torch.finfo(torch.float32).max


def rate_of(groups: list[Group]) -> float:
    """Return the highest learning rate of these parameter groups, or 0."""
    return max(0.0, *(float(group.get("lr") or 0) for group in groups))


def with_rate(groups: list[Group], rate: float) -> str:
    """Return the settings with all learning rates scaled so that the highest equals this rate."""
    own = rate_of(groups)
    return json.dumps([numbers(group) | {"lr": rate * rate_of([group]) / own if own else rate} for group in groups])


def numbers(group: Group) -> dict[str, Any]:
    """Return the settings of a parameter group that are numbers, or lists of numbers. A tensor becomes a number."""
    return {name: plain for name, value in group.items() if name != "params" and (plain := _plain(value)) is not None}


def replace(group: Group, name: str, value: Any) -> Any:
    """Change a setting, in place if it is a tensor, and return its old value."""
    old = group[name]
    if isinstance(old, Tensor):
        content = old.detach().clone()
        with torch.no_grad():
            old.copy_(value) if isinstance(value, Tensor) else old.fill_(value)
        return content
    group[name] = tuple(value) if isinstance(old, tuple) else value
    return old


def _plain(value: Any) -> Any:
    """Return a setting in a form that JSON can store, or None if it is not numeric."""
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return value
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item()
    if isinstance(value, (list, tuple)):
        items = [_plain(item) for item in value]
        return None if None in items else items
    return None
