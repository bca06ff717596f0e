"""The reads and the variables in a checkpoint do not depend on the version of Python."""

import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch

from grapevine.scripts.forward.hooks.recovery.legacy_read_keys import legacy_key
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.recovery.references import walk
from grapevine.scripts.runtime.state.read_keys import read_key

READS = """
import contextlib, logging

def values():
    yield float(x)

@contextlib.contextmanager
def measured():
    yield float(x)

def validate():
    return {key: [float(x) for _ in "a"] for key in [float(x)]}

[float(x) for _ in "a"]
[validate() for _ in "a"]
[each for each in values()]
{sum(float(x) for _ in "a") for _ in "a"}
[(lambda: float(x))() for _ in "a"]
with measured():
    logging.makeLogRecord({"msg": "%f", "args": (x,)}).getMessage()
text = (
    f"epoch {1} "
    f"loss {x:.3f}"
)
if (
    text
    and x
):
    pass
"""
#: The keys of these reads. Checkpoints contain them, so they must not change.
KEYS = "b47ffbb2 28c31465 28c31465 333faa88 51caec0c aa1c79fd 4a7dec46 d716bf67 956e3105 5e8fec32"
#: The keys that release 0.2.0 has logged for them.
LEGACY_KEYS = {
    "3.11": "#6faa59a5 #5f4e2a8a #32f0b6e8 #ef0aa814 #948408b1 #95244e43 #cba263fa #34cc7046 #590cbe75 #de378c9a",
    "3.13": "#b47ffbb2 #28c31465 #28c31465 #333faa88 #51caec0c #aa1c79fd #cba263fa #34cc7046 #76477db2 #d656976f",
}


def keys_of(key: Callable[[FrameType], str | None], folder: Path) -> str:
    found = []

    class Value:
        def __float__(self) -> float:
            found.append(key(sys._getframe(1)))
            return 1.0

        def __bool__(self) -> bool:
            found.append(key(sys._getframe(1)))
            return True

        def __format__(self, _: str) -> str:
            found.append(key(sys._getframe(1)))
            return ""

    (folder / "train.py").write_text(READS)
    runpy.run_path(str(folder / "train.py"), {"x": Value()})
    return " ".join(map(str, found))


def test_all_versions_have_the_same_keys(tmp_path: Path) -> None:
    assert keys_of(lambda frame: read_key("item", frame), tmp_path) == KEYS


@pytest.mark.parametrize("version", LEGACY_KEYS)
def test_the_reads_of_format_2_are_found(version: str, tmp_path: Path) -> None:
    logged = LEGACY_KEYS[version]
    assert keys_of(lambda frame: legacy_key("item", frame, logged.split()), tmp_path) == logged


VARIABLES = """
import torch

def train():
    metrics = alias = {"best": torch.zeros(())}
    return [(step(), each["best"]) for each in [metrics]]

[(result, best)] = train()
"""


@pytest.mark.parametrize("path", ["train/metrics", "train/alias", "train/each", "train.<locals>.<listcomp>/each"])
def test_a_variable_is_restored_by_any_path(path: str) -> None:
    script: dict[str, Any] = {
        "__name__": "script",
        "step": lambda: Inventory().restore_older({f"script:{path}/best": torch.ones(())}),
    }
    exec(VARIABLES, script)
    assert script["best"] == 1


def test_the_variables_of_a_comprehension_belong_to_its_function() -> None:
    script: dict[str, Any] = {
        "__name__": "script",
        "step": lambda: "script:train/each" in {each.path for each in walk()},
        "torch": torch,
    }
    exec("def train(): return [step() for each in torch.zeros(1)]\nresult = train()", script)
    assert script["result"] == [True]
