"""Tests examples/plug_ins.py against the paper, on real peers, and with the documented command."""

import json
from pathlib import Path

import pytest
import torch
from torch import Tensor

from examples import plug_ins
from grapevine.algorithms import Algorithm
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.options.methods import NO_OPTIONS
from grapevine_topology import FixedSchedule, Topology, metropolis
from tests.conftest import Grapevine
from tests.daemon.rig import PATIENT, config
from tests.gossip.lockstep import LockstepHost
from tests.sim.test_agreement import run_both

ROOT = Path(__file__).parents[2]
GRAPH = Topology("barbell", 6, tuple(sorted(plug_ins.Barbell.make_edges(6, 0))))
#: Peer i minimizes ||x - OPTIMA[i]||^2 / 2.
OPTIMA = torch.randn(6, 5, generator=torch.Generator().manual_seed(0))
LR = 0.2


def train(algorithm: type[Algorithm], rounds: int, *, as_script: bool = False) -> Tensor:
    host = LockstepHost(
        algorithm, FixedSchedule(GRAPH), torch.ones(6, 5), lr=LR, options=NO_OPTIONS, with_displacements=as_script
    )
    for k in range(rounds):
        host.run_round(k, lambda k, i, x: (4 * (x - OPTIMA[i]), 4))
    return host.params


@pytest.mark.parametrize("as_script", [False, True])
def test_exact_diffusion_follows_the_recursion_of_the_paper(as_script: bool) -> None:
    lazy = (torch.eye(6) + torch.tensor(metropolis(GRAPH)).float()) / 2
    x = previous_psi = torch.ones(6, 5)
    for _ in range(10):
        psi = x - LR * (x - OPTIMA)
        x = lazy @ (psi + x - previous_psi)
        previous_psi = psi
    torch.testing.assert_close(train(plug_ins.ExactDiffusion, 10, as_script=as_script), x)


@pytest.mark.slow
def test_exact_diffusion_removes_the_bias_of_dpsgd() -> None:
    assert (train(plug_ins.ExactDiffusion, 100) - OPTIMA.mean(0)).abs().max() < 1e-4
    assert (train(DPSGD, 100) - OPTIMA.mean(0)).abs().max() > 0.1


@pytest.mark.slow
async def test_the_daemon_and_the_simulator_agree() -> None:
    algorithm, topology = "examples.plug_ins:ExactDiffusion", "examples.plug_ins:Barbell"
    await run_both(config(algorithm=algorithm, topology=topology, closing="barrier", max_rounds=4, preset=PATIENT))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.nightly
def test_the_documented_comparison(grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    words = str(plug_ins.__doc__).split("\n\n")[1].split()
    assert " ".join(words) in " ".join((ROOT / "docs/guides/plug-ins.md").read_text().split())
    monkeypatch.chdir(ROOT)
    done = grapevine(*(word for word in words[1:] if word != "\\"), "--seeds", "1", "--out", str(tmp_path))
    assert done.code == 0, done.err
    assert "  ExactDiffusion barrier" in done.out
    ours, dpsgd, matcha = json.loads((tmp_path / "results.json").read_text())["summaries"]
    assert ours["samples"] < min(dpsgd["samples"], matcha["samples"])
    assert len(list(tmp_path.glob("plots/gantt-*.svg"))) == 3
