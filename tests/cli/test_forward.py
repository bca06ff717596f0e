"""Tests `grapevine forward` as a process, with the command of its compose file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from grapevine.security.secret import VARIABLE, new_secret
from tests.ports import free_address


@pytest.mark.slow
def test_the_command_of_the_compose_file_forwards_without_torch_until_it_is_stopped(tmp_path: Path) -> None:
    service = YAML(typ="safe").load(Path(__file__).parents[2] / "docker/forwarder.yml")["services"]["forwarder"]
    *words, listen = service["command"]
    assert service["ports"][0].endswith(listen.removeprefix("0.0.0.0"))
    assert VARIABLE in service["environment"]
    program = "import runpy, sys; sys.modules['torch'] = None; runpy.run_module('grapevine', run_name='__main__')"
    command = [sys.executable, "-c", program, *words, free_address()]
    variables = {**os.environ, VARIABLE: new_secret()}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=variables, cwd=tmp_path) as process:
        assert process.stderr is not None
        try:
            assert "forwarding at" in process.stderr.readline()
            assert "peers: none; tunnels: 0" in process.stderr.readline()
            process.terminate()
            assert process.wait(20) == 0
        finally:
            process.kill()
