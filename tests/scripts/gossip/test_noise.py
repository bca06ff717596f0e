"""Tests that a site sends nothing from before its script's noise: with other secret gradients, it must send the same bytes."""

import re
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from torch import Tensor
from torch.optim import Optimizer

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.scripts.runtime.step_gradients.site_hooks import SiteGradients
from grapevine.system.exit_codes import ExitCode
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, RECORDING, recorded, run_local
from tests.scripts.machines import Start

RARE = pytest.mark.scripts
SCRIPT: Final = str(Path(__file__).parents[1] / "programs" / "noisy_site.py")
OPAQUE: Final = "own_rule", "after_update", "warm_up", "plain_wrapper", "post_hook"
FEW_SAMPLES: Final = """
import sys, torch
model, data = torch.nn.Linear(9, 1), torch.randn(18, 9)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for x in (torch.utils.data.DataLoader(data, 8), data[:9].split(3), data.split(6))[int(sys.argv[1][-1])]:
    model(x).mean().backward()
    optimizer.step()
"""


class OneSite:
    """Stands for the daemon, and records the gradients and the models that it could send."""

    def __init__(self, *, trusts_optimizer: bool = False) -> None:
        self.gradients: list[Tensor] = []
        self.models: list[Tensor] = []
        self.after_step: Callable[[Optimizer], object] = lambda optimizer: None
        self.hooks: SiteGradients = SiteGradients(
            self,
            lambda: 16.0,
            keeps_own=lambda *_: self.hooks.is_opaque,
            on_step=self._on_step,
            trusts_optimizer=trusts_optimizer,
        )
        self.hooks.losses.is_idle = True

    def _on_step(self, optimizer: Optimizer) -> None:
        self.models.append(optimizer.param_groups[0]["params"][0].detach().clone())
        self.after_step(optimizer)

    def allocate(self, num_elements: int) -> Tensor:
        return torch.empty(num_elements)

    def all_reduce(self, vector: Tensor, own: Contribution) -> AllReduceResult:
        if vector[: -own.num_exact].any():
            self.gradients.append(vector[: -own.num_exact].clone())
        return AllReduceResult(own.weight, own.present, own.is_finite, "")


@pytest.mark.slow
@pytest.mark.parametrize("style", ["by_hand", "scaler", "hook", "subclass", "wrapper", *OPAQUE])
def test_only_noised_values_reach_the_daemon(style: str) -> None:
    train = runpy.run_path(SCRIPT)["train"]
    expected, sites = train(style, 0, 0), [OneSite(), OneSite()]
    for secret, site in enumerate(sites):
        with site.hooks.active():
            assert train(style, 0, secret).equal(expected)
        assert len(site.models) == 6
        assert len(site.gradients) == (0 if style in OPAQUE else 6)
    torch.testing.assert_close(*([*each.gradients, *each.models] for each in sites), rtol=0, atol=0)


@pytest.mark.parametrize("style", ["own_rule", "subclass", "wrapper"])
def test_trust_concerns_only_an_unknown_update_rule(style: str) -> None:
    sites = [OneSite(trusts_optimizer=True) for _ in range(2)]
    for secret, site in enumerate(sites):
        with site.hooks.active():
            runpy.run_path(SCRIPT)["train"](style, 0, secret)
        assert len(site.gradients) == 6
    assert sites[0].gradients[-1].equal(sites[1].gradients[-1]) == (style != "own_rule")


@pytest.mark.processes
def test_a_gradient_of_few_samples_gets_a_warning(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(FEW_SAMPLES)
    outputs = run_local(machine, tmp_path, 3, "--partition own", script="train.py")
    assert [re.findall(r"an update from only (\d+)", each) for each in outputs] == [["2"], ["3"], []]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in torch.optim.__all__ if name[0].isupper() and name != "Optimizer"])
def test_the_optimizers_of_torch_are_known_even_if_they_exist_already(name: str) -> None:
    table = torch.nn.Embedding(4, 4, sparse=name == "SparseAdam")
    optimizer: Any = getattr(torch.optim, name)(table.parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 1)

    def closure() -> Tensor:
        loss: Tensor = table(torch.arange(2)).square().mean()
        torch.autograd.backward(loss)
        return loss

    with (site := OneSite()).hooks.active():
        optimizer.step(closure)
    optimizer.step(closure)
    assert len(site.gradients) == (name != "LBFGS")


def sent_by_small_site(machine: Start, folder: Path, options: str, style: str, secret: int) -> dict[str, list[bytes]]:
    words = ["run", *QUIET, "--join", free_address(), "--peers", "2", "--partition", "own", *options.split(), SCRIPT]
    record = folder / f"sent-{secret}"
    style, *more = style.split()
    large = machine(*words, style, "0", "0", *more)
    large.wait_for("waiting|web page|peer 0")
    small = machine(RECORDING, *words, style, "1", str(secret), *more, RECORD=str(record))
    small.finish()
    large.finish()
    return recorded(record)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "style"),
    [
        ("", "by_hand"),
        pytest.param("", "opacus", marks=pytest.mark.nightly),
        pytest.param("", "plain_wrapper", marks=pytest.mark.nightly),
        pytest.param("--compress", "wrapper", marks=pytest.mark.nightly),
        pytest.param("--algorithm dpsgd --mix-gradients --closing barrier", "subclass", marks=pytest.mark.nightly),
        pytest.param("--algorithm dpsgd --closing barrier --no-quarantine", "opacus adam", marks=pytest.mark.nightly),
        pytest.param("", "without_noise", marks=pytest.mark.nightly),
    ],
)
def test_the_bytes_of_a_site_do_not_depend_on_its_raw_gradients(
    options: str, style: str, machine: Start, tmp_path: Path
) -> None:
    """The case without noise shows that the test can fail. test_privacy.py checks the control messages."""
    first, second = (sent_by_small_site(machine, tmp_path, options, style, secret) for secret in (1, 2))
    assert len(set(first["vector"])) >= 3
    assert not first["snapshot"]
    assert (set(first["vector"]) == set(second["vector"])) == (style != "without_noise")


@RARE
@pytest.mark.processes
def test_an_option_that_needs_the_gradients_of_an_opaque_optimizer_is_refused(machine: Start) -> None:
    words = "run", *QUIET, "--local", "2", "--partition", "own", "--compress", SCRIPT, "after_update", "{peer}", "0"
    assert "Leave out --compress" in machine(*words).finish(ExitCode.CONFIG)
