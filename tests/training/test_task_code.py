"""Tests which edits change the hashes of a task's code."""

import importlib
import linecache
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from grapevine.options.problem import Problem, difference
from grapevine.training.task_code import MAX_DEFINITIONS, code_sketches

JOB = """
import torch
import hashed_helper
from hashed_helper import smooth
from grapevine import option

ROOT = "data"
DECAY = {"rate": 0.5}
DECAY["every"] = 10
x = torch.zeros(3)

class Job:
    width = option(8)
    defaults = {"max_rounds": 100}
    loader = {"num_workers": 2, "collate_fn": hashed_helper.pad}

    def __init__(self):
        rows = [1, 2, 3]
        self.rows = rows
        self.momentum = 0.9

    def model(self):
        return torch.load(ROOT, f"{ROOT:>{self.width}}", "/home/ann/net.pt")

    def train_data(self):
        return self.scaled(self.rows) + x

    def scaled(self, rows):
        return rows / 255

    def loss(self, x, y):
        return smooth(x[1:], y, "mean")

    def optimizer(self, params, name, lr):
        return DECAY, self.momentum
"""
HELPER = "EPS = 0.1\ndef smooth(x, y, how):\n    return x + EPS\ndef pad(x):\n    return x * 7\ndef unused():\n    return 4\n"
Hashes = Callable[..., Problem]


@pytest.fixture
def hashes(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Hashes:
    def of_host(old: str = "", new: str = "", *, is_private: bool = False) -> Problem:
        assert old in JOB + HELPER
        monkeypatch.chdir(folder := tmp_path_factory.mktemp("host"))
        monkeypatch.syspath_prepend(folder)
        files = {"hashed_job": JOB, "hashed_helper": HELPER}
        for name, text in files.items():
            Path(f"{name}.py").write_bytes(text.replace(old, new).encode())
        try:
            found = code_sketches(importlib.import_module("hashed_job").Job, is_private=is_private)
            return Problem(code=found.code, loading=found.loading)
        finally:
            for name in files:
                sys.modules.pop(name, None)

    return of_host


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("\n", "  # mine\r\n"),
        ("    ", "\t"),
        ("(self, x, y):", '(self, x: "Tensor", y) -> float:\n        """Mine."""\n        print(x)'),
        ('"mean"', "('mean')"),
        ("(self, x, y):", "(self, x, y):\n        if self.rows:\n            print(self.scaled(x))"),
        ("(self, x, y):", "(self, x, y):\n        logging.info('%s', x)"),
        ("/home/ann/net.pt", "C:\\\\Bob\\\\net.pt"),
        ('"data"', '"/mnt/data"'),
        ("return 4", "return 5"),
        ("import torch\n", "import torch.nn\nimport torch\ntorch.get_num_threads()\n"),
        ("import hashed_helper\nfrom", "lazy import hashed_helper\nlazy from"),
        ("100", "200"),
        ("option(8)", "option(8, 'the width')"),
        ('"num_workers": 2', '"num_workers": 8, "pin_memory": True'),
    ],
)
def test_what_has_no_meaning_does_not_count(hashes: Hashes, old: str, new: str) -> None:
    assert difference(hashes(), hashes(old, new)) is None


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("[1:]", "[:1]", "loss() in hashed_job.py"),
        ('"mean"', '"sum"', "loss() in hashed_job.py"),
        ("(self, x, y):", "(self, x, y):\n        if x.add_(1):\n            print(x)", "loss() in hashed_job.py"),
        ("= 10\n", "= 20\n", "DECAY in hashed_job.py"),
        ("0.9", "0.99", "momentum in hashed_job.py"),
        ("0.1", "0.2", "EPS in hashed_helper.py"),
        ("* 7", "* 8", "pad() in hashed_helper.py"),
        ("import smooth", "import pad as smooth", "smooth in hashed_job.py"),
        ("    def loss", "    def each_epoch(self):\n        self.a = 1\n    def loss", "the task's methods"),
    ],
)
def test_both_sides_name_an_edit(hashes: Hashes, old: str, new: str, name: str) -> None:
    both = hashes(), hashes(old, new)
    for found in difference(*both), difference(*reversed(both)):
        assert found is not None
        assert found.what.startswith(f"has different code: {name}")


@pytest.mark.parametrize(("old", "new"), [("255", "128"), ("[1, 2, 3]", "[*range(4)]"), ("zeros", "ones")])
def test_the_loading_of_the_data_is_separate(hashes: Hashes, old: str, new: str) -> None:
    first, second = hashes(), hashes(old, new)
    assert first.code == second.code
    assert difference(first, second) is not None  # no samples show that the edit is harmless


@pytest.mark.parametrize(
    ("line", "function", "counts"),
    [
        ("import grapevine as gv", "gv.fit", False),
        ("from grapevine import fit", "fit", False),
        ("from hashed_helper import pad as fit", "fit", True),
    ],
)
def test_what_a_script_does_with_the_result_of_fit_does_not_count(
    hashes: Hashes, line: str, function: str, counts: bool
) -> None:
    def script(epochs: int) -> Problem:
        end = "self.momentum\n"
        main = f"if __name__ == '__main__':\n    DECAY, report = {function}(Job, max_epochs={epochs})\n    DECAY.save({epochs})"
        return hashes(end, f"{end}{line}\n{main}\n")

    assert (difference(script(1), script(2)) is not None) == counts


def test_a_private_site_hashes_no_values(hashes: Hashes) -> None:
    own = hashes(is_private=True)
    for old, new in (("0.9", "[-1, 2]"), ('"mean"', '"ward-7"'), ("rows / 255", "rows")):
        assert hashes(old, new, is_private=True) == own
    assert difference(own, hashes("[1:]", "[:1]", is_private=True))


def test_many_definitions_share_the_last_hash(hashes: Hashes) -> None:
    many = "".join(f"    z{i:03} = {i}\n" for i in range(200)) + "    def loss"
    own, other = hashes("    def loss", many), hashes("    def loss", many.replace("= 150", "= 0"))
    assert len(own.code) == MAX_DEFINITIONS + 1
    assert difference(own, other)


def test_the_cells_of_a_notebook_count_without_their_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    def notebook(first: int, factor: int, offset: int) -> Problem:
        names: dict[str, Any] = {"__name__": "notebook"}
        cells = f"OFFSET = {offset}", f"def f(x):\n  return {factor} * x + OFFSET", "class Job:\n  def loss(self): f(1)"
        for number, cell in enumerate(cells, first):
            label = f"<cell {number}>"
            monkeypatch.setitem(linecache.cache, label, (len(cell), None, cell.splitlines(keepends=True), label))
            exec(compile(cell, label, "exec"), names)
        return Problem(code=code_sketches(names["Job"]).code)

    own = notebook(1, 2, 3)
    assert difference(own, notebook(11, 2, 3)) is None
    assert difference(own, notebook(21, 4, 3))
    assert difference(own, notebook(31, 2, 4))


def test_the_hashes_are_those_of_stored_checkpoints_with_any_python(hashes: Hashes) -> None:
    model = next(each for each in hashes().code if each.name.startswith("model()"))
    assert (model.key, model.values) == (1694695387, (14226564, -1.0, 16133161))
    with_imports = hashes("    def loss", "    def f():\n        import a\n        from b import c\n    def loss")
    assert [each.values for each in with_imports.code if each.name.startswith("f()")] == [(6097302,)]


def test_a_module_counts_before_its_lazy_import_has_run(hashes: Hashes, monkeypatch: pytest.MonkeyPatch) -> None:
    eager = hashes()
    lazy = JOB.replace("\nimport hashed", "\nlazy import hashed").replace("\nfrom hashed", "\nlazy from hashed")
    monkeypatch.setitem(globals(), "JOB", lazy.replace("hashed_helper.pad", "lambda x: hashed_helper.pad(x)"))
    helpers = [[each for each in found.code if "in hashed_helper" in each.name] for found in (eager, hashes())]
    assert helpers[0] == helpers[1] != []
    assert difference(hashes(), hashes("0.1", "0.2"))
