"""Tests `grapevine evict` with scripts."""

from pathlib import Path

import pytest

from grapevine.security.authority_folder import AuthorityFolder
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, check_same_model
from tests.scripts.gossip.test_faults import write_held_script
from tests.scripts.machines import Machine, Start
from tests.scripts.programs.open_end import OpenEnd

pytestmark = pytest.mark.processes


def start_site(machine: Start, script: str, site: int, options: str, **variables: str) -> Machine:
    (folder := Path(script).with_name(f"site-{site}")).mkdir(exist_ok=True)
    return machine("run", *QUIET, *options.split(), script, f"site={site}", "epochs=100000", folder=folder, **variables)


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", pytest.param("dpsgd", marks=pytest.mark.nightly)])
def test_the_other_sites_succeed_without_an_evicted_one(
    machine: Start, open_end: OpenEnd, tmp_path: Path, algorithm: str
) -> None:
    AuthorityFolder.open_or_create(tmp_path / "ca").issue([[0], [1], [2]])
    address, script = free_address(), write_held_script(tmp_path)

    def start(site: int, **variables: str) -> Machine:
        options = f"--join {address} --algorithm {algorithm} --partition own --peers 3 --certificates ../ca/peer-{site}"
        return start_site(machine, script, site, options, **variables)

    (first := start(0)).wait_for("waiting until 3")
    second, evicted = start(1), start(2, HOLD="10")
    with evicted.held():
        words = "evict", address, "2", "--secret-file", str(tmp_path / "ca/ca.secret")
        assert "evicted peer 2" in machine("grapevine", *words).finish()
    assert "peer 2 was evicted by the operator" in evicted.finish(ExitCode.EVICTED)
    assert "peer 2 was evicted" in start(2).finish(ExitCode.EVICTED)
    first.wait_for_marks("step", 20)
    open_end.end()
    outputs = [first.finish(), second.finish()]
    check_same_model(outputs, error=0.5)
    assert "at the end of the training, peer 2" in outputs[0]


@pytest.mark.parametrize("split", ["calls", pytest.param("loader", marks=pytest.mark.nightly)])
def test_an_evicted_script_does_not_train_on_alone(
    machine: Start, open_end: OpenEnd, tmp_path: Path, split: str
) -> None:
    address, script = free_address(), write_held_script(tmp_path)
    options = f"--join {address} --min-peers 2 --split {split}"
    first = start_site(machine, script, 0, options)
    first.wait_until_member()
    second = start_site(machine, script, 0, options, HOLD="10")
    with second.held():
        machine("grapevine", "evict", address, "1").finish()
    assert "peer 1 was evicted by the operator" in second.finish(ExitCode.EVICTED)
    first.wait_for_marks("step", 5)
    open_end.end()
    first.finish()
