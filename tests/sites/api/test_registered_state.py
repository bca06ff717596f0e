"""`grapevine.register_state` in a `Gossip` loop."""

import math
import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from grapevine import ClusterError, Gossip, register_state
from grapevine.checkpoints.registered import Registry
from grapevine.checkpoints.snapshot import pack_tree
from grapevine.checkpoints.state_files import StateWriter, move_to_file
from grapevine.launch.addresses import free_address, is_used
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.site_state import SiteState
from grapevine.sites.channel.gossip import REGISTERED
from grapevine.sites.core.saved_state import IN_VECTOR_ORDER
from tests.sites.api.groups import Group, StartGroup, flat, loss_of, network, random_rows, rank, train_on, wrapped

TOTAL: Final = 60


@pytest.fixture
def registry() -> Iterator[Registry]:
    with (own := Registry()).active():
        yield own


def _state_of(model: nn.Module) -> closing[SiteState]:
    return closing(SiteState(Replica(model, [torch.optim.SGD(model.parameters())]), Ranks()))


def _saved(**objects: object) -> str:
    with Registry().active(), _state_of(network()) as state:
        for name, each in objects.items():
            register_state(name, each)
        return str((writer := StateWriter()).write(state.read(writer), int))


@dataclass
class Best:
    loss: float = math.inf


def test_holders_are_restored_in_place_whenever_they_are_registered(
    registry: Registry, capfd: pytest.CaptureFixture[str]
) -> None:
    path = _saved(early={"loss": 0.5, "at": (1, 2)}, late=Best(0.25), space=SimpleNamespace(n=torch.ones(2)), old={})
    register_state("early", early := {"loss": math.inf})
    register_state("new", new := {"count": 3})

    with _state_of(network()) as state:
        state.load(path)
        register_state("late", late := Best())
        register_state("space", space := SimpleNamespace(n=None))
        names = {each[0] for each in state.read(StateWriter())[REGISTERED]}

    assert (early, late, space.n.tolist(), new) == ({"loss": 0.5, "at": (1, 2)}, Best(0.25), [1, 1], {"count": 3})
    assert names == {"early", "late", "space", "new", "old"}
    assert capfd.readouterr().err.count("has nothing for") == 1


def test_an_average_of_a_wrapped_model_fits_a_plain_one(registry: Registry) -> None:
    source = AveragedModel(nn.DataParallel(network(seed=1)))
    register_state("ema", ema := AveragedModel(network()))
    with _state_of(network()) as state:
        state.load(_saved(ema=source))
    assert torch.equal(flat(ema), flat(source))


@pytest.mark.parametrize(
    ("tree", "message"),
    [
        ({IN_VECTOR_ORDER: [{}] * 4}, "has nothing for 'best'"),  # as in version 0.7
        ({REGISTERED: 5}, "is invalid"),
        ({REGISTERED: [["best", "1", [2]]]}, "is invalid"),
        ({REGISTERED: [["best", '["pickle", [], null]', []]]}, "could not be restored"),
        ({REGISTERED: [["best", "7", []]]}, "could not be restored"),
    ],
)
def test_an_object_keeps_its_value_without_a_usable_state(
    tree: Any, message: str, registry: Registry, capfd: pytest.CaptureFixture[str]
) -> None:
    register_state("best", best := {"loss": 1.0})
    with _state_of(network()) as state:
        state.load(move_to_file(pack_tree(tree))[0])
    assert best == {"loss": 1.0}
    assert message in capfd.readouterr().err


def test_a_state_that_can_not_be_saved_is_refused_at_once(registry: Registry) -> None:
    with _state_of(network()), pytest.raises(ClusterError, match=r"'best' can't be saved.*PosixPath"):
        register_state("best", {"file": Path()})
    assert not registry.objects


def _with_a_path(address: str) -> None:
    register_state("best", {"file": Path()})
    optimizer = torch.optim.SGD((model := network()).parameters())
    with pytest.raises(ClusterError, match="PosixPath"), Gossip(model, optimizer, address, peers=2, metrics_port=-1):
        pass


@pytest.mark.slow
@pytest.mark.processes
def test_such_a_state_is_refused_before_the_site_waits_for_others(group: StartGroup) -> None:
    assert group(0, _with_a_path, free_address()).results() == [None]


def _scaled_run(folder: str, dies_at: int = -1) -> dict[str, Any]:
    """Train with an EMA and a scaler that overflows. Without a folder, this is a plain loop."""
    optimizer = torch.optim.AdamW((model := network()).parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    ema = AveragedModel(model, avg_fn=lambda average, new, _: average.lerp(new, 0.03))
    scaler, due = torch.amp.GradScaler("cpu", growth_interval=4), {"steps": list[int]()}

    def train(step: int) -> None:
        optimizer.zero_grad()
        torch.autograd.backward(scaler.scale(loss_of(model, random_rows(0, step)) * (math.inf if step % 9 == 4 else 1)))
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        ema.update_parameters(model)

    first = 0
    if folder:
        register_state("ema", ema)
        options: dict[str, Any] = {"peers": 2, "min_peers": 1, "checkpoint": folder, "checkpoint_every": 0.1}
        with Gossip(model, optimizer, free_address(), scheduler=scheduler, metrics_port=-1, **options) as gossip:
            register_state("scaler", scaler)
            register_state("due", due)
            first = gossip.step
            for step in gossip.steps(TOTAL):
                if step == dies_at:
                    os.kill(os.getpid(), signal.SIGKILL)
                time.sleep(0.05 * (dies_at > 0))
                train(step)
                due["steps"] += [gossip.step] * gossip.every(10)
    else:
        for step in range(TOTAL):
            train(step)
    return {"first": first, "model": flat(model), "ema": flat(ema), "scaler": scaler.state_dict(), **due}


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_and_resumed_site_equals_a_plain_loop(group: StartGroup, tmp_path: Path) -> None:
    killed = group(0, _scaled_run, "saved", 45)
    killed.wait_until(lambda: not killed.processes[0].is_alive())
    assert killed.processes[0].exitcode == -signal.SIGKILL, killed.output
    _wait_for_unlock(tmp_path / "saved/peer-0")
    (resumed,), (plain,) = group(0, _scaled_run, "saved").results(), group(0, _scaled_run, "").results()

    assert 0 < resumed["first"] <= 45
    assert resumed["scaler"] == plain["scaler"]
    assert resumed["steps"] == [10, 20, 30, 40, 51, 60]  # the scaler skips the step that would have been the 50th
    for name in ("model", "ema"):
        torch.testing.assert_close(resumed[name], plain[name], atol=1e-5, rtol=0)


def _wait_for_unlock(folder: Path) -> None:
    """Wait until the daemon of a killed script has ended."""
    import fcntl

    descriptor = os.open(folder, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    os.close(descriptor)


def _site(layout: str, address: str, name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Train until the site with the name "last" ends the run. Return the registered state with which the site has begun."""
    model, ema = network(layout), AveragedModel(network(seed=len(name)))
    wrapped(ema.module, layout if layout == "fsdp" else "plain")
    optimizer, notes = torch.optim.AdamW(model.parameters(), 0.01), {"of": "nobody"}
    register_state("ema", ema)
    if not rank():
        register_state("notes", notes)
    with Gossip(model, optimizer, address, peers=2, min_peers=1, metrics_port=-1, **options) as gossip:
        began = {"ema": flat(ema.module), "count": int(ema.n_averaged), **notes}
        notes["of"] = name
        for count, step in enumerate(gossip.steps(10**6)):
            train_on(model, optimizer, random_rows(gossip.seed, step))
            ema.n_averaged += 1
            print(f"own step {count}.")  # noqa: T201
            time.sleep(0.02)
            if name == "last" and count == 3:
                break
    return began


def _start(group: StartGroup, ranks: int, layout: str, address: str, name: str, **options: Any) -> Group:
    (site := group(ranks, _site, layout, address, name, options)).wait_until(lambda: is_used(address))
    return site


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("ranks", "layout"), [(3, "fsdp"), pytest.param(2, "ddp", marks=pytest.mark.nightly)], ids=["fsdp", "ddp"]
)
def test_a_new_site_gets_the_sharded_state_of_another_one(ranks: int, layout: str, group: StartGroup) -> None:
    (first := _start(group, 2, "fsdp", address := free_address(), "first")).wait_for("own step 5.")
    began = (last := _start(group, ranks, layout, address, "last")).results()

    assert [each["of"] for each in began] == ["first"] + ["nobody"] * (ranks - 1), first.output + last.output
    for each in began:
        assert torch.equal(each["ema"], flat(network(seed=len("first"))))
        assert each["count"] > 5


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("partition", "folder", "owner"),
    [
        ("own", "b", "second"),
        pytest.param("own", "empty", "nobody", marks=pytest.mark.nightly),
        pytest.param("iid", "b", "first", marks=pytest.mark.nightly),
    ],
)
def test_a_killed_site_returns_with_the_state_of_the_run_unless_that_is_private(
    partition: str, folder: str, owner: str, group: StartGroup, tmp_path: Path
) -> None:
    options = {"partition": partition, "checkpoint_every": 0.1}
    first = _start(group, 0, "plain", address := free_address(), "first", checkpoint="a", **options)
    first.wait_for("own step 5.")
    (second := _start(group, 0, "plain", address, "second", checkpoint="b", **options)).wait_for("own step 40.")
    second.kill()
    _wait_for_unlock(tmp_path / "b/peer-1")
    first.wait_for(f"own step {first.output.count('own step') + 20}.")
    (began,) = _start(group, 0, "plain", address, "last", checkpoint=folder, **options).results()

    assert began["of"] == owner
    assert torch.equal(began["ema"], flat(network(seed=len("last" if owner == "nobody" else owner))))
