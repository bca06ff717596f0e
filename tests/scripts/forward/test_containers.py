"""Changes of watched containers are noticed and undone."""

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from torch import nn
from torch.utils.checkpoint import checkpoint

from grapevine.scripts.forward.hooks.checks.containers import ContainerSnapshot
from grapevine.scripts.forward.hooks.checks.watch import StateWatcher


def test_only_changed_containers_are_named_and_all_get_their_items_back() -> None:
    counter, empty, same, queue = Counter(a=5), dict[str, int](), {"b": 1.5}, deque([1, 2], 2)
    containers = ContainerSnapshot([counter, empty, same], [queue])
    same["b"] += 0
    assert not any(containers.changes())
    counter["a"], empty["c"] = 6, 1
    queue.append(3)
    assert [each for each, _ in containers.changes()] == [counter, empty, queue]
    containers.restore()
    assert (counter, empty, [*queue]) == ({"a": 5}, {}, [1, 2])


def test_a_renamed_key_is_a_change() -> None:
    table = {0: "a"}
    containers = ContainerSnapshot([table], [])
    table[1] = table.pop(0)
    containers.restore()
    assert table == {0: "a"}


def enable_checkpointing(layer: Any, *, is_reentrant: bool = False, package: str = "transformers") -> None:
    """Do what transformers does each time."""

    def hook(*_: object) -> None: ...

    hook.__module__ = package
    layer.function = partial(checkpoint, use_reentrant=is_reentrant)
    layer.handles = [layer.register_forward_hook(hook)]


@pytest.mark.parametrize(
    ("change", "has_changed"),
    [
        (enable_checkpointing, False),
        (partial(enable_checkpointing, is_reentrant=True), True),
        (partial(enable_checkpointing, package="__main__"), True),
        (lambda layer: layer.handles[0].remove(), True),
        (lambda layer: layer.handles.append(1), True),
        (lambda layer: setattr(layer, "function", partial(print, use_reentrant=False)), True),
        (lambda layer: setattr(layer, "in_features", 2), True),
    ],
)
def test_enabling_gradient_checkpointing_again_is_no_change(change: Callable[[Any], object], has_changed: bool) -> None:
    enable_checkpointing(layer := nn.Linear(1, 1))
    watch = StateWatcher([layer])
    change(layer)
    assert watch.find_change()
    assert bool(watch.find_change(may_renew=True)) == has_changed
