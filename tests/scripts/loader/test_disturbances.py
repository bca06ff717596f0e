"""Tests the shared gradients with machines that differ, skipped steps, other threads, and after the end."""

import io
import threading
from functools import partial

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.nn.utils import clip_grad_norm_  # imported before any hook exists, as many libraries do
from torch.optim import LBFGS, SGD, Adam, Optimizer

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.scripts.runtime.step_gradients.agreement import MAX_DIFFERENT, NUM_MARKS, Agreement
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from tests.scripts.loader.two_processes import LocalAdder, Machine, Share, batches, make_model


def test_an_optimizer_that_cannot_share_its_gradients_is_reported_when_it_is_created() -> None:
    adder = LocalAdder()
    sentences: list[str] = []
    gradients = Gradients(adder, lambda: 1.0, on_refusal=sentences.append)
    with gradients.active():
        model = nn.Linear(4, 1, dtype=torch.float64)
        optimizer = LBFGS(model.parameters())
        assert len(sentences) == 1
        assert "float64" in sentences[0]

        def closure() -> Tensor:
            optimizer.zero_grad()
            loss: Tensor = model(torch.ones(1, 4, dtype=torch.float64)).square().sum()
            torch.autograd.backward(loss)
            return loss

        optimizer.step(closure)  # type: ignore[no-untyped-call]
    assert adder.num_sums == 0
    assert closure() < 1e-6


def train_differently(machine: Machine, difference: str) -> list[Tensor]:
    """Return how many warnings the machine has printed: whether one names the data, and whether one names the weights."""
    warnings: list[str] = []
    batch = 0.3 if difference == "data" and machine.rank == 0 else 0.7
    machine.gradients.agreement = Agreement(lambda: batch, warnings.append)
    model = make_model()
    if difference == "weights" and machine.rank == 0:
        model.load_state_dict({name: value * 2 for name, value in model.state_dict().items()})
    optimizer = SGD(model.parameters(), lr=0.1)
    for x, y in batches(machine):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(model(x), y))
        optimizer.step()
    return [torch.tensor([sum(word in warning for warning in warnings) for word in ("read their data", "weights")])]


@pytest.mark.slow
@pytest.mark.parametrize(("difference", "warnings"), [("", [0, 0]), ("data", [1, 0]), ("weights", [0, 1])])
def test_machines_notice_if_they_differ(share: Share, difference: str, warnings: list[int]) -> None:
    assert [result.values for result in share(partial(train_differently, difference=difference))] == [[warnings]] * 2


def test_each_warning_is_printed_once() -> None:
    warnings: list[str] = []
    agreement = Agreement(lambda: 0.5, warnings.append)
    for mean in (0.7, 0.5, 0.7):
        for _ in range(MAX_DIFFERENT + 1):
            marks = torch.zeros(NUM_MARKS)
            agreement.write(marks, [torch.zeros(1)])
            marks[0] = mean
            agreement.compare(marks)
    assert len(warnings) == 1


class SkippingAdder(LocalAdder):
    """Lets the machine skip each step after the first one."""

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        total = super().all_reduce(vector, contribution)
        return total if self.num_sums == 1 else AllReduceResult(0.0, 0, True, "")


def test_a_skipped_step_changes_neither_weights_nor_buffers() -> None:
    with Gradients(SkippingAdder(), lambda: 1.0).active():
        model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))
        optimizer = SGD(model.parameters(), lr=0.1)
        states = []
        for _ in range(2):
            torch.autograd.backward(model(torch.randn(8, 4)).square().sum())
            optimizer.step()
            states.append([tensor.clone() for tensor in model.state_dict().values() if tensor.is_floating_point()])
    assert all(torch.equal(first, second) for first, second in zip(*states, strict=True))


def test_nothing_remains_in_torch_after_the_end() -> None:
    functions = Optimizer.__init__, torch.amp.GradScaler.step, torch.amp.GradScaler.unscale_
    adder = LocalAdder()
    with Gradients(adder, lambda: 1.0).active():
        model = make_model()
        optimizer = SGD(model.parameters(), lr=0.1)
    assert functions == (Optimizer.__init__, torch.amp.GradScaler.step, torch.amp.GradScaler.unscale_)
    torch.autograd.backward(model(torch.ones(1, 4)).sum())
    clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    assert adder.num_sums == 0


class SlowAdder(LocalAdder):
    """Waits in each sum until another thread has evaluated the model."""

    def __init__(self) -> None:
        super().__init__()
        self.is_waiting, self.is_evaluated = threading.Event(), threading.Event()

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        self.is_waiting.set()
        assert self.is_evaluated.wait(10), "the other thread hangs"
        return super().all_reduce(vector, contribution)


def test_another_thread_can_evaluate_and_save_the_model_during_a_sum() -> None:
    adder = SlowAdder()
    with Gradients(adder, lambda: 1.0).active():
        model = make_model()
        optimizer = Adam(model.parameters(), lr=0.01)

        def evaluate() -> None:
            assert adder.is_waiting.wait(10)
            with torch.no_grad():
                model(torch.ones(1, 4))
            torch.save([model, model.state_dict(), optimizer.state_dict()], io.BytesIO())
            adder.is_evaluated.set()

        thread = threading.Thread(target=evaluate)
        thread.start()
        torch.autograd.backward(model(torch.ones(1, 4)).sum())
        optimizer.step()
        thread.join()
    assert adder.num_sums == 1
