"""Other copies of the weights in a `Gossip` loop: those of an optimizer, and moving averages."""

import copy
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from grapevine import ClusterError, Gossip, register_state
from grapevine.checkpoints.registered import Registry
from grapevine.checkpoints.state_files import StateWriter
from grapevine.launch.addresses import free_address, is_used
from grapevine.sites.api.optimizer_states import OptimizerStates
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.weight_averages import WeightAverages
from grapevine.sites.core.transfers import Transfers
from tests.sites.api.groups import StartGroup, X, Y, flat, loss_of, network, rank, train_on, whole, wrapped
from tests.training.copying_optimizers import Master, ScheduleFree

TOTAL: Final = 40


@pytest.fixture(autouse=True)
def registry() -> Iterator[None]:
    with Registry().active():
        yield


class ExponentialMovingAverage:
    def __init__(self, model: nn.Module) -> None:
        self.shadows = [each.detach().clone() for each in model.parameters() if each.requires_grad]

    def state_dict(self) -> dict[str, Any]:
        return {"decay": torch.tensor(0.9), "shadows": [each.clone() for each in self.shadows]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.shadows = state["shadows"]


def _averages(model: nn.Module, *, has_own_data: bool = False) -> WeightAverages:
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad])
    return WeightAverages(Replica(model, [optimizer]), Ranks(), has_own_data=has_own_data)


def _agree(averages: WeightAverages) -> list[int | None]:
    """Let the mean of each average be 7. Return their numbers of updates."""
    counts = []

    def average(stage: int, copies: list[tuple[Tensor, Tensor]], num_updates: int | None, **_: object) -> None:
        counts.append(num_updates)
        for parameter, tensor in copies:
            assert parameter.shape == tensor.shape
            tensor.detach().fill_(7)

    averages.agree(average)
    return counts


def test_only_moving_averages_leave_the_site() -> None:
    model = nn.ModuleDict({"net": network(), "critic": nn.Linear(3, 1), "net_ema": network().requires_grad_(False)})
    older, best, swapped = AveragedModel(model["net"]), copy.deepcopy(model), copy.deepcopy(model)
    older.update_parameters(model["net"])
    shadow, by_name = ExponentialMovingAverage(model), copy.deepcopy(model["net"].state_dict())
    for name, each in {"best": best, "swapped schema": swapped, "shadow": shadow, "swa_weights": by_name}.items():
        register_state(name, each)
    averages, unregistered = _averages(model), AveragedModel(model["net"])
    for _ in range(3):
        unregistered.update_parameters(model["net"])

    assert sorted(_agree(averages), key=str) == [3, None, None, None]
    for each in (*unregistered.parameters(), *model["net_ema"].parameters(), *shadow.shadows, *by_name.values()):
        assert each.eq(7).all()
    assert not any(flat(each).eq(7).any() for each in (older, best, swapped, model["net"]))


def test_a_private_site_sends_averages_of_its_weights_but_not_of_its_gradients() -> None:
    model = network()
    lagging, from_zero, of_gradients = (ExponentialMovingAverage(model) for _ in range(3))
    for each in (*from_zero.shadows, *of_gradients.shadows):
        each.zero_()
    for name, holder in {"lagging": lagging, "from zero": from_zero, "gradients": of_gradients}.items():
        register_state(name, holder)
    averages = _averages(model, has_own_data=True)
    model.load_state_dict(network(seed=1).state_dict())
    torch.autograd.backward(loss_of(model, torch.arange(16)))
    from_zero.shadows = [0.9 * each.detach() for each in model.parameters()]
    of_gradients.shadows = [each.grad for each in model.parameters() if each.grad is not None]

    assert len(_agree(averages)) == 2
    assert all(each.eq(7).all() for each in (*lagging.shadows, *from_zero.shadows))
    assert not any(each.eq(7).any() for each in of_gradients.shadows)


def test_averages_that_can_not_be_paired_need_names(capfd: pytest.CaptureFixture[str]) -> None:
    averages, both = _averages(model := network()), [AveragedModel(model) for _ in range(2)]
    for each in both:
        each.update_parameters(model)
    assert not _agree(averages)
    assert "register_state" in capfd.readouterr().err

    register_state("slow", both[0])
    assert _agree(averages) == [1, 1]


def test_the_average_that_a_callback_keeps_is_found() -> None:
    class BEMACallback:
        def __init__(self, model: nn.Module) -> None:
            self.model, self.running_model = model, copy.deepcopy(model)

    class KeepsBest(BEMACallback):
        pass

    averages, offered = _averages(model := network()), list[tuple[int, list[int]]]()
    first, second = BEMACallback(model), BEMACallback(model)

    def average(stage: int, copies: list[tuple[Tensor, Tensor]], *_: object, **__: object) -> None:
        offered.append((stage, [id(tensor) for _, tensor in copies]))

    averages.agree_in([KeepsBest(model), first, second, object()], average, stages := range(1000, 9000))
    assert sorted(ids for _, ids in offered) == sorted(
        [*map(id, e.running_model.parameters())] for e in (first, second)
    )
    assert stages.start <= offered[0][0] < offered[1][0] < stages.stop


def test_a_new_average_begins_at_the_weights_of_the_run() -> None:
    register_state("ema", new := copy.deepcopy(model := network()))
    register_state("loaded ema", loaded := copy.deepcopy(model))
    averages = _averages(model)
    model.load_state_dict(network(seed=1).state_dict())
    loaded.load_state_dict(network(seed=2).state_dict())
    averages.follow_join()
    assert torch.equal(flat(new), flat(model))
    assert torch.equal(flat(loaded), flat(network(seed=2)))


def test_a_saved_state_has_the_master_weights_in_an_attribute() -> None:
    def make() -> tuple[Master, OptimizerStates]:
        optimizer = Master((model := network().bfloat16()).parameters(), "list")
        (replica := Replica(model, [optimizer])).copies.search()
        return optimizer, OptimizerStates(replica, Ranks(), Transfers())

    (source, saved), (target, states) = make(), make()
    source.find(1).add_(1e-5)
    states.load(str((writer := StateWriter()).write(saved.read(writer), int)))
    assert torch.equal(target.find(1), source.find(1))


def _rows(number: int, seed: int) -> Tensor:
    own = Y.remainder(2).eq(number).nonzero()[:, 0]
    return own[torch.randint(len(own), (16,), generator=torch.Generator().manual_seed(seed + 1000 * rank()))]


def _accuracy(weights: Tensor) -> float:
    nn.utils.vector_to_parameters(weights, (model := network()).parameters())
    return float(model(X).argmax(1).eq(Y).float().mean())


def _trainer(kind: str, model: nn.Module) -> tuple[Any, Callable[[Tensor], None]]:
    if kind != "copies":
        made = ScheduleFree(model.parameters()) if kind == "free" else Master(model.parameters(), kind, 0.2)
        return made, partial(train_on, model, made)
    masters = [each.detach().float() for each in model.parameters()]
    optimizer = torch.optim.SGD(masters, 0.2)

    def train(rows: Tensor) -> None:
        model.zero_grad()
        torch.autograd.backward(loss_of(model, rows))
        for each, master in zip(model.parameters(), masters, strict=True):
            master.grad = None if each.grad is None else each.grad.float()
        optimizer.step()
        for each, master in zip(model.parameters(), masters, strict=True):
            each.detach().copy_(master)

    return optimizer, train


def _site(number: int, kind: str, layout: str, address: str, options: dict[str, Any]) -> dict[str, Tensor]:
    """Train on half of the classes, from other initial weights than the other site. With `min_peers`, the second site comes late."""
    dtype = torch.float32 if kind == "free" else torch.bfloat16
    model, ema = wrapped(network(seed=number).to(dtype), layout), AveragedModel(network().to(dtype))
    ema.multi_avg_fn = get_ema_multi_avg_fn(0.8)  # type: ignore[no-untyped-call]
    wrapped(ema.module, layout if layout == "fsdp" else "plain")
    (optimizer, train), found = _trainer(kind, model), dict[str, Tensor]()
    is_late = "min_peers" in options
    register_state("ema", ema)
    begin, evaluate = getattr(optimizer, "train", int), getattr(optimizer, "eval", int)
    with Gossip(model, optimizer, address, peers=2, metrics_port=-1, **options) as gossip:
        for count, step in enumerate(gossip.steps(10**6 if is_late else TOTAL)):
            begin()
            train(_rows(number, gossip.seed + step))
            ema.update_parameters(model)
            evaluate()
            found.setdefault("first", flat(model))
            print(f"own step {count}.")  # noqa: T201
            if count == TOTAL - 5 and not is_late:
                with gossip.mean():
                    found["mean"] = flat(model)
            # In a ring, the late site must apply missed steps faster than they come. So the first one slows down until that is so.
            time.sleep(is_late * (0.1 if number else min(max(0.1, 0.01 * (count - 2 * TOTAL)), 1.0)))
            if is_late and number and count == TOTAL:
                gossip.end_run()
        found["own ema"] = flat(ema.module)
    return {name: whole(each) for name, each in found.items()} | {"model": flat(model), "ema": flat(ema.module)}


def _nightly(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.nightly)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("kind", "layout", "options"),
    [
        ("free", "fsdp", {}),
        _nightly("free", "ddp", {"partition": "own"}),
        _nightly("free", "plain", {"algorithm": "ring-all-reduce"}),
        _nightly("list", "fsdp", {}),
        _nightly("list", "ddp", {"algorithm": "ring-all-reduce"}),
        _nightly("state", "plain", {"local_steps": 2}),
        _nightly("copies", "ddp", {}),
        _nightly("copies", "fsdp", {"algorithm": "ring-all-reduce"}),
    ],
    ids=str,
)
def test_all_ranks_end_with_one_good_model_and_one_average(
    kind: str, layout: str, options: dict[str, Any], group: StartGroup
) -> None:
    options = {"closing": "barrier"} | options
    first = group(2 * (layout != "plain"), _site, 0, kind, layout, address := free_address(), options)
    first.wait_until(lambda: is_used(address))
    second = group(0, _site, 1, kind, "plain", address, options)
    results = [*first.results(), *second.results()]

    assert "warning" not in (first.output + second.output).replace("warning: the optimizer", "")
    for each in results:
        assert torch.equal(each["model"], results[0]["model"])
        assert torch.equal(each["ema"], results[0]["ema"])
        scores = {name: _accuracy(each[name]) for name in ("mean", "model", "ema")}
        assert min(scores.values()) > 0.75, scores  # one site's classes give at most 0.5
    mean = (results[0]["own ema"] + results[-1]["own ema"]) / 2
    torch.testing.assert_close(results[0]["ema"], mean, atol=1e-6 if kind == "free" else 0.01, rtol=0)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@pytest.mark.parametrize(
    ("kind", "layout"), [("free", "fsdp"), ("state", "plain"), ("list", "plain"), ("copies", "plain")]
)
def test_a_late_site_continues_with_the_weights_of_the_run(
    kind: str, layout: str, algorithm: str, group: StartGroup
) -> None:
    options = {"min_peers": 1, "algorithm": algorithm}
    (first := group(0, _site, 0, kind, "plain", address := free_address(), options)).wait_for("own step 30.")
    late = group(2 * (layout != "plain"), _site, 1, kind, layout, address, options)
    results = [*late.results(), *first.results()]

    began, initial = results[0]["first"], flat(network())
    assert torch.cosine_similarity(began, initial, 0) > 0.5 > torch.cosine_similarity(began, flat(network(seed=1)), 0)
    assert "differed from the global model" not in first.output + late.output
    for each in results:
        assert torch.equal(each["model"], results[0]["model"])
        assert _accuracy(each["model"]) > 0.75


def _hidden_copy(address: str) -> tuple[int, str]:
    optimizer, steps = Master((model := network()).parameters(), "hidden"), 0
    try:
        with Gossip(model, optimizer, address, peers=2, min_peers=1, metrics_port=-1) as gossip:
            for steps in gossip.steps(TOTAL):
                train_on(model, optimizer, _rows(0, steps))
    except ClusterError as error:
        return steps, str(error)
    return steps, ""


@pytest.mark.slow
@pytest.mark.processes
def test_an_optimizer_that_would_take_back_the_mixing_is_stopped(group: StartGroup) -> None:
    ((steps, message),) = group(0, _hidden_copy, free_address()).results()
    assert steps == 2
    assert "would take back all mixing" in message
