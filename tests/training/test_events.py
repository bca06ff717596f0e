"""The order of the events, and what a hook, a scheduler or `evaluate` may not do."""

import random
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.optim import lr_scheduler
from torch.utils.data import TensorDataset

import grapevine
from grapevine.members.validation import metric_name
from grapevine.members.validation_log import Entry, ValidationLog, decode, encode
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError
from grapevine.training.events.order import Order
from grapevine.training.hooks import hooks_of
from grapevine.training.model.replica import Replica
from grapevine.training.rehearsal import rehearse_metrics
from grapevine.training.step.optimizer_forms import parse
from grapevine.training.step.schedule_check import check_bare_scheduler
from grapevine.training.step.schedulers import Schedulers
from grapevine.training.task import TaskError

MONITORS = {"min": "loss", "max": "accuracy"}


class Small(grapevine.Task):
    def model(self) -> nn.Module:
        self.net = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
        return self.net

    def train_data(self) -> Any:
        self.data = TensorDataset(torch.ones(16, 2), torch.arange(16) % 2)
        return self.data

    def test_data(self) -> Any:
        return TensorDataset(torch.ones(4, 2), torch.arange(4) % 2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)


def changed(monkeypatch: pytest.MonkeyPatch, **members: object) -> type[Small]:
    kind = type("Changed", (Small,), members)
    monkeypatch.setitem(globals(), "Changed", kind)
    return kind


def simulation(**options: object) -> Simulation:
    usual = {
        "task": f"{__name__}:Changed",
        "peers": 1,
        "algorithm": "dpsgd",
        "batch_size": 8,
        "chunks": 1,
        "max_epochs": 4,
    }
    return Simulation(validated(usual | options))


# the order


def test_a_validation_precedes_the_end_of_the_last_epoch_that_it_covers() -> None:
    log = [Entry(10, 1, 1, (("loss", 1.0),)), Entry(33, 3, 1, (("loss", 2.0),))]
    events = [(each.hook.rpartition("_")[2] * (not each.metrics), each.epoch) for each in Order().advance(45, 10, log)]
    assert events == [
        ("start", 0),
        ("", 0),
        ("end", 0),
        ("start", 1),
        ("end", 1),
        ("start", 2),
        ("", 2),
        ("end", 2),
        ("start", 3),
    ]


@pytest.mark.parametrize("seed", range(20))
def test_the_order_does_not_depend_on_when_a_peer_learns_of_an_entry(seed: int) -> None:
    rng, order, events = random.Random(seed), Order(), list[object]()
    log = [Entry(n, n, 1, (("loss", n),) * rng.randrange(2)) for n in sorted(rng.sample(range(1, 100), 12))]
    for clock, known in zip(sorted(rng.choices(range(100), k=9)), sorted(rng.choices(range(13), k=9)), strict=True):
        events += order.advance(clock, 10, log[:known])
    assert [*events, *order.advance(100, 10, log, is_last=True)] == [*Order().advance(100, 10, log, is_last=True)]


def test_no_epoch_starts_at_the_limit() -> None:
    assert [each.epoch for each in Order().advance(23, 10, None, limit=20)] == [0, 0, 1, 1]


def test_the_log_of_more_peers_wins_and_each_entry_raises_the_head() -> None:
    alone, together = (
        ValidationLog([Entry(10, 1, 3), Entry(25, 5, 1)]),
        ValidationLog([Entry(10, 1, 3), Entry(21, 2, 2)]),
    )
    assert together.head > alone.head > ValidationLog(alone.entries[:1]).head > ValidationLog().head
    assert ValidationLog(decode(encode(together.entries))).head == together.head


def test_a_damaged_log_raises_only_value_errors() -> None:
    rng, text = random.Random(0), encode([Entry(10, 1, 3, (("loss", 0.5),)), Entry(20, 2)])
    for _ in range(2000):
        at = rng.randrange(len(text))
        with suppress(ValueError):
            entries = decode(
                text[:at] + rng.choice(["", "[", "]", '"a"', "-", "null", "{}", "1e999", ","]) + text[at + 1 :]
            )
            assert decode(encode(entries)) == entries


@pytest.mark.parametrize(
    ("wanted", "name"),
    [
        ("val_loss", "loss"),
        ("Test_Loss", "loss"),
        ("val/acc", "accuracy"),
        ("f1", "F1"),
        ("val_f1", "val_f1"),
        ("los", None),
    ],
)
def test_a_metric_is_found_by_its_usual_names(wanted: str, name: str | None) -> None:
    assert metric_name(wanted, ["loss", "accuracy", "F1", "val_f1"]) == name


# hooks


def test_an_unmarked_hook_is_refused_unless_another_base_class_has_it(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(TaskError, match=r"Changed.on_train_epoch_end\(\) is never called; .* @grapevine.hook"):
        hooks_of(changed(monkeypatch, on_train_epoch_end=lambda self: None)())
    framework = type("Framework", (), {"on_train_epoch_end": lambda self: None})
    assert not hooks_of(type("Mixed", (framework, changed(monkeypatch, on_validation_end=3)), {})())
    assert "Mixed.on_train_epoch_end() is never called" in caplog.text


def write_weight(self: Any) -> None:
    self.net[1].bias.data.add_(1)


def unfreeze(self: Any, progress: grapevine.Progress) -> None:
    self.net[0].requires_grad_(progress.epoch == 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"on_epoch_start": grapevine.hook(lambda self: None)}, "did you mean 'on_train_epoch_start'"),
        ({"on_validation_end": grapevine.hook(lambda self, trainer, module: None)}, r"\(self, progress\) or \(self\)"),
        ({"evaluate": lambda self: {}}, r"must take the arguments \(self, model\)"),
        ({"before_optimizer_step": lambda self: None}, r"must take the arguments \(self, params\)"),
        ({"learning_rate_factor": lambda self, samples: 1.0}, r"must take the arguments \(self, samples, planned\)"),
        ({"saved_state": {"best": 0.0}}, r"hides Task.saved_state\(\); give it another name"),
        ({"before_optimizer_step": torch.nn.Identity()}, "hides Task.before_optimizer_step"),
        ({"shard_stream": property(lambda self: True)}, "hides Task.shard_stream"),
        ({"eval_batch_size": "all"}, "is 'all'; use a positive integer"),
        (
            {"test_data": lambda self: [Small().test_data()] * 2},
            "the validation of task 'Changed' fails before the training",
        ),
        ({"loader": {"num_worker": 2}}, "did you mean 'num_workers'"),
    ],
)
def test_a_mistake_is_refused_before_the_training(members: Any, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    changed(monkeypatch, **members)
    with pytest.raises(TaskError, match=message):
        simulation()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (unfreeze, "trains '0.weight', which model.. has not returned as trainable"),
        (lambda self: setattr(self, "loader", {}), "changes its loader"),
        (write_weight, "changes '1.bias', which the peers exchange"),
        (lambda self: setattr(self.data, "size", 3), "the workers of the loader have copies"),
        (lambda self: 1 / 0, r"on_train_epoch_end\(\) of task 'Changed' failed: ZeroDivisionError"),
    ],
)
def test_a_hook_whose_change_would_be_lost_ends_the_run(
    change: Any, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    changed(monkeypatch, on_train_epoch_end=grapevine.hook(change), loader={"num_workers": 1})
    with pytest.raises(TaskError, match=message):
        simulation().run()


@pytest.mark.slow
def test_a_peer_that_copies_a_finished_one_only_replays_the_last_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    def note(self: Any, progress: grapevine.Progress) -> None:
        self.ended = (*self.ended, (progress.epoch, progress.is_replay))

    changed(monkeypatch, ended=(), on_train_epoch_end=grapevine.hook(note))
    (finished := simulation()).run()
    late: Any = simulation()
    late._task_events[0].restore(finished._task_events[0].saved, 64, late.models()[0])
    late._task_events[0].finish(8, 64, late.models()[0], lambda: pytest.fail("it has no validation hook"))
    assert late.replica.task.ended == tuple((epoch, True) for epoch in range(4))


@pytest.mark.slow
def test_validation_events_need_validations(monkeypatch: pytest.MonkeyPatch) -> None:
    changed(monkeypatch, on_validation_end=grapevine.hook(lambda self: None))
    with pytest.raises(ConfigError, match="--eval-steps"):
        simulation(eval_steps=0)


# the rehearsal


def rehearse(kind: type[Small]) -> Any:
    replica: Any = Replica(kind()).check()
    replica.model.optimizers.append(vars(replica.task).setdefault("sgd", optim.SGD(replica.model.parameters(), 0.1)))
    return rehearse_metrics(replica, replica.model.vector.clone(), bool), replica.task


def lower_rate(self: Any, model: nn.Module) -> dict[str, float]:
    self.sgd.param_groups[0]["lr"] /= 2
    return {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("evaluate", "message"),
    [
        (lower_rate, "changes the learning rate, but only one peer"),
        (lambda self, model: self.typo, "fails before the training"),
    ],
)
def test_the_rehearsal_finds_a_mistake_in_evaluate(
    evaluate: Any, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(TaskError, match=message):
        rehearse(changed(monkeypatch, evaluate=evaluate))


@pytest.mark.slow
def test_the_rehearsal_leaves_no_trace_and_forgives_an_untrained_model(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics, task = rehearse(
        changed(monkeypatch, evaluate=lambda self, model: {"calls": self.__dict__.setdefault("calls", 1)})
    )
    assert (metrics, hasattr(task, "calls")) == ({"calls": 1}, False)
    assert rehearse(changed(monkeypatch, evaluate=lambda self, model: {"precision": 0 / 0}))[0] is None


def test_the_default_accuracy_reads_logits_and_labels() -> None:
    logits, batch = (
        torch.tensor([[1.0, 0.0], [1.0, 0.0]]),
        {"input_ids": torch.ones(2, 5), "labels": torch.tensor([0, 1])},
    )
    assert (
        Small().accuracy({"loss": 1, "logits": logits}, batch)
        == Small().accuracy(SimpleNamespace(logits=logits), batch)
        == 0.5
    )
    assert Small().accuracy({"logits": torch.ones(2, 5, 7)}, {"labels": torch.ones(2, 5).long()}) is None


# schedulers


def sgd() -> optim.SGD:
    return optim.SGD([torch.zeros(1, requires_grad=True)], 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "interval"),
    [
        (lambda o, s: (o, s), "step"),
        (lambda o, s: (o, {"scheduler": s}), "epoch"),
        (lambda o, s: ([o], [s]), "epoch"),
        (lambda o, s: ([o], [{"scheduler": s, "interval": "step"}]), "step"),
        (lambda o, s: {"optimizer": o, "lr_scheduler": s}, "epoch"),
        (lambda o, s: [{"optimizer": o, "lr_scheduler": {"scheduler": s, "interval": "step", "name": "lr"}}], "step"),
    ],
)
def test_the_forms_of_lightning_have_its_intervals(form: Any, interval: str) -> None:
    scheduler = lr_scheduler.StepLR(optimizer := sgd(), 1)
    found, (each,) = parse(form(optimizer, scheduler), "", MONITORS)
    assert (found, each.scheduler, each.interval) == ([optimizer], scheduler, interval)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "intervals"),
    [
        (lambda a, b, s, t: (a, b), []),
        (lambda a, b, s, t: ([a, b], []), []),
        (lambda a, b, s, t: [{"optimizer": a}, {"optimizer": b}], []),
        (lambda a, b, s, t: [(a, s), b], ["step"]),
        (lambda a, b, s, t: [(a, s), (b, t)], ["step", "step"]),
        (lambda a, b, s, t: ([a, b], [s, t]), ["epoch", "epoch"]),
        (lambda a, b, s, t: ((a, b), (s, {"scheduler": t, "interval": "step"})), ["epoch", "step"]),
        (lambda a, b, s, t: ({"optimizer": a, "lr_scheduler": s}, {"optimizer": b, "lr_scheduler": t}), ["epoch"] * 2),
    ],
)
def test_the_forms_with_several_optimizers(form: Any, intervals: list[str]) -> None:
    optimizers = [sgd(), sgd()]
    schedulers = [lr_scheduler.StepLR(each, 1) for each in optimizers]
    found, returned = parse(form(*optimizers, *schedulers), "", MONITORS)
    assert found == optimizers
    assert [(each.scheduler, each.interval) for each in returned] == [*zip(schedulers, intervals, strict=False)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "form", [lambda o, s: [], lambda o, s: (s, o), lambda o, s: (o, sgd(), s), lambda o, s: {"optimizer": [o, sgd()]}]
)
def test_another_form_is_refused(form: Any) -> None:
    with pytest.raises(TaskError, match="must return an optimizer"):
        parse(form(optimizer := sgd(), lr_scheduler.StepLR(optimizer, 1)), "", MONITORS)


@pytest.mark.slow
def test_epochs_without_a_validation_count_for_the_patience_unless_it_improves() -> None:
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer := sgd(), factor=0.5, patience=2)
    schedulers, rates = Schedulers([optimizer], parse((optimizer, plateau), "", MONITORS)[1], []), []
    for epochs, loss in ((4, 2.0), (8, 1.0), (10, 1.0), (10, 1.0), (11, 1.0)):
        schedulers.validated({"loss": loss}, epochs)
        rates.append(optimizer.param_groups[0]["lr"])
    assert rates == [1, 1, 1, 1, 0.5]


Make = Callable[[optim.SGD], Any]
IN_EPOCHS: dict[str, Make] = {
    "step": lambda o: lr_scheduler.StepLR(o, 10),
    "milestones": lambda o: lr_scheduler.MultiStepLR(o, [15, 25], 0.2),
    "one milestone": lambda o: lr_scheduler.MultiStepLR(o, [20], 0.1),
    "mild milestones": lambda o: lr_scheduler.MultiStepLR(o, [10, 20], 0.5),
    "warm-up and cosine": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, 0.1, total_iters=5), lr_scheduler.CosineAnnealingLR(o, 25)], [5]
    ),
    "exponential": lambda o: lr_scheduler.ExponentialLR(o, 0.95),
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, 30),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 1.0, total_steps=30),
    "linear": lambda o: lr_scheduler.LambdaLR(o, lambda epoch: max(1 - epoch / 30, 0)),
}
IN_STEPS: dict[str, Make] = {
    "step": lambda o: lr_scheduler.StepLR(o, 500),
    "warm-up": lambda o: lr_scheduler.LinearLR(o, 0.01, total_iters=50),
    "milestones": lambda o: lr_scheduler.MultiStepLR(o, [50, 750], 0.5),
    "warm-up and cosine": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, 0.1, total_iters=5), lr_scheduler.CosineAnnealingLR(o, 1495)], [5]
    ),
    "inverse": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step)),
    "restarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 50),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 1.0, total_steps=1500),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", IN_EPOCHS)
def test_a_bare_scheduler_with_lengths_in_epochs_is_refused(name: str) -> None:
    with pytest.raises(TaskError, match='"interval": "epoch"'):
        check_bare_scheduler(Small(), optimizer := sgd(), IN_EPOCHS[name](optimizer), 1500, 50)


@pytest.mark.slow
@pytest.mark.parametrize("name", IN_STEPS)
def test_one_with_lengths_in_steps_passes_unchanged(name: str) -> None:
    scheduler = IN_STEPS[name](optimizer := sgd())
    before = repr((optimizer.state_dict(), scheduler.state_dict()))
    check_bare_scheduler(Small(), optimizer, scheduler, 1500, 50)
    assert repr((optimizer.state_dict(), scheduler.state_dict())) == before
