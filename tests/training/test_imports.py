"""Tests that peer/grapevine/training does not import asyncio, the transport, the daemon or the simulator."""

import ast
from pathlib import Path

import pytest

import grapevine.training

FORBIDDEN = ("asyncio", "grpc", "grapevine.transport", "grapevine.daemon", "grapevine.sim", "grapevine.wire", "sklearn")


@pytest.mark.slow
def test_training_imports_no_network_code() -> None:
    for path in Path(grapevine.training.__path__[0]).rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            names += [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            for name in names:
                assert not any(name == bad or name.startswith(bad + ".") for bad in FORBIDDEN), f"{path}: {name}"
