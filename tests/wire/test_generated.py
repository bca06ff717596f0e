"""Tests that the generated protobuf code in the repository agrees with the schema in proto/."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
WIRE = ROOT / "peer" / "grapevine" / "wire"


@pytest.mark.slow
def test_generated_code_is_up_to_date(tmp_path: Path) -> None:
    pytest.importorskip("grpc_tools")
    environment = {**os.environ, "PYTHON": sys.executable}
    subprocess.run([ROOT / "proto" / "generate.sh", tmp_path], check=True, env=environment, capture_output=True)
    for name in ("engines.binpb", "gossip.binpb", "gossip_pb2.pyi"):
        generated, committed = (tmp_path / name).read_bytes(), (WIRE / name).read_bytes()
        assert generated == committed, f"{name} is out of date; run proto/generate.sh"


def test_the_messages_need_no_certain_version_of_protobuf() -> None:
    """Other packages of the user require version 5 (TensorFlow 2.19), 6 (Flower) or 7. Code that protoc generates would accept only two of
    them."""
    for path in (WIRE).glob("*.py"):
        assert "runtime_version" not in path.read_text()
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (protobuf,) = [each for each in map(Requirement, dependencies) if each.name == "protobuf"]
    assert all(protobuf.specifier.contains(version) for version in ("5.29.6", "6.33.6", "7.37.1"))
