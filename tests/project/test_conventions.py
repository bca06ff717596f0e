"""Tests rules for the code and the documentation that no linter checks. For instance, functions are short, and links have a target."""

import ast
import itertools
import os
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = [
    p for folder in ("peer", "topology", "docker") for p in (ROOT / folder).rglob("*.py") if p.parent.name != "wire"
]
DOCUMENTS = [
    path for pattern in ("*.md", "docs/**/*.md", "bench/*.md", "changelog/*.md") for path in ROOT.glob(pattern)
]


@pytest.mark.slow
def test_functions_have_at_most_80_lines() -> None:
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                assert (node.end_lineno or node.lineno) - node.lineno <= 80, f"{path}: {node.name}"


def without_device(source: str) -> list[int]:
    """Return the lines that use a function of torch which follows `torch.set_default_device`, without the argument `device`."""
    from torch.utils._device import _device_constructors

    names = {each.__name__ for each in _device_constructors()}
    nodes = [*ast.walk(ast.parse(source))] if re.search(r"torch(\.| import)", source) else []
    calls = [node for node in nodes if isinstance(node, ast.Call) and "device" in (each.arg for each in node.keywords)]
    placed = {each.args[0] if ast.unparse(each.func) == "partial" else each.func for each in calls}
    used = [node for node in nodes if isinstance(node, ast.Attribute) and node.attr in names and node not in placed]
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.module == "torch"]
    lines = [node.lineno for node in used if ast.unparse(node.value) == "torch"]
    return lines + [node.lineno for node in imports if any(each.name in names for each in node.names)]


@pytest.mark.slow
def test_each_new_tensor_names_its_device() -> None:
    """Grapevine runs in the user's process, where the default device can be a GPU."""
    wrong = ["torch.zeros(3)", "map(torch.empty, sizes)", "from torch import arange"]
    right = ["torch.ones(3, device=CPU)", "partial(torch.tensor, 1, device=CPU)", "part.tensor", "torch.ones_like(x)"]
    assert without_device("\n".join(wrong + right)) == [1, 2, 3]
    assert [f"{path}:{line}" for path in SOURCES for line in without_device(path.read_text())] == []


def test_the_daemon_never_asks_whether_it_trains_a_script() -> None:
    """The import contracts keep the classes of tasks and scripts out, but the options could tell it too."""
    paths = [*(ROOT / "peer/grapevine/daemon").rglob("*.py")]
    assert paths
    assert [
        path.name for path in paths if re.search(r"\bSCRIPT\b|\.has_script\b|\.is_script\b", path.read_text())
    ] == []


def test_file_names_describe_their_content() -> None:
    for path in SOURCES:
        assert not re.search(r"(utils?|helpers?|common|misc|manager|handler)$", path.stem), path


def test_no_module_unpickles_data() -> None:
    """Pickled data from the network could contain code, which Python would execute.

    host_batches.py reads only from the DataLoader workers of the same command, through a socket in a folder with mode 700.
    block_files.py reads only from the DataLoader workers of its own process, through a file in memory that they inherit.
    training/problem.py reads only what it has just written to memory, to copy a dataset.
    caller_code.py reads only what the caller of `grapevine.fit` has written, in a folder with mode 700, and the arguments
    that a DataLoader worker gets from its parent.
    rank_group.py reads only from the other ranks of the script's own process group, as the object collectives of torch.distributed do."""
    allowed = (
        "host_batches.py",
        "data/block_files.py",
        "training/problem.py",
        "system/caller_code.py",
        "sites/api/rank_group.py",
    )
    for path in (each for each in SOURCES if not any(map(each.match, allowed))):
        assert not re.search(r"^\s*(import|from) pickle\b|torch\.load\(", path.read_text(), re.MULTILINE), path


@pytest.mark.slow
def test_messages_name_no_page_of_the_documentation() -> None:
    """An installed package has no folder `docs`. Docstrings and comments may name its pages, because only readers of the code see them."""
    for path in SOURCES:
        tree = ast.parse(path.read_text())
        bodies = [
            node.body
            for node in ast.walk(tree)
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        ]
        docstrings = {id(body[0].value) for body in bodies if body and isinstance(body[0], ast.Expr)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
                assert "docs/" not in node.value or "docker" in path.parts, f"{path}: {node.value}"


def anchors(document: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a document."""
    text = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).strip().lower().replace(" ", "-") for heading in headings}


def test_links_in_the_documentation_have_targets() -> None:
    """`make docs` also checks this, but it needs more time and does not run with the tests."""
    for document in DOCUMENTS:
        for path, _, anchor in (link.partition("#") for link in re.findall(r"\]\(([^)\s]+)\)", document.read_text())):
            if "://" not in path:
                target = document.parent / path if path else document
                assert target.exists(), f"{document.name} links to {path}"
                assert not anchor or anchor in anchors(target), f"{document.name} links to {path}#{anchor}"


def test_every_exit_code_is_documented() -> None:
    from grapevine.system.exit_codes import ExitCode

    text = (ROOT / "docs" / "reference" / "exit-codes.md").read_text()
    for code in ExitCode:
        assert f"| {int(code)} | {code.name} |" in text


def test_each_make_target_in_the_documentation_exists() -> None:
    rules = re.findall(r"^([a-z-]+(?: [a-z-]+)*):(?!=)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    targets = set(" ".join(rules).split())
    named = {"test", "test-fast"}
    for document in DOCUMENTS:
        named |= set(re.findall(r"(?:^|`)make ([a-z-]+)", document.read_text(), re.MULTILINE))
    assert named <= targets


def test_the_targets_together_run_each_test_once() -> None:
    targets = ["unit", "test-rest", "test-virtual", "test-processes", "test-scripts"]
    commands = subprocess.check_output(["make", "-n", *targets, "MARKERS=scripts"], cwd=ROOT, text=True, timeout=30)
    expressions = re.findall(r"""pytest .*-m ["'](.*?)["']""", commands)
    names = ("slow", "processes", "docker", "scripts", "smoke", "virtual")
    for values in itertools.product((False, True), repeat=len(names)):
        marks = dict(zip(names, values, strict=True))
        assert sum(eval(each, {}, marks) for each in expressions) == 1 or (marks["smoke"] and marks["scripts"]), marks


def has_fast_test(path: Path) -> bool:
    """Return whether `make test-fast` runs a test of this file."""
    omitted, body = re.compile(r"mark\.(slow|processes|scripts|nightly)"), ast.parse(path.read_text()).body
    if any(omitted.search(ast.unparse(node)) for node in body if isinstance(node, ast.Assign)):  # pytestmark
        return False
    functions = [node for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    return any(
        node.name.startswith("test_") and not any(omitted.search(ast.unparse(mark)) for mark in node.decorator_list)
        for node in functions
    )


def test_make_test_fast_omits_only_slow_tests_and_covers_every_folder() -> None:
    """`make test-fast` must run the same linters as `make test`, and all tests except slow ones and those that start peers.
    `make -n` prints the commands of a target without executing them."""
    lines, own = {}, {name: value for name, value in os.environ.items() if not re.match(r"M(AKE|FLAGS)", name)}
    for target in ("test", "test-fast"):
        done = subprocess.run(
            ["make", "-n", target], cwd=ROOT, env=own, capture_output=True, text=True, timeout=30, check=True
        )
        lines[target] = [line for line in done.stdout.splitlines() if not re.search(r"python|touch|--jobs", line)]
    assert sorted(lines["test-fast"]) == sorted(line.replace(" or smoke", "") for line in lines["test"])
    assert all(any(tool in line for line in lines["test"]) for tool in ("ruff", "lint-imports", "pytest"))
    for folder in {path.parent for path in (ROOT / "tests").rglob("test_*.py")}:
        assert any(map(has_fast_test, folder.glob("test_*.py"))), folder
