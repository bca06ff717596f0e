"""Tests that each option of `grapevine run` works in a config file."""

import os
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import Grapevine
from tests.scripts.launch.test_slurm import VARIABLES

HOSTS = 'hosts = "a,b"\npython = "p"\nport = 7001'


@pytest.fixture(autouse=True)
def launched(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Any]:
    found: list[Any] = []

    async def launch(*arguments: object, **options: object) -> int:
        found.append((arguments, options))
        return 0

    for name in ("slurm.launch_task", "ssh.launcher.launch_on_hosts", "local.processes.launch"):
        monkeypatch.setattr(f"grapevine.scripts.launch.{name}", launch)
    monkeypatch.setenv("GRAPEVINE_SECRET", "3f9a1c7be04d58a26b91f0c4d7e3a85b")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path("t.py").touch()
    Path("hosts").write_text("c slots=2")
    return found


@pytest.mark.parametrize(
    ("text", "typed", "same"),
    [
        (HOSTS, "", "--hosts a,b --python p --port 7001"),
        ("install = true", "--hosts a", "--install"),
        (HOSTS, "--hostfile hosts --python q", "--port 7001"),
        (f"{HOSTS}\ninstall = true", "--join 127.0.0.1:7000", ""),
        ('hosts = ["a", "b:2"]\nenv = ["A=1,2", "B=3"]', "", "--hosts a,b:2 --env A=1,2 --env B=3"),
        ('hostfile = "~/hosts"\nlocal = 3\ncopy = "hosts"', "--local 4", "--hostfile hosts --copy hosts"),
        ('run = "x"\nsplit = "loader"\nfull_precision = true', "--hosts a", "--split loader --full-precision --run x"),
        (
            'join = ["127.0.0.1:7000"]\nlocal = 2\nlog_dir = "l"\nmodule = true',
            "",
            "--join 127.0.0.1:7000 --local 2 --log-dir l -m",
        ),
    ],
)
@pytest.mark.slow
def test_a_file_means_the_same_as_the_command_line(
    text: str, typed: str, same: str, grapevine: Grapevine, launched: list[Any]
) -> None:
    Path("run.toml").write_text(text)
    for words in ("-c run.toml", same):
        done = grapevine("run", *words.split(), *typed.split(), "t.py")
        assert (done.code, done.err) == (0, "")
    assert launched[0] == launched[1]


def test_the_hosts_get_the_options_of_the_run_but_no_hosts(grapevine: Grapevine, launched: list[Any]) -> None:
    Path("run.toml").write_text(f'{HOSTS}\nalgorithm = "dpsgd"\nmix_gradients = false\nrun = "x"')
    assert grapevine("run", "-c", "run.toml", "t.py").code == 0
    assert launched[0][0][0].words == ["--algorithm=dpsgd", "--no-mix-gradients", "--run=x", "t.py"]


def test_a_task_of_slurm_starts_no_hosts(
    grapevine: Grapevine, launched: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ, **VARIABLES, "SLURM_STEP_NODELIST": "localhost"})
    Path("run.toml").write_text(HOSTS)
    assert grapevine("run", "-c", "run.toml", "t.py").code == 0
    assert launched[0][0][1].addresses == ["localhost:7001"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "text", "sentence"),
    [
        ("run", "local = 0", "--local"),
        ("run", "local = [2]", "--local: input should be a valid integer"),
        ("run", 'module = "perhaps"', "-m: input should be a valid boolean"),
        ("run", 'host = "a"', "did you mean hosts"),
        ("up", "local = 2", "an option of `grapevine run`"),
        ("up", 'split = "loader"', "an option of `grapevine run`"),
    ],
)
def test_an_error_names_the_file(command: str, text: str, sentence: str, grapevine: Grapevine) -> None:
    Path("run.toml").write_text(text)
    done = grapevine(command, "-c", "run.toml", *["t.py"] * (command == "run"))
    assert done.code == 2
    assert done.err.startswith("grapevine: run.toml: ")
    assert sentence in done.err
