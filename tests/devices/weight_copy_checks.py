"""Checks when a step copies the weights on the device for a large output. test_checks.py runs this program."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import torch
from torch import Tensor, nn

from grapevine.script.shared_calls.calls import output_variables
from grapevine.script.shared_calls.calls.shards import WeightsChanged
from grapevine.script.user_code import origin_of
from tests.devices import fake
from tests.devices.device import open_device
from tests.script.shared_calls.imagined import imagined

DEVICE = open_device()
HELPER = str(Path("late_helper.py").absolute())


def train(after_step: Callable[[], object]) -> list[bool]:
    """Return for each step whether the optimizer allocated a copy of the weights."""
    torch.manual_seed(0)
    model = nn.Linear(4, 9000, device=DEVICE)
    optimizer, copies = torch.optim.SGD(model.parameters(), 1.0), []
    for _ in range(3):
        logits = model(torch.randn(12, 4).to(DEVICE))
        logits.mean(1).sum().backward()
        assert model.weight.grad is not None
        before = fake.counts["bytes"]
        optimizer.step()
        copies.append(fake.counts["bytes"] - before >= model.weight.nbytes)
        after_step()
    return copies


def check_an_unused_output_needs_no_copy() -> None:
    with imagined():
        assert train(lambda: None) == [False] * 3


def check_a_read_by_reflection_turns_the_copy_on() -> None:
    seen: list[Tensor] = []

    def read() -> None:
        with suppress(WeightsChanged):  # the imagined peer is always lost
            variables = inspect.getargvalues(sys._getframe(1))[3]
            try:
                seen.append(variables["logits"].cpu())
            finally:
                if isinstance(variables, dict):  # before Python 3.13, this snapshot would keep the output alive
                    variables.clear()

    train(read)
    with imagined():
        assert train(read) == [False, True, True]
    torch.testing.assert_close(seen[3:], seen[1:3])


def check_a_debugger_turns_the_copy_on() -> None:
    with imagined(), patch.object(sys, "gettrace", lambda: lambda *_: None):
        assert train(lambda: None) == [True] * 3


def check_a_later_import_of_a_module_with_reflection_turns_the_copy_on() -> None:
    helper = ModuleType("late_helper")
    helper.__file__ = HELPER
    Path(HELPER).write_text(f"import {__name__}")
    with imagined():
        assert train(lambda: sys.modules.update(late_helper=helper)) == [False, True, True]


def origin(path: str) -> str:
    """Keep the modules of the test suite from counting as files of the script."""
    return "package" if origin_of(path) == "user" and path not in (__file__, HELPER) else origin_of(path)


if __name__ == "__main__":
    vars(output_variables)["origin_of"] = origin
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
