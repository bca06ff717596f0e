"""A fast-forwarded step runs no operator on a tensor of the model's size, and the training still has the result of `python`."""

import gc
import math
import weakref
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import count
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.hooks import TorchHooks
from grapevine.scripts.forward.hooks.recovery import fast_forward
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from grapevine.scripts.forward.hooks.tensors.trees import flatten_tree
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, ShardingPlan
from grapevine.scripts.runtime.recovery.references import follow
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from tests.scripts.forward.imagined import Imagined

#: The results of the model are too large for the log.
CLASSES, ROWS = 9000, 8
PROFILED, SAVED, STEPS = 5, 10, 12
VIEWS = {"view", "as_strided", "expand", "detach", "alias", "empty_strided", "reshape"}


class Logging(Imagined):
    """It writes a log, or fast-forwards through that of an earlier run."""

    def __init__(self, log: dict[Position, LogEntry]) -> None:
        super().__init__()
        self.log, self.saved = log, ""

    def lookup(self, position: Position, **_: Any) -> LogEntry | None:
        return None if self.is_up_to_date else self.log.get(position)

    def lookup_reads(self) -> LogEntry | None:
        return self.lookup(self.positions.reads)

    def record(self, entry: LogEntry, data: Any = None) -> None:
        self.log.setdefault(entry.position, entry._replace(data=data()) if data else entry)

    def gather(self, *args: Any) -> LogEntry | None:
        entry = super().gather(*args)
        assert entry is not None
        self.record(entry)
        return entry

    def all_reduce(self, total: AllReduceRequest) -> Tensor | None:
        return super().all_reduce(total) if self.is_up_to_date else None

    def ask(self, *_: Any, **options: Any) -> list[Any]:
        self.saved = options.get("saved", self.saved)
        return []


class Loop:
    """Each public method is one way to write a step."""

    runs = count()

    def __init__(self, way: str) -> None:
        torch.manual_seed(0)
        self.model: Any = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, CLASSES))
        make: Any = torch.optim.SGD if way == "stateless" else partial(torch.optim.AdamW, eps=1e-3)
        self.optimizer, self.scaler = make(self.model.parameters(), 0.01), torch.GradScaler("cpu")
        self.figures: list[Any] = []
        self.number = 0

    def _loss(self) -> Any:
        loss = F.cross_entropy(self.model(torch.randn(ROWS, 3)), torch.randint(CLASSES, (ROWS,)))
        self.figures.append(loss.item())
        return loss

    def _backward(self) -> None:
        self.optimizer.zero_grad()
        self._loss().backward()

    def stateless(self) -> None:
        self._backward()
        self.optimizer.step()

    def closure(self) -> None:
        self.optimizer.step(closure=self._backward)

    def accumulation_with_scaler_and_clipping(self) -> None:
        for _ in range(2):
            self.scaler.scale(self._loss() * (math.inf if self.number == 3 else 1.0)).backward()
        self.scaler.unscale_(self.optimizer)
        self.figures += [nn.utils.clip_grad_norm_(self.model.parameters(), 0.1), self.scaler.get_scale()]
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.model.zero_grad(set_to_none=False)

    def looks_at_gradients(self) -> None:
        self._loss().backward()
        assert all(each.grad.shape == each.shape for each in self.model.parameters())
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        nn.utils.clip_grad_value_(self.model.parameters(), 0.01)
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=self.number != PROFILED)
        assert (self.model[1].bias.grad is None) == (self.number != PROFILED)

    def changes_and_keeps_gradients(self) -> None:
        self._backward()
        self.figures += [self.model[0].bias.grad.detach(), self.model[1].weight.grad.view(-1).add_(0.1).norm().item()]
        self.optimizer.step()

    def differentiates(self) -> None:
        parameters = list(self.model.parameters())
        self.optimizer.zero_grad()
        slopes = torch.autograd.grad(self._loss(), parameters, create_graph=True)
        torch.autograd.backward(slopes[-1].square().sum(), inputs=parameters)
        self.figures.append(parameters[2].grad.norm().item())
        self.optimizer.step()

    def changes_the_model(self) -> None:
        self.model[1].bias.requires_grad_(self.number >= 3)
        if self.number == 4:
            self.model[0].bias = nn.Parameter(torch.ones(4))
        if self.number == 6:
            figures = self.figures
            self.model[0].register_forward_hook(lambda *_: figures.append(0.0))
        self.stateless()
        self.figures.append([each.grad is None for each in self.model.parameters()])

    def keeps_a_graph(self) -> None:
        if not self.number:
            self.other = nn.Linear(3, 3)
            self.kept = self.other(torch.randn(ROWS, 3))
        self.stateless()
        if self.number > SAVED:
            self.kept.sum().backward()
            self.figures += [each.grad for each in self.other.parameters()]

    def evaluates_by_the_date(self) -> None:
        """Only the first run evaluates."""
        if self.number == 3 and not next(self.runs):
            with torch.no_grad():
                self.model(torch.zeros(ROWS, 3))
        self.stateless()

    def samples(self) -> None:
        torch.multinomial(self.model(torch.randn(ROWS, 3)).softmax(1), 1)
        self.stateless()


def train(way: str, before_step: Callable[[int], object] = int, profiler: Any = None) -> list[Any]:
    loop = Loop(way)
    for loop.number in range(STEPS):
        before_step(loop.number)
        with profiler if profiler and loop.number == PROFILED else nullcontext():
            getattr(loop, way)()
    return [loop.figures, [each.detach().numpy() for each in loop.model.parameters()]]


def resume(way: str, *, is_sharded: bool, profiler: Any = None) -> list[Any]:
    """Train and save a state. Return the results of a second run, which fast-forwards to that state."""
    first = Logging({})
    second = Logging(first.log)

    def request_state(number: int) -> None:
        first.link.view = first.link.view._replace(save_after=() if number == SAVED else None)

    def run(exchanges: Logging, *arguments: Any) -> list[Any]:
        hooks, link = TorchHooks(lambda: exchanges, HostGroup()), exchanges.link
        link.view = link.view._replace(plan=link.view.plan if is_sharded else ShardingPlan(), state=first.saved)
        exchanges.on_fast_forward = hooks.parts.fast_forward.begin
        with hooks.active():
            if first.saved:
                exchanges.start_fast_forward()
                hooks.parts.fast_forward.handle_reply()
            results = train(way, *arguments)
        link.close()
        return results

    run(first, request_state)
    found = run(second, int, profiler)
    assert second.status.loaded
    assert bool(first.num_divided) == is_sharded
    assert "grad" not in vars(nn.Parameter)
    return found


@pytest.fixture(autouse=True)
def _short_run(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(fast_forward, "NEAR_CALLS", 2)
    gc.freeze()  # a state searches the heap
    yield
    gc.unfreeze()


@pytest.mark.parametrize("is_sharded", [pytest.param(False, marks=pytest.mark.nightly), True])
@pytest.mark.parametrize("way", ["stateless", "closure", "accumulation_with_scaler_and_clipping", "looks_at_gradients"])
@pytest.mark.slow
def test_a_skipped_step_touches_no_large_tensor(way: str, is_sharded: bool) -> None:
    profiler: Any = torch.profiler.profile(record_shapes=True)
    found = resume(way, is_sharded=is_sharded, profiler=profiler)
    operators = [each for each in profiler.events() if each.name.startswith("aten::")]
    assert operators
    assert {each.name[6:] for each in operators if any(CLASSES in shape for shape in each.input_shapes)} <= VIEWS
    torch.testing.assert_close(found, train(way), rtol=1e-4, atol=1e-5, equal_nan=True)


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize(
    "way", ["changes_and_keeps_gradients", "differentiates", "changes_the_model", "keeps_a_graph", "samples"]
)
@pytest.mark.slow
def test_a_resumed_script_has_the_result_of_python(way: str, is_sharded: bool) -> None:
    torch.testing.assert_close(resume(way, is_sharded=is_sharded), train(way), rtol=1e-4, atol=1e-5)


def test_a_late_peer_that_runs_other_forward_passes_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loop, "runs", count())
    with pytest.raises(ClusterError, match="ran other forward passes") as raised:
        resume("evaluates_by_the_date", is_sharded=True)
    assert raised.value.code == ExitCode.INCOMPLETE


@pytest.mark.parametrize("function", [flatten_tree, follow])
def test_arguments_are_freed_without_a_garbage_collection(function: Callable[[Any], object]) -> None:
    def call() -> weakref.ref[Tensor]:
        batch = torch.zeros(1)
        function([batch] if function is flatten_tree else [])
        return weakref.ref(batch)

    gc.disable()
    try:
        assert call()() is None
    finally:
        gc.enable()
