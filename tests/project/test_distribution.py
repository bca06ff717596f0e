"""Tests the contents of the wheel and of the source package."""

import tarfile
import zipfile
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
#: Files other than modules that an installation needs.
DATA = {
    "grapevine/compare/page.css",
    "grapevine/options/scenarios/wan.toml",
    "grapevine/py.typed",
    "grapevine/training/tasks/digits.npz",
    "grapevine/monitoring/web/page.css",
    "grapevine/monitoring/web/page.html",
    "grapevine/monitoring/web/page.js",
    "grapevine/monitoring/web/worker.js",
    "grapevine/wire/engines.binpb",
    "grapevine/wire/gossip.binpb",
    "grapevine/wire/gossip_pb2.pyi",
    "grapevine_topology/py.typed",
}


def files_in(home: Path, *folders: str) -> set[str]:
    """Return the paths of all files in these folders of `home`, relative to it."""
    paths = (path for folder in folders for path in (home / folder).rglob("*"))
    return {path.relative_to(home).as_posix() for path in paths if path.is_file() and "__pycache__" not in path.parts}


def test_the_wheel_has_both_packages_with_their_data(tmp_path: Path) -> None:
    (path,) = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    with zipfile.ZipFile(path) as wheel:
        names = {name for name in wheel.namelist() if ".dist-info/" not in name}
    packages = files_in(ROOT / "peer", "grapevine") | files_in(ROOT / "topology", "grapevine_topology")
    assert names == packages
    assert names >= DATA


def test_the_source_package_has_what_is_needed_to_build_and_test(tmp_path: Path) -> None:
    (path,) = SdistBuilder(str(ROOT)).build(directory=str(tmp_path))
    with tarfile.open(path) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert names >= files_in(ROOT, ".ci", "peer", "proto", "tests", "topology")
    assert names >= {"LICENSE", "Makefile", "README.md", "constraints.txt", "docker/Dockerfile", "pyproject.toml"}
    assert [name for name in names if {".venv", "__pycache__", ".mypy_cache"} & set(name.split("/"))] == []
