"""Sites open and join runs with an invitation."""

import os
import pickle
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from grapevine import ClusterError, Gossip, register_state
from grapevine.callbacks.framework_site import FrameworkSite
from grapevine.launch.addresses import is_used
from grapevine.options.problem import Problem, difference
from grapevine.security.secret import new_secret
from grapevine.sites.api.identity import describe
from grapevine.sites.api.replica import Replica
from grapevine.system.invitation import reveal
from tests.ports import free_address
from tests.sites.api.groups import Group, StartGroup, flat, network, random_rows, train_on


def _site(layout: str, address: str, options: dict[str, Any], blocks: int = 1) -> list[dict[str, Any]]:
    """Train until the run ends, or until the file `stop-BLOCK` exists."""
    os.environ["XDG_STATE_HOME"] = os.path.abspath(home := options.pop("home", "."))
    register_state("trained by", trained_by := dict[str, bool]())
    model, results = network(layout, seed=len(address)), []
    optimizer, pause = torch.optim.AdamW(model.parameters(), options.pop("lr", 0.01)), options.pop("pause", 0.02)
    for block in range(blocks):
        with Gossip(model, optimizer, address, metrics_port=-1, **options) as gossip:
            first = gossip.step
            for count, step in enumerate(gossip.steps(10**6)):
                train_on(model, optimizer, random_rows(gossip.seed, step))
                trained_by[home] = True
                print(f"block {block}, own step {count}, step {gossip.step}.")  # noqa: T201
                time.sleep(pause)
                if count >= 3 and Path(f"stop-{block}").exists():
                    gossip.end_run()
        results.append({"site": gossip.site, "first": first, "step": gossip.step, "weights": flat(model)})
        results[-1] |= {"trained by": {*trained_by}, "updates": int(next(iter(optimizer.state.values()))["step"])}
    return results


def _invitation(host: Group, address: str, home: Path) -> str:
    host.wait_for("own step 3,")
    (secret,) = (home / "grapevine" / "open-runs").glob("*.secret")
    return f"{address}/{secret.read_text().strip()}"


def _command(home: Path, *words: str) -> str:
    environment = {**os.environ, "XDG_STATE_HOME": str(home), "COLUMNS": "400"}
    command = [sys.executable, "-m", "grapevine", *words]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    return done.stdout + done.stderr


def _steps(site: Group) -> list[int]:
    return [int(each) for each in re.findall(r", step (\d+)\.", site.output)]


def _kill(site: Group, address: str = "") -> None:
    site.kill()
    until = time.monotonic() + 60
    while address and is_used(address):
        assert time.monotonic() < until
        time.sleep(0.1)


@pytest.mark.slow
@pytest.mark.processes
def test_an_invitation_is_all_that_a_friend_needs(group: StartGroup, tmp_path: Path) -> None:
    host = group(0, _site, "plain", address := free_address(), {"algorithm": "matcha", "local_steps": 2})
    invitation = _invitation(host, address, tmp_path)
    friend = group(2, _site, "fsdp", invitation, {"home": "friend"})
    careless = group(0, _site, "plain", invitation, {"home": "careless", "lr": 0.1})
    careless.wait_for("differs in the optimizer's lr, which is 0.1 here")
    friend.wait_for("own step 10,")

    assert f"    {invitation}\n" in _command(tmp_path, "invite", address)
    assert "the invitation as the address of grapevine.Gossip" in _command(tmp_path / "other", "join", invitation)
    assert "ended run" in _command(tmp_path / "other", "evict", invitation, "--all")

    ends = [rank[0] for site in (host, friend) for rank in site.results()]
    assert all(torch.equal(each["weights"], ends[0]["weights"]) for each in ends)
    assert ends[1]["first"] > 3
    assert "own step" not in careless.output
    assert invitation.partition("/")[2] not in host.output + friend.output + careless.output
    assert not [*(tmp_path / "grapevine" / "open-runs").glob("*.secret")]


@pytest.mark.nightly
@pytest.mark.processes
def test_a_second_block_has_the_same_invitation_and_friends(group: StartGroup, tmp_path: Path) -> None:
    host = group(0, _site, "plain", address := free_address(), {}, 2)
    friend = group(0, _site, "plain", _invitation(host, address, tmp_path), {"home": "friend"}, 2)
    for block in range(2):
        friend.wait_for(f"block {block}, own step 5,")
        (tmp_path / f"stop-{block}").touch()

    for ours, theirs in zip(*host.results(), *friend.results(), strict=True):
        assert (ours["site"], theirs["site"]) == (0, 1)
        assert torch.equal(ours["weights"], theirs["weights"])


@pytest.mark.slow
@pytest.mark.processes
def test_a_restarted_host_gives_way_to_the_newer_checkpoint_of_a_friend(group: StartGroup, tmp_path: Path) -> None:
    of_host, of_friend = (
        {"checkpoint": "a", "checkpoint_every": 1},
        {"checkpoint": "b", "checkpoint_every": 1, "home": "b"},
    )
    host = group(0, _site, "plain", address := free_address(), of_host)
    invitation = _invitation(host, address, tmp_path)
    friend = group(0, _site, "plain", invitation, of_friend | {"pause": 0.0})
    friend.wait_until(lambda: _steps(friend) and [*tmp_path.glob("a/peer-0/*.safetensors")])
    _kill(host, address)
    lost_at = _steps(friend)[-1]
    friend.wait_until(lambda: _steps(friend)[-1] > lost_at + 1000)
    for _ in range(2):  # the first one may have begun earlier
        saved = max(tmp_path.glob("b/peer-1/*.safetensors"))
        friend.wait_until(lambda saved=saved: max(tmp_path.glob("b/peer-1/*.safetensors")) > saved)  # type: ignore[misc]
    _kill(friend)

    group(0, _site, "plain", address, of_host | {"lr": 0.1}).wait_for("pass resume_changed=True")
    host = group(2, _site, "fsdp", address, of_host | {"start_timeout": 5, "pause": 0.3})
    host.wait_for("own step 1,")
    friend = group(0, _site, "plain", invitation, of_friend)
    friend.wait_for("own step 5,")
    host.wait_until(lambda: _steps(host)[-1] > lost_at + 1000)
    (tmp_path / "stop-0").touch()

    (ours,), (theirs,) = host.results()[1], friend.results()[0]
    assert "has a newer state" in host.output
    assert 0 < ours["first"] < lost_at + 1000 < theirs["first"]
    assert theirs["site"] == 1
    assert ours["trained by"] == {".", "b"}  # the newer state has also replaced its registered objects and its moments
    assert ours["updates"] > 1000
    assert torch.equal(ours["weights"], theirs["weights"])


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_the_secret_leaves_the_arguments_of_the_process() -> None:
    program = (
        "import sys; from grapevine.system.invitation import hide, reveal; typed = sys.argv[1]; hide(typed)\n"
        "assert reveal(sys.argv[1]) == typed; print(sys.argv, sys.orig_argv, open('/proc/self/cmdline').read())"
    )
    shown = subprocess.check_output([sys.executable, "-c", program, f"host:1/{(secret := new_secret())}"], text=True)
    assert secret not in shown
    assert shown.count("host:1/***") == 3


def test_a_callback_does_not_contain_the_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {})
    saved = pickle.dumps(FrameworkSite(invitation := f"host:1/{(secret := new_secret())}", {}))
    assert secret.encode() not in saved
    assert [*map(reveal, vars(pickle.loads(saved))["_address"])] == [invitation]


@pytest.mark.parametrize("address", ["127.0.0.1:1/{:.8}", "nowhere/{}", "http://127.0.0.1:1/{}"])
@pytest.mark.slow
@pytest.mark.nightly
def test_an_error_about_an_invitation_hides_its_secret(address: str) -> None:
    optimizer = torch.optim.SGD((model := network()).parameters())
    with (
        pytest.raises(ClusterError, match=r"incomplete|not an address") as raised,
        Gossip(model, optimizer, address.format(secret := new_secret())),
    ):
        pass
    assert secret not in str(raised.value)


def _problem(model: nn.Module | None = None, kind: Any = torch.optim.AdamW, step: int = 0, **settings: Any) -> Problem:
    model = model or network()
    groups = (
        [{"params": [each]} for each in model.parameters()][::-1] if settings.pop("splits", 0) else model.parameters()
    )
    return describe(Replica(model, [kind(groups, **{"lr": 0.01} | settings)]), step, ())


def _residual(is_edited: bool) -> nn.Module:
    class Block(nn.Linear):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return x + super().forward(x)

    first = Block

    class Block(nn.Linear):  # type: ignore[no-redef]
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return x - super().forward(x)

    return (Block if is_edited else first)(2, 2)


@pytest.mark.slow
def test_sites_differ_by_what_changes_the_training() -> None:
    def what(own: Problem, other: Problem) -> str:
        return found.what if (found := difference(own, other)) else ""

    plain, smooth = _problem(), nn.Sequential(nn.Linear(16, 37), nn.GELU(), nn.Linear(37, 6))
    assert "class, which is SGD here" in what(_problem(kind=torch.optim.SGD), plain)
    assert "weight_decay, which is 0.1 here" in what(_problem(weight_decay=0.1), plain)
    assert "layer 1, which is (GELU) here" in what(_problem(smooth), plain)
    assert "Block.forward()" in what(_problem(_residual(is_edited=True)), _problem(_residual(is_edited=False)))
    healthy = (
        _problem(splits=True, fused=True),
        _problem(nn.ModuleDict({"net": network(), "loss": nn.MSELoss()})),
        _problem(lr=torch.tensor(0.01)),
        _problem(step=100, lr=0.003),
    )
    assert [what(each, plain) for each in healthy] == [""] * 4

    def resumed(**group: float) -> Problem:
        optimizer = torch.optim.AdamW([{"params": (model := network()).parameters(), **group}])
        return describe(Replica(model, [optimizer]), 100, ())

    assert "lr, which is 0.002 here" in what(resumed(initial_lr=0.002), plain)
    assert not what(resumed(initial_lr=0.002, swa_lr=0.002), plain)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_optimizer", [False, True])
def test_sites_that_unfreeze_later_compare_their_optimizers(is_in_optimizer: bool) -> None:
    def frozen(lr: float, unfreezes: slice) -> Problem:
        (model := network()).get_submodule("0").requires_grad_(False)
        trained = model if is_in_optimizer else model.get_submodule("2")
        return describe(
            Replica(model, [torch.optim.AdamW(trained.parameters(), lr)], [*model.children()][unfreezes]), 0, ()
        )

    named, foreseen = slice(1), slice(None)
    assert "lr, which is 0.1 here" in str(difference(frozen(0.1, foreseen), frozen(0.01, foreseen)))
    assert not difference(frozen(0.01, named), frozen(0.01, foreseen))
    assert not difference(_problem(step=100), frozen(0.01, named))  # it has resumed after the unfreezing
