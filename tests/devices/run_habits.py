"""Runs habits of tests/scripts/programs/habits.py on the device, alone and with divided calls, and prints those whose results differ.

Usage: run_habits.py default|explicit NAME...

default: with `torch.set_default_device`, which also affects the tensors of Grapevine. explicit: as if the script named the device."""

import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch.utils._device import DeviceContext

from tests.devices.device import open_device
from tests.scripts.forward.imagined import habits, imagined


class DeviceOfScript(DeviceContext):
    """A default device only for the tensors that the habits and their layers create."""

    def __torch_function__(self, function: Callable[..., Any], types: Any, args: Any = (), options: Any = None) -> Any:
        frame = sys._getframe(1)
        while frame.f_back and frame.f_globals.get("__name__") == "tests.devices.fake":
            frame = frame.f_back
        if frame.f_globals.get("__name__", "").startswith(("habits", "torch.nn.")):
            return super().__torch_function__(function, types, args, options)  # type: ignore[no-untyped-call]
        return function(*args, **options or {})


def check(name: str, device: torch.device) -> None:
    habit = habits.HABITS[name]
    alone, expected = habits.run(name)
    with imagined() as cluster:
        model, figures = habits.run(name)
    assert {each.device for each in model.parameters()} == {device}
    if habit.tolerance is not None:
        own, right = (torch.cat([t.cpu().flatten().double() for t in m.state_dict().values()]) for m in (model, alone))
        assert (own - right).norm() <= habit.tolerance * right.norm(), "the weights differ"
        assert figures == pytest.approx(expected, rel=10 * habit.tolerance), (figures, expected)
    assert not habit.shares or cluster.num_divided >= habits.STEPS - 1, cluster.obstacles


def main(placement: str, names: Sequence[str]) -> None:
    warnings.simplefilter("ignore")
    device = open_device()
    with device if placement == "default" else DeviceOfScript(device):
        for name in names:
            try:
                check(name, device)
                print("passed", name)
            except Exception:
                print("failed", name, traceback.format_exc())


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
