"""Tests that the commands save their models and then fail, if a user's graph loses the peer between its two parts."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, TRAIN
from tests.scripts.machines import Start

pytestmark = [pytest.mark.processes, pytest.mark.scripts]
FAILED = "without a common model: it is partitioned"
GRAPH = "--algorithm dpsgd --topology line.json"
TASK = f"{GRAPH} --peers 3 --task dying:Dying --chunk-seconds 0.05 --max-seconds 12"
#: A task that ends the process of peer 1 after its second round.
DYING = """
import os
from grapevine.monitoring.report.totals import Totals
from grapevine.training.loading import load_task

add = Totals.add
Totals.add = lambda totals, report: os._exit(1) if report.peer == 1 and report.round else add(totals, report)

class Dying(type(load_task("digits"))):
    pass

class DiesAgain(Dying):
    # The first peer that is to save the mean of both parts dies too.
    def saved_state(self, model):
        if os.path.exists("m-part-2.safetensors") and not os.path.exists("died"):
            os.mkdir("died")
            os._exit(1)
        return model.state_dict()
"""


@pytest.fixture(autouse=True)
def files(tmp_path: Path) -> None:
    (tmp_path / "line.json").write_text("[[0, 1], [1, 2]]")
    (tmp_path / "dying.py").write_text(DYING)
    (tmp_path / "command.py").write_text(
        "import os, sys\nos.execv(sys.executable, [sys.executable, '-m', 'grapevine', *sys.argv[1:]])"
    )


def test_a_script_that_ends_right_after_the_loss_fails(machine: Start, tmp_path: Path) -> None:
    dies = "step += 1\n        if site == 1 and step == 20: os._exit(1)"
    (tmp_path / "train.py").write_text(Path(TRAIN).read_text().replace("step += 1", dies))
    run = machine("run", *QUIET, "--local", "3", *GRAPH.split(), "train.py", "site={peer}")
    assert FAILED in run.finish(ExitCode.INCOMPLETE)
    assert (tmp_path / "model-0.pt").exists()


@pytest.mark.nightly
@pytest.mark.parametrize("task", ["Dying", "DiesAgain"])
def test_up_saves_the_model_of_each_part(task: str, machine: Start, tmp_path: Path) -> None:
    words = TASK.replace("Dying", task).split()
    assert FAILED in machine("command.py", "up", *QUIET, *words, "--save", "m.safetensors").finish(ExitCode.INCOMPLETE)
    assert (tmp_path / "died").exists() == (task == "DiesAgain")
    mean, one, other = (load_file(tmp_path / f"m{name}.safetensors") for name in ("", "-part-0", "-part-2"))
    assert all(mean[key].allclose((one[key] + other[key]) / 2) and not one[key].equal(other[key]) for key in mean)


@pytest.mark.nightly
def test_standalone_peers_save_their_models(machine: Start, tmp_path: Path) -> None:
    words = ["command.py", "peer", *QUIET, *TASK.split(), *(f"--address={free_address()}" for _ in range(3))]
    peers = [machine(*words, f"--peer={i}", f"--save={i}.safetensors") for i in range(3)]
    for i in (0, 2):
        assert FAILED in peers[i].finish(ExitCode.INCOMPLETE)
        assert load_file(tmp_path / f"{i}.safetensors")
