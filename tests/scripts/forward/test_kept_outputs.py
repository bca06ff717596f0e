"""Outputs that the script keeps: in attributes of its model, or in variables that outlive the optimizer step."""

import runpy
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from grapevine.scripts.forward.hooks.checks import sandbox
from grapevine.scripts.forward.hooks.profile.sharding_spec import side_effect
from grapevine.scripts.forward.protocol.messages import LogEntry, Position
from grapevine.sites.core.daemon_connection import ClusterError
from tests.scripts.forward.imagined import imagined


class Keeping(nn.Module):
    loss: Any = None

    def __init__(self, habit: str) -> None:
        super().__init__()
        self.layer, self.habit = nn.Linear(4, 9000 if habit == "large" else 3), habit

    def forward(self, x: Tensor) -> Any:
        z: Tensor = self.layer(x)
        is_late = bool(x[0, 0] > 3)
        reads = self.habit == "reads" or (self.habit == "reads later" and is_late)
        if reads and hasattr(self, "parts"):
            z = z + self.parts["z"].detach().mean()
        views = {"aliases": self.layer.bias.detach(), "argument": x, "transposes": z.t()}
        if not (self.habit == "stops" and is_late):
            self.parts: dict[str, Tensor] = {"z": views.get(self.habit, z)}
        if self.habit == "chunks":
            self.parts["z"], self.rest = z.chunk(2, 1)
        if self.habit == "overlaps":
            self.rest = z.detach()[:, 1:]
        if self.habit == "shares":
            self.same_parts = self.parts
        if self.habit == "retains" or (self.habit == "retains later" and is_late):
            z.retain_grad()
        self.loss = z.std() if self.habit == "mixes" else z.square().mean()
        return z.tanh()[:, :2] + self.loss.new_ones(())


@pytest.mark.parametrize(
    ("habit", "action"),
    [
        ("overwrites", ""),
        ("large", ""),
        ("stops", ""),
        ("reads", "reads and changes `Keeping.parts`"),
        ("reads later", "reads and changes `Keeping.parts`"),
        ("retains", "keeps a tensor with its own `.grad` in `0.parts`"),
        ("retains later", "keeps a tensor with its own `.grad` in `0.parts`"),
        ("chunks", ""),
        ("shares", "keeps a shared container in `0.parts`"),
        ("overlaps", "keeps a view of an existing tensor in `0.parts`"),
        ("argument", "keeps a view of an existing tensor in `0.parts`"),
        ("transposes", "keeps a view of an existing tensor in `0.parts`"),
        ("mixes", "changes `Keeping.loss`"),
        ("aliases", "keeps a view of an existing tensor in `0.parts`"),
    ],
)
@pytest.mark.slow
def test_an_attribute_is_an_output_if_it_is_only_overwritten(habit: str, action: str) -> None:
    def train() -> list[Tensor]:
        torch.manual_seed(0)
        model = nn.Sequential(inner := Keeping(habit))
        optimizer, seen, losses = torch.optim.SGD(model.parameters(), 0.01), [], []
        for step in range(7):
            optimizer.zero_grad()
            (model(torch.rand(12, 4) + step).mean() + inner.loss).backward()
            optimizer.step()
            seen += [inner.loss.detach(), inner.parts["z"].detach()]
            losses.append(weakref.ref(inner.loss))
        assert action or losses[1]() is None
        return [*seen, *model.parameters()]

    expected = train()
    with imagined() as cluster:
        found = train()
    torch.testing.assert_close(found, expected)
    assert cluster.obstacles[0] == (action and side_effect(action))
    assert action or cluster.num_divided >= 6
    assert Keeping.loss is None
    assert not hasattr(Keeping, "parts")


class Routing(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        shares = super().forward(x).softmax(1)
        self.balance = shares.mean(0).square().sum()
        return shares * x


def test_an_attribute_that_is_constant_at_first_is_not_taken_for_a_mean() -> None:
    def train() -> Tensor:
        torch.manual_seed(0)
        model = Routing(4, 4, bias=False)
        optimizer = torch.optim.SGD([nn.init.zeros_(model.weight)], 1.0)
        for _ in range(5):
            (model(torch.randn(12, 4)).mean() + model.balance).backward()
            optimizer.step()
        return model.weight

    expected = train()
    with imagined():
        found = train()
    torch.testing.assert_close(found, expected)


class Classifier(nn.Linear):
    is_mean = True

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:  # type: ignore[override]
        shares = super().forward(x).softmax(1)
        return shares * x, -shares[:, 0].log().mean() if self.is_mean else shares.mean(0).square().sum()


@pytest.mark.slow
@pytest.mark.parametrize("is_mean", [False, True])
def test_a_returned_loss_that_is_constant_at_first_stays_sharded_only_if_it_is_a_mean(is_mean: bool) -> None:
    def train() -> Tensor:
        torch.manual_seed(0)
        model = Classifier(4, 4, bias=False)
        model.is_mean = is_mean
        optimizer = torch.optim.SGD([nn.init.zeros_(model.weight)], 1.0)
        for _ in range(10):
            output, loss = model(torch.randn(12, 4))
            (output.mean() + loss).backward()
            optimizer.step()
        return model.weight

    expected = train()
    with imagined() as cluster:
        found = train()
    torch.testing.assert_close(found, expected)
    assert (cluster.num_divided > 5) == is_mean


class Noisy(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        z = nn.functional.dropout(super().forward(x))
        self.loss = z.mean()
        return z


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_peer_follows_a_log_in_which_an_attribute_is_a_side_effect(
    is_nested: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    log: list[LogEntry] = []

    def record(entry: LogEntry, data: Any = None) -> None:
        log.append(entry._replace(data=data()) if data else entry)

    def lookup(position: Position, **_: Any) -> LogEntry | None:
        return next((each for each in log if each.position[: len(position)] == position), None)

    def run() -> list[Tensor]:
        torch.manual_seed(0)
        model = nn.Sequential(Noisy(4, 4)) if is_nested else Noisy(4, 4)
        with imagined() as cluster:
            vars(cluster).update(record=record, lookup=lookup, is_open=lambda _: False)
            return [model(torch.randn(12, 4)) for _ in range(4)]

    with monkeypatch.context() as patch:
        patch.setattr(sandbox, "possible_outputs", lambda *_: ())
        expected = run()
    torch.testing.assert_close(run(), expected)


LOOP = """
import dataclasses, torch

Output = dataclasses.make_dataclass("Output", ["z", "loss", "cache"])

class Model(torch.nn.Linear):
    def forward(self, x, wrap=""):
        z = super().forward(x)
        return (z, z.mean()) if wrap == "tuple" else Output(z=z, loss=z.mean(), cache=[2 * z]) if wrap else z

def train(seen):
    torch.manual_seed(0)
    model = Model(4, 9000)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    for step in range(4):
        x = torch.randn(12, 4)
        {}
        loss.backward()
        optimizer.step()
        {}
    for _ in range(2):
        model(x).mean(1).sum().backward()
        optimizer.step()
    return model.weight, seen
"""
PLAIN = "out = model(x); loss = out.mean(1).sum()"


@pytest.mark.parametrize(
    ("forward", "after", "copies"),
    [
        ("loss = model(x).mean(1).sum()", "seen.append(loss.item())", False),
        (f"{PLAIN}; del out", "seen.append(loss.item())", False),
        ("loss = model(x, 'tuple')[1]", "seen.append(loss.item())", False),
        ("out = model(x, 'object'); loss = out.loss; del out", "pass", False),
        (PLAIN, "if step == 2: seen.append(out + 0)", True),
        (f"step == 2 and seen.append(out + 0); {PLAIN}", "pass", True),
        (f"{PLAIN}; other = out.detach()", "seen.append(other + 0)", True),
        (f"{PLAIN}; other = out; del out", "seen.append(other + 0)", True),
        ("out = model(x, 'object'); loss = out.loss; other = out.z", "seen.append(other + 0)", True),
        ("out = model(x, 'object'); loss = out.loss; other = out.cache", "seen.append(other[0] + 0)", True),
    ],
)
@pytest.mark.slow
def test_the_weights_are_copied_only_if_a_large_output_outlives_the_step(
    forward: str, after: str, copies: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "loop.py").write_text(LOOP.format(forward, after))
    train = runpy.run_path(str(tmp_path / "loop.py"))["train"]
    expected, cloned = train([]), set()

    def clone(tensor: Tensor, **options: Any) -> Tensor:
        cloned.add(tensor.data_ptr())
        return torch.clone(tensor, **options)

    monkeypatch.setattr(Tensor, "clone", clone)
    with imagined():
        found = train([])
    torch.testing.assert_close(found, expected)
    assert (found[0].data_ptr() in cloned) == copies


@pytest.mark.slow
@pytest.mark.parametrize("further_steps", [0, 2])
@pytest.mark.parametrize("has_room", [True, False])
def test_an_output_is_never_recomputed_with_newer_weights(
    has_room: bool, further_steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train() -> Tensor:
        torch.manual_seed(0)
        model = nn.Linear(4, 9000)
        optimizer = torch.optim.SGD(model.parameters(), 1.0, fused=True)  # it leaves the version counters unchanged
        out: Tensor = model(torch.randn(12, 4))
        torch.autograd.backward(out.mean(1).sum())

        def clone(tensor: Tensor, **options: Any) -> Tensor:
            if not has_room and tensor.data_ptr() == model.weight.data_ptr():
                raise torch.OutOfMemoryError
            return torch.clone(tensor, **options)

        with monkeypatch.context() as patch:
            patch.setattr(Tensor, "clone", clone)
            optimizer.step()
        for _ in range(further_steps):
            model(torch.randn(12, 4)).mean(1).sum().backward()
            optimizer.step()
        return out

    expected = train()
    with imagined():  # the other peer's shard must be recomputed
        found = train()
        if has_room:
            torch.testing.assert_close(found.clone(), expected)
        else:
            with pytest.raises(ClusterError, match="changed the weights"):
                found.clone()
