"""Tests the names of the runs of scripts."""

import re
from pathlib import Path
from urllib.request import urlopen

import pytest

from grapevine.checkpoints.phases import next_run, phase_of
from grapevine.options.run_names import has_name, name_of, run_id, seed_of
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.gossip.runs import TRAIN
from tests.scripts.machines import machines
from tests.scripts.test_watching import Watched


@pytest.mark.parametrize(
    ("given", "script", "name"),
    [
        (None, "src/my net.py", "my_net-12345678"),
        (None, "pkg.train", "pkg.train-12345678"),
        (None, "phase.py", "phase-12345678"),
        (None, "-c", "script-12345678"),
        ("try #1-phase-2", "t.py", "try #1-phase-2"),
    ],
)
def test_an_id_has_the_name_the_seed_and_the_phase(given: str | None, script: str, name: str) -> None:
    run = run_id(given, script, 0x12345678)
    assert (name_of(run), seed_of(run), phase_of(run), phase_of(next_run(run))) == (name, 0x12345678, 1, 2)
    assert has_name(next_run(run), name)
    assert not has_name(run, name[:-1])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("options", ["", "--algorithm ring-all-reduce"])
@pytest.mark.nightly
def test_a_machine_takes_the_name_of_its_run_and_joins_no_other(options: str, tmp_path: Path) -> None:
    words = ["--join", free_address(), *options.split(), TRAIN, "epochs=100000"]
    with machines(tmp_path) as machine:
        for named in (["--run", "first"], ["--run", "first"], []):
            watched = Watched(machine("run", *named, *words))
            assert watched.state()["about"]["run"] == "first"
            with urlopen(f"{watched.page}metrics") as response:
                assert {*re.findall(r'run="(.*?)"', response.read().decode())} == {"first"}
        assert "has the name 'first', not 'other'" in machine("run", "--run", "other", *words).finish(ExitCode.REFUSED)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_each_folder_of_checkpoints_has_its_own_default_name(tmp_path: Path) -> None:
    def name(folder: str) -> str:
        with machines(tmp_path) as machine:
            run = machine("run", "--algorithm", "ring-all-reduce", "--checkpoint", folder, TRAIN, "epochs=100000")
            return str(Watched(run).state()["about"]["run"])

    assert re.fullmatch(rf"{Path(TRAIN).stem}-[0-9a-f]{{8}}", first := name("a"))
    assert name("b") != first == name("a")
