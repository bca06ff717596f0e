"""Tests `grapevine evict` with scripts."""

from __future__ import annotations

from pathlib import Path

import pytest

from grapevine.security.authority_folder import AuthorityFolder
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.script.gossip.runs import check_same_model
from tests.script.gossip.test_faults import STEP, finish, start_site
from tests.script.gossip.test_lost_sites import start_certified
from tests.script.machines import Start

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("algorithm", ["ring-all-reduce", pytest.param("dpsgd", marks=pytest.mark.nightly)])
def test_the_other_sites_succeed_without_an_evicted_one(machine: Start, tmp_path: Path, algorithm: str) -> None:
    AuthorityFolder.open_or_create(tmp_path / "ca").issue([[0], [1], [2]])
    address = free_address()
    options = f"--join {address} --algorithm {algorithm}"
    sites = [start_certified(machine, tmp_path, 0, options)]
    sites[0].wait_for("waiting until 3")
    sites += [start_certified(machine, tmp_path, site, options) for site in (1, 2)]
    sites[2].wait_for(STEP, count=10)
    words = "evict", address, "2", "--secret-file", str(tmp_path / "ca/ca.secret")
    assert "evicted peer 2" in machine("grapevine", *words).finish()
    assert "peer 2 was evicted by the operator" in sites.pop().finish(ExitCode.EVICTED)
    assert "peer 2 was evicted" in start_certified(machine, tmp_path, 2, options).finish(ExitCode.EVICTED)
    sites[0].wait_for_more(STEP, 20)
    outputs = finish(sites, tmp_path)
    check_same_model(outputs, error=0.5)
    assert "at the end of the training, peer 2" in outputs[0]


@pytest.mark.parametrize("split", ["calls", pytest.param("loader", marks=pytest.mark.nightly)])
def test_an_evicted_script_does_not_train_on_alone(machine: Start, tmp_path: Path, split: str) -> None:
    words = ["--join", address := free_address(), "--min-peers", "2", "--split", split]
    first = start_site(machine, tmp_path, 0, words)
    first.wait_for("started a cluster")
    second = start_site(machine, tmp_path, 0, words)
    second.wait_for(STEP, count=10)
    machine("grapevine", "evict", address, "1").finish()
    assert "peer 1 was evicted by the operator" in second.finish(ExitCode.EVICTED)
    first.wait_for_more(STEP, 5)
    finish([first], tmp_path)
