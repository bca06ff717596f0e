"""A site makes `torch.compile` do no more work than the same loop without it."""

import copy
import pickle
from collections.abc import Callable
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn
from torch._dynamo.utils import counters

from grapevine import Gossip
from grapevine.launch.addresses import free_address
from grapevine.sites.api.observations import NUM_MEASURED, FirstBatches
from tests.sites.api.groups import StartGroup, X, network, wrapped

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:The .grad attribute")]  # from the compiler

#: Each way to compile, and whether a site can still measure its batch size.
WAYS: Final = {"wrapper": True, "in place": True, "forward": True, "regions": True, "function": False, "other": True}


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer, self.norm = nn.Linear(16, 16), nn.BatchNorm1d(16)

    def forward(self, x: Tensor) -> Any:
        return self.norm(self.layer(x))


class Blocks(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = Block(), Block()

    def forward(self, x: Tensor) -> Any:
        return self.second(self.first(x))


class Compiled:
    """A model and the call that runs it."""

    def __init__(self, way: str, layout: str = "plain", *, has_hooks: bool = False) -> None:
        torch.compiler.reset()
        counters.clear()
        self._num_graphs, inner = 0, Blocks()
        options: dict[str, Any] = {"backend": self._backend, "fullgraph": layout == "plain" or way == "regions"}
        for each in inner.children() if has_hooks else ():
            each.register_forward_pre_hook(lambda *_: None)
        for each in [inner] if way == "in place" else inner.children() if way == "regions" else ():
            each.compile(**options)
        if way == "forward":
            vars(inner)["forward"] = torch.compile(inner.forward, **options)
        model = wrapped(inner, layout)
        self.model: Any = torch.compile(model, **options) if way == "wrapper" else model
        self.call: Callable[[Tensor], Any] = self.model
        if way == "function":
            self.call = torch.compile(lambda x: model(x).square(), **options)
        elif way == "other":
            augment = torch.compile(lambda x: x * 2, **options)
            self.call = lambda x: model(augment(x))

    def _backend(self, graph: Any, _: object) -> Any:
        self._num_graphs += 1
        return graph.forward

    def train(self) -> None:
        self.model.train()
        self.call(X[:8]).sum().backward()

    def evaluate(self) -> None:
        with torch.no_grad():
            self.model.eval()
            self.call(X[:8])

    @property
    def work(self) -> tuple[int, int]:
        return self._num_graphs, counters["frames"]["total"]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("is_warm", "has_hooks"),
    [(False, False), *(pytest.param(*each, marks=pytest.mark.nightly) for each in [(False, True), (True, False)])],
)
def test_the_measurement_of_the_batch_size_compiles_nothing(way: str, is_warm: bool, has_hooks: bool) -> None:
    work = []
    for is_measured in (False, True):
        own = Compiled(way, has_hooks=has_hooks)
        if is_warm:
            own.train()
        batches = FirstBatches(own.model if is_measured else nn.Identity())
        own.evaluate()
        for _ in range(NUM_MEASURED):
            own.train()
            size = batches.end_step()
        own.train()
        own.evaluate()
        work.append(own.work)
    assert work[0] == work[1]
    assert work[0][0] > 0
    assert size == 8 * WAYS[way]


def test_a_reset_of_the_compiler_breaks_no_graph() -> None:
    batches = FirstBatches((own := Compiled("wrapper")).model)
    torch.compiler.reset()
    own.train()
    assert batches.end_step() == 8
    batches.close()


def test_a_copy_of_the_model_is_not_measured() -> None:
    batches = FirstBatches(model := network())
    for each in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        each(X[:5])
    model(X[:8])
    assert batches.end_step() == 8
    batches.close()


def _site(layout: str, ways: dict[str, str], algorithm: str) -> None:
    for way, address in ways.items():
        optimizer, work = torch.optim.AdamW((own := Compiled(way, layout)).model.parameters()), []
        options: dict[str, Any] = {"algorithm": algorithm, "closing": "barrier", "peers": 2, "metrics_port": -1}
        with Gossip(own.model, optimizer, address, same_batches=True, **options) as gossip:
            for step in gossip.steps(NUM_MEASURED + 2):
                optimizer.zero_grad(set_to_none=step % 2 == 0)
                for _ in gossip.chunks(2):
                    own.train()
                optimizer.step()
                with gossip.mean():
                    own.evaluate()
                work.append(own.work)
        own.train()
        own.evaluate()
        assert {*work} == {own.work}, way


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.parametrize(
    ("layouts", "algorithm"), [(("ddp", "fsdp"), "dpsgd"), (("plain", "fsdp"), "ring-all-reduce")], ids=str
)
def test_sites_compile_only_in_their_first_step(layouts: tuple[str, str], algorithm: str, group: StartGroup) -> None:
    names = ("wrapper", "regions") if algorithm == "dpsgd" else ("in place", "function")
    ways = {way: free_address() for way in names}
    for site in [group(2 * (each != "plain"), _site, each, ways, algorithm) for each in layouts]:
        site.results()
