"""Tests that a run which ends without one of its sites writes the model and fails, also after a revocation."""

import sys
from pathlib import Path
from typing import Final

import pytest

from grapevine.members.absence import Absence
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.outcome import Outcome
from grapevine.security.authority_folder import AuthorityFolder
from grapevine.sites.channel.gossip import MeanReport
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, TRAIN, check_same_model
from tests.scripts.gossip.test_faults import STEP, finish, start_site
from tests.scripts.machines import Machine, Start

pytestmark = pytest.mark.processes

IMPATIENT: Final = """
import runpy
from grapevine.sites.daemon import script_end
script_end.RETURN_SECONDS = 0.5
runpy.run_module("grapevine", run_name="__main__")
"""
JOIN: Final = """
import atexit, sys, torch, grapevine
atexit.register(print, "exit handler")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with grapevine.join(model, optimizer, sys.argv[1], partition="own", peers=3, start_timeout=10, metrics_port=-1):
    for x in torch.utils.data.DataLoader(torch.randn(160, 2), 8):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
unclosed = open(sys.argv[2], "w")
unclosed.write(repr(model.weight.tolist()))
"""


@pytest.fixture
def impatient(machine: Start, tmp_path: Path) -> Start:
    """Start commands that do not wait a minute for a lost site."""
    (tmp_path / "impatient.py").write_text(IMPATIENT)
    return lambda *words, **options: machine(str(tmp_path / "impatient.py"), *words, **options)


def start_certified(machine: Start, home: Path, site: int, options: str) -> Machine:
    words = [*options.split(), "--partition", "own", "--peers", "3", "--certificates", str(home / f"ca/peer-{site}")]
    return start_site(machine, home, site, words)


@pytest.mark.parametrize(
    ("min_peers", "errors"), [(3, {"absent", "lost", "skipping", "stalled"}), (2, {"lost", "skipping", "stalled"})]
)
def test_which_absences_are_errors(min_peers: int, errors: set[str]) -> None:
    outcome = Outcome(ClusterRequest([], {"partition": "own", "peers": 3, "min_peers": min_peers}))
    causes = "", "absent", "lost", "skipping", "stalled", "ended"
    ends = {cause: MeanReport(missing=(Absence(1, 1.0, 20, cause),)) for cause in causes}
    assert {cause for cause in causes if outcome.missing_sites(ends[cause])} == errors
    assert outcome.missing_sites(MeanReport(num_lost=1))
    outcome.end_phase(ends["lost"])
    assert outcome.missing_sites(ends["absent"])


@pytest.mark.parametrize("lost", [0, pytest.param(1, marks=pytest.mark.nightly)])
def test_local_writes_the_model_without_a_site(impatient: Start, tmp_path: Path, lost: int) -> None:
    script = Path(TRAIN).read_text().replace("step += 1", f"step += 1; assert (site, step) != ({lost}, 9)")
    (tmp_path / "train.py").write_text(script)
    run = impatient("run", *QUIET, "--local", "2", "--partition", "own", "train.py", "site={peer}")
    assert f"the run ended without peer {lost}" in run.finish(ExitCode.INCOMPLETE)
    assert (tmp_path / f"model-{1 - lost}.pt").exists()


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.nightly
def test_a_site_is_revoked_during_the_training(impatient: Start, tmp_path: Path, is_replaced: bool) -> None:
    authority = AuthorityFolder.open_or_create(tmp_path / "ca")
    authority.issue([[0], [1], [2]])
    (tmp_path / "ca/peer-2/ca.crl").unlink()  # this site does not get the new list
    options = f"--join {free_address()}"
    revoked = start_certified(impatient, tmp_path, 2, options)
    if is_replaced:  # the hardest case: the revoked site has the address of --join
        revoked.wait_for("waiting until 3")
    sites = [start_certified(impatient, tmp_path, site, options) for site in range(2)]
    revoked.wait_for(STEP, count=10)
    authority.revoke(2)
    for site in sites:
        site.wait_for("the certificate of .* is revoked")
    revoked.wait_for("the certificate of this site is revoked")
    sites[0].wait_for_more(STEP, 20)
    if is_replaced:
        revoked.kill()
        authority.issue([[2]])
        sites.append(start_certified(impatient, tmp_path, 2, options))
        sites[2].wait_for(STEP, count=int(sites[2].wait_for(r"(?<=the run is at step )\d+")) + 30)
    (tmp_path / "end").touch()
    outputs = [site.finish(ExitCode.OK if is_replaced else ExitCode.INCOMPLETE) for site in sites]
    check_same_model(outputs, error=0.5)
    assert ("the run ended without peer 2" in outputs[0]) != is_replaced
    assert (tmp_path / "site-0/model-0.pt").exists()


@pytest.mark.nightly
def test_a_run_starts_without_the_revoked_first_site(machine: Start, tmp_path: Path) -> None:
    authority = AuthorityFolder.open_or_create(tmp_path / "ca")
    authority.issue([[0], [1], [2]])
    (tmp_path / "ca/peer-0/ca.crl").unlink()
    authority.revoke(0)
    options = f"--join {free_address()} --min-peers 2"
    sites = [start_certified(machine, tmp_path, site, options) for site in (1, 2)]
    sites[0].wait_for(STEP, count=30)
    assert "this site is revoked" in start_certified(machine, tmp_path, 0, options).finish(ExitCode.ABSENT)
    check_same_model(finish(sites, tmp_path), error=0.5)


@pytest.mark.nightly
def test_the_code_after_a_join_block_saves_the_model(machine: Start, tmp_path: Path) -> None:
    address = free_address()
    for site in [machine(sys.executable, "-c", JOIN, address, name) for name in "ab"]:
        output = site.finish(ExitCode.INCOMPLETE)
        assert "the run ended without peer 2 (it never joined)" in output
        assert "exit handler" in output
    assert (tmp_path / "a").read_text() == (tmp_path / "b").read_text() != ""
