"""Tests which line of a script counts as the first one after its training loop."""

import sys
from contextlib import nullcontext, suppress
from threading import Thread

import pytest
import torch

from grapevine.scripts.gossip.hooks.loop_end import LoopEnd

TRAIN = "def train():\n  for _ in 1, 2:\n    step()\n"
LIBRARY = "def repeat(call, n):\n  for _ in range(n):\n    call()"
#: Scripts, and what happens in them. s: a step. A dot: another line. E: the end of the training loop.
CASES = {
    "one loop": ("for _ in 1, 2:\n  step()\n  line()\nline()", "s.s.E."),
    "epochs": (TRAIN + "for _ in 1, 2:\n  train()\n  line()\nline()", "ss.ss.E."),
    "a function": (TRAIN + "train()\nline()", "ssE."),
    "two trainings": (TRAIN + "train()\nline()\ntrain()\nline()", "ssE.ssE."),
    "lines before a break": ("n = 0\nwhile True:\n  step()\n  if n:\n    line()\n    break\n  n = 1", "ssE."),
    "a return": (
        "def f():\n  while True:\n    for _ in 1, 2:\n      step()\n      if _ == 2:\n        return line()\nf()",
        "ssE.",
    ),
    "the end of the file": ("for _ in 1, 2:\n  step()", "ssE"),
    "a comprehension": ("[step() for _ in (1, 2)]\nline()", "ssE."),
    "a generator": ("def f():\n  for _ in 1, 2:\n    yield step()\nlist(f())\nline()", "ssE."),
    "with blocks": ("with block():\n  for _ in 1, 2:\n    with block():\n      step()\n  line()", "ssE."),
    "an evaluation as the last line": ("for _ in 1, 2:\n  step()\n  model(x)\nline()", "ssE."),
    "a skipped batch": (
        "for _ in 1, 2:\n  try:\n    step()\n    1 / 0\n  except Exception:\n    line()\nline()",
        "s.s.E.",
    ),
    "a caught stop": ("try:\n  while True:\n    step()\n    1 / 0\nexcept Exception:\n  line()\nline()", "s.E."),
    "a stop that a caller catches": (TRAIN + "    1 / 0\ntry:\n  train()\nexcept Exception:\n  pass\nline()", "sE."),
    "a crash": ("try:\n  with block():\n    while True:\n      step()\n      1 / 0\nfinally:\n  line()", "s."),
    "the loop of a library": ("repeat(lambda: step(), 2)\nline()", "ssE."),
    "a library that calls main": (
        TRAIN + "def main():\n  train()\n  line()\n  train()\n  line()\nrepeat(main, 1)",
        "ssE.ssE.",
    ),
    "a main with a framework": ("def main():\n  repeat(step, 2)\n  line()\nrepeat(main, 1)", "ssE."),
    "a framework whose batch has several steps": (TRAIN + "repeat(train, 3)\nline()", "ssEssssE."),
    "no loop": ("step()\nline()", "s."),
}


def events_of(script: str) -> str:
    """Run a script in a new thread, which has no other loops."""
    events: list[str] = []
    end = LoopEnd(lambda: events.append("E"))

    def step() -> None:
        events.append("s")
        end.watch()

    names = {
        "step": step,
        "line": lambda: events.append("."),
        "block": nullcontext,
        "model": torch.nn.ReLU(),
        "x": torch.ones(1),
    }

    exec(compile(LIBRARY, "/anywhere/library.py", "exec"), names)

    def run() -> None:
        with end.active(), suppress(ZeroDivisionError):
            try:
                exec(script, names)
            finally:
                sys.settrace(None)

    thread = Thread(target=run)
    thread.start()
    thread.join()
    return "".join(events)


@pytest.mark.parametrize(("script", "expected"), CASES.values(), ids=CASES)
def test_the_loop_ends_before_the_first_line_that_can_reach_no_step(script: str, expected: str) -> None:
    assert events_of(script) == expected


def test_modules_run_without_tracing() -> None:
    script = """
import sys, torch
class Model(torch.nn.Module):
    def forward(self):
        return sys.gettrace()
for _ in 1, 2:
    step()
    if sys.gettrace() is not None and Model()() is None:
        line()
"""
    assert events_of(script) == "s.s.E"
