"""An optimizer's copies of the weights follow the mixing, and an unknown copy stops the run."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.training.step.copy_search import stand_ins
from grapevine.training.step.weight_copies import OTHER_ORDER, WeightCopies
from grapevine.training.task import TaskError
from tests.sites.api.groups import Y, loss_of, network
from tests.training.conformance import tasks
from tests.training.conformance.compare import spec_of
from tests.training.copying_optimizers import Kahan, Lookahead, Master, Plain, ScheduleFree, WithAverage

PLACES = ("state", "list", "names", "inner", "parameter")


class Site:
    """Has half of the classes."""

    def __init__(self, make: Callable[..., Any], dtype: torch.dtype = torch.float32, number: int = 0) -> None:
        self.model = network().to(dtype)
        self.optimizer = make(self.model.parameters())
        self.copies = WeightCopies([self.optimizer])
        self.copies.search()
        self._rows, self._order = Y.remainder(2).eq(number).nonzero()[:, 0], torch.Generator().manual_seed(number)
        getattr(self.optimizer, "train", int)()

    @property
    def weights(self) -> Tensor:
        return parameters_to_vector(self.model.parameters()).detach().float()

    def step(self, *, is_watched: bool = True) -> str:
        rows = self._rows[torch.randint(len(self._rows), (16,), generator=self._order)]

        def closure() -> Tensor:
            self.optimizer.zero_grad()
            torch.autograd.backward(loss := loss_of(self.model, rows))
            assert not (is_watched and self.copies.before_step(self.optimizer, is_mixed=True))
            return loss

        self.optimizer.step(closure)
        return self.copies.after_step()

    def put(self, vector: Tensor) -> None:
        parameters = [*self.model.parameters()]
        for each, values in zip(parameters, vector.split_with_sizes([*map(Tensor.numel, parameters)]), strict=True):
            each.data.copy_(values.view_as(each))

    def write(self, vector: Tensor) -> None:
        with self.copies.following():
            self.put(vector)


def _train(make: Callable[..., Any], dtype: torch.dtype = torch.float32, steps: int = 40) -> list[Site]:
    sites = [Site(make, dtype, number) for number in range(2)]
    for _ in range(steps):
        assert [each.step() for each in sites] == ["", ""]
        mean = (sites[0].weights + sites[1].weights) / 2
        for each in sites:
            each.write(mean)
    return sites


def _distance(one: Tensor, other: Tensor) -> float:
    return float((one - other).norm() / one.norm())


@pytest.mark.parametrize("make", [*(partial(Master, place=each) for each in PLACES), Kahan], ids=[*PLACES, "kahan"])
def test_sites_with_master_weights_train_as_in_float32(make: Callable[..., Any]) -> None:
    for site, expected in zip(_train(make, torch.bfloat16, 20), _train(Plain, steps=20), strict=True):
        site.step()
        expected.step()
        assert _distance(site.weights, expected.weights) < 0.02


@pytest.mark.parametrize("place", PLACES)
def test_the_first_weights_replace_those_of_the_constructor(place: str) -> None:
    site = Site(partial(Master, place=place, lr=0.0), torch.bfloat16)
    site.write(first := torch.randn_like(site.weights).bfloat16().float())
    site.step()
    assert torch.equal(site.weights, first)


def test_updates_below_the_precision_of_the_model_survive_the_writes() -> None:
    site, alone = (Site(partial(Master, lr=1e-3), torch.bfloat16) for _ in range(2))
    for _ in range(30):
        site.step()
        site.write(site.weights)
        alone.step(is_watched=False)
    assert _distance(site.weights, alone.weights) < 1e-3


def test_each_site_of_a_schedule_free_optimizer_has_the_result_of_the_run() -> None:
    first, second = _train(ScheduleFree, steps=100)
    before = first.weights
    first.optimizer.eval()
    second.optimizer.eval()
    assert _distance(first.weights, second.weights) < 0.25 * _distance(first.weights, before)


def test_a_moving_average_in_the_optimizer_is_that_of_the_mixed_weights() -> None:
    first, second = (
        torch.cat([each["ema"].flatten() for each in site.optimizer.state.values()]) for site in _train(WithAverage)
    )
    assert _distance(first, second) < 0.04  # each has the site's last step in its samples


@pytest.mark.parametrize("make", [ScheduleFree, Lookahead, Master])
@pytest.mark.parametrize(("enters_in", "leaves_in"), [("train", "train"), ("train", "eval"), ("eval", "eval")])
def test_borrowed_weights_leave_no_trace(make: Callable[..., Any], enters_in: str, leaves_in: str) -> None:
    (site, _), (expected, _) = _train(make, steps=10), _train(make, steps=10)
    own = site.weights
    getattr(site.optimizer, enters_in, int)()
    with site.copies.borrowing():
        site.put(own + 1)
    getattr(site.optimizer, leaves_in, int)()
    getattr(expected.optimizer, leaves_in, int)()
    torch.testing.assert_close(site.weights, expected.weights + 1)
    with site.copies.returning():
        site.put(own)
    for each in (site, expected):
        getattr(each.optimizer, "train", int)()
        for _ in range(3):
            each.step()
    torch.testing.assert_close(site.weights, expected.weights)


@pytest.mark.parametrize(
    ("make", "state_steps", "is_kept"), [(Master, 9, False), (ScheduleFree, 99, True), (ScheduleFree, 9, False)]
)
def test_a_loaded_state_does_not_bring_back_older_weights(make: Any, state_steps: int, is_kept: bool) -> None:
    (source, _), site = _train(make, steps=9), Site(make)
    site.write(newer := source.weights * 1.1)
    site.optimizer.load_state_dict(source.optimizer.state_dict())
    site.copies.adopt(state_steps, 100)

    (copies,) = site.copies.by_role().values()
    assert torch.equal(site.weights, newer)
    assert torch.equal(parameters_to_vector(each.tensor for each in copies), newer) != is_kept


def test_rejected_steps_leave_the_master_weights() -> None:
    site, _ = _train(partial(Master, place="list"), steps=2)
    weights = site.weights
    site.optimizer.groups[0][0].fill_(torch.nan)
    site.copies.reset()
    site.step()
    assert _distance(weights, site.weights) < 0.05


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("lr", [0.0, 0.05])
def test_a_copy_that_is_not_found_stops_the_third_step(dtype: torch.dtype, lr: float) -> None:
    site = Site(partial(Master, place="hidden", lr=lr), dtype)
    assert [site.step()[:20] for _ in range(3)] == ["", "", "Master.step() overwr"]


class OtherLBFGS(torch.optim.LBFGS):
    pass


class Restoring(Plain):
    """Takes its gradient at other weights, as SAM does."""

    def step(self, closure: Any = None) -> Any:
        kept = [each.detach().clone() for each in self.parameters]
        for each in self.parameters:
            each.detach().mul_(1.01)
        closure()
        for each, values in zip(self.parameters, kept, strict=True):
            each.detach().copy_(values)
        super().step()


class OtherAdam(torch.optim.Adam):
    def __init__(self, parameters: Any) -> None:
        super().__init__([each.detach().zero_() if each.dim() == 1 else each for each in parameters], 0.1)


HEALTHY: dict[str, Callable[..., Any]] = {
    "clipping": partial(Plain, constrain=lambda each: each.clamp_(-0.01, 0.01)),
    "unit rows": partial(Plain, constrain=lambda each: each.div_(each.norm(dim=-1, keepdim=True))),
    "positive": partial(Plain, constrain=lambda each: each.clamp_(min=0)),
    "pruning": partial(Plain, constrain=lambda each: each.mul_(each.abs() > 0.1)),
    "strong decay": partial(Plain, lr=0.3, decay=1.0),
    "no rate": partial(Plain, lr=0.0),
    "high rate": partial(Plain, lr=1.0),
    "lookahead": Lookahead,
    "adam": OtherAdam,
    "sam": Restoring,
    "lbfgs": partial(OtherLBFGS, lr=0.1, max_iter=3),
    "line search": partial(OtherLBFGS, max_iter=2, line_search_fn="strong_wolfe"),
}


@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.bfloat16, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("name", HEALTHY)
def test_unusual_optimizers_are_not_stopped(name: str, dtype: torch.dtype) -> None:
    sites = _train(HEALTHY[name], dtype, steps=18)
    assert [*sites[0].copies.by_role()] == ["state.slow"] * (name == "lookahead")


@pytest.mark.parametrize("make", [Plain, Kahan, Master, Lookahead, ScheduleFree, WithAverage])
def test_the_probes_do_not_change_the_result(make: Callable[..., Any]) -> None:
    site, plain = Site(make), Site(make)
    for _ in range(20):
        assert not site.step()
        plain.step(is_watched=False)
    torch.testing.assert_close(site.weights, plain.weights)


def test_a_wrapper_that_swaps_the_weights_is_refused() -> None:
    site = Site(torch.optim.SGD)
    for each in site.model.parameters():
        site.optimizer.state[each]["z"] = each.detach().clone()
    assert "schedule-free wrapper" in site.step()


@pytest.mark.parametrize("is_confused", [False, True])
def test_copies_with_equal_values_are_checked_by_their_gradients(is_confused: bool) -> None:
    parameters = [nn.Parameter(torch.zeros(64, dtype=torch.bfloat16)) for _ in range(2)]
    masters = [each.detach().float() for each in parameters]
    optimizer = torch.optim.SGD(masters[::-1] if is_confused else masters)
    copies = WeightCopies([optimizer], stand_ins([optimizer], parameters, torch.equal))
    for number, (each, master) in enumerate(zip(parameters, masters, strict=True)):
        each.grad = torch.randn(64, generator=torch.Generator().manual_seed(number)).bfloat16()
        master.grad = each.grad.float() / 1024
    assert copies.before_step(optimizer, is_mixed=True) == OTHER_ORDER * is_confused


class PlainTask(tasks.Classifier):
    make: Any = Plain

    def optimizer(self, params: Any, name: str, lr: float) -> Any:
        getattr(made := type(self).make(params.values()), "train", int)()
        return made


class MasterTask(PlainTask):
    make = staticmethod(partial(Master, place="list"))


class HiddenTask(PlainTask):
    make = staticmethod(partial(Master, place="hidden"))


def _models(task: type[PlainTask], algorithm: str = "dpsgd", **options: Any) -> Tensor:
    settings = {"task": spec_of(task), "peers": 3, "algorithm": algorithm, "closing": "barrier", "max_rounds": 8}
    (simulation := Simulation(validated(settings | {"batch_size": 8, "lr": 0.05} | options), exact=True)).run()
    if simulation.failure is not None:
        raise TaskError(str(simulation.failure))
    return simulation.models()


@pytest.mark.parametrize(
    "options", [{}, {"local_steps": 2}, {"algorithm": "ring-all-reduce", "local_steps": 2}], ids=str
)
def test_a_task_with_master_weights_equals_one_without(options: dict[str, Any]) -> None:
    torch.testing.assert_close(_models(MasterTask, **options), _models(PlainTask, **options))


def test_an_unknown_copy_stops_a_task_only_if_its_peers_mix_models() -> None:
    torch.testing.assert_close(_models(HiddenTask, "ring-all-reduce"), _models(PlainTask, "ring-all-reduce"))
    with pytest.raises(TaskError, match="would take back all mixing"):
        _models(HiddenTask)
