"""Tests that the pseudocode of Non-blocking D-PSGD names existing functions, and that the command of its page is valid."""

import ast
import re
from pathlib import Path

import pytest

from tests.conftest import Grapevine

PAGE = Path(__file__).parents[2] / "docs/guides/non-blocking-dpsgd.md"


def functions_in(source: Path) -> set[str]:
    """Return the names of a module's functions, and those of its methods as `Class.method`."""
    body = ast.parse(source.read_text()).body
    scopes = [("", body), *((f"{node.name}.", node.body) for node in body if isinstance(node, ast.ClassDef))]
    return {prefix + node.name for prefix, nodes in scopes for node in nodes if isinstance(node, ast.FunctionDef)}


def test_each_line_of_the_pseudocode_links_to_its_function() -> None:
    lines = re.findall(r"^\| \d+ \|.*", PAGE.read_text(), re.MULTILINE)
    assert lines
    for line in lines:
        ((name, path),) = re.findall(r"\[`([\w.]+)`\]\(([^)]+\.py)\)", line)
        assert name in functions_in(PAGE.parent / path), line


@pytest.mark.slow
def test_the_command_with_the_options_of_the_paper_runs(grapevine: Grapevine) -> None:
    (command,) = re.findall(r"^grapevine (.+)$", PAGE.read_text().replace("\\\n", ""), re.MULTILINE)
    done = grapevine(*command.split(), "--max-rounds", "3")
    assert done.code == 0, done.err
