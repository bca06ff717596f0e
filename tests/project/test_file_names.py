"""Tests that comments and docstrings name only modules that exist, in a way that leads to them."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "peer" / "grapevine"
#: A relative path of a module or, with a slash at its end, of a folder.
NAME = re.compile(r"(?<![\w./{}~*-])(?:(?:[a-z_]+/)*\w+\.py\b|(?:[a-z_]+/)+(?=[\s),`]|\.\s|\.?$))")
#: Examples of the user's files, among them those that hide a module of Python.
OF_USERS = {
    "train.py",
    "job.py",
    "lab/job.py",
    "setup.py",
    "peer.py",
    "plots/",
    *(f"{name}.py" for name in sys.stdlib_module_names),
}


def prose_of(source: str) -> Iterator[str]:
    yield from re.findall(r"(?:^|  )#:? (.*)", source, re.MULTILINE)
    yield from re.findall(r'^ *r?"""(.*?)"""', source, re.MULTILINE | re.DOTALL)


def wrong_names(path: Path, source: str) -> list[str]:
    """A bare name must be in the same folder. A path may begin in any folder above the file, or in the package."""
    starts = [PACKAGE, PACKAGE.parent, *(each for each in path.parents if each.is_relative_to(ROOT))]
    names = {name for text in prose_of(source) for name in NAME.findall(text)} - OF_USERS
    return sorted(
        name
        for name in names
        if not any((start / name).exists() for start in (starts if "/" in name else [path.parent]))
    )


@pytest.mark.slow
def test_comments_name_modules_by_a_path_that_exists() -> None:
    paths = [*(ROOT / "peer").rglob("*.py"), *(ROOT / "topology").rglob("*.py")]
    assert {
        str(path.relative_to(ROOT)): names for path in paths if (names := wrong_names(path, path.read_text()))
    } == {}


def test_a_module_of_another_folder_needs_its_path() -> None:
    source = '"""See pace.py, balancing/pace.py and gone/."""\nx = 1  # as in app.py and cli/gone.py\n'
    assert wrong_names(PACKAGE / "cli" / "new.py", source) == ["cli/gone.py", "gone/", "pace.py"]
