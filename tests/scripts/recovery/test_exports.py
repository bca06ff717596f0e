"""Tests which tensor reads count as exports, whose values a replay does not need."""

import runpy
import sys
from pathlib import Path
from textwrap import indent
from unittest.mock import MagicMock

import pytest

from grapevine.scripts.runtime.recovery.exports import Place, is_exported, running_places

SCRIPT = """
def arrays():
    return {{name: read() for name in "ab"}}

def remember():
    global last
    last = read()
    io.save(last)

def score():
    values = read()
    io.keep(values)
    return 1

kept = []
for epoch in range(2):
    step()
{}
io.save(kept)
"""
EXPORTS = [
    "io.save('a', read().T)",
    "read().tofile('a')",
    "io.plot_2d_or_3d_image(read(), epoch, io)",
    "io.savez(\n    'a', **arrays()\n)",
    "table = read()\ntable = table / table.max()\nwith io as file:\n    io.dump(table, file)",
    "found = {}\nfor name in 'ab':\n    found[name] = read()\nio.savez(**found)",
    "for row in read():\n    io.write(row)",
]
OTHERS = [
    "io.step(read())",
    "table = read()\nio.save(table)\nif table.any():\n    pass",
    "kept.append(read())",
    "kept = arrays()",
    "io.best = read()\nio.save(io.best)",
    "remember()",
    "print(score())",
]


@pytest.mark.parametrize("lines", [*EXPORTS, *OTHERS])
def test_an_export_has_no_other_use_and_ends_before_the_next_step(lines: str, tmp_path: Path) -> None:
    training, found = list[Place](), set[bool]()

    def read() -> MagicMock:
        found.add(is_exported(sys._getframe(1), training))
        return MagicMock()

    (path := tmp_path / "train.py").write_text(SCRIPT.format(indent(lines, "    ")))
    runpy.run_path(str(path), {"read": read, "step": lambda: training.extend(running_places()), "io": MagicMock()})
    assert found == {lines in EXPORTS}
