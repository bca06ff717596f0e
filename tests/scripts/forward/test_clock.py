"""All peers get the same clock readings where these decide something."""

import pickle
import re
import runpy
import sys
import time
import timeit
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import grapevine
from grapevine.scripts.forward.hooks import clock
from grapevine.scripts.forward.hooks.clock import CommonClock
from grapevine.scripts.forward.hooks.hooks import TorchHooks
from grapevine.scripts.forward.hooks.link import DaemonLink
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, SharedValue
from grapevine.scripts.forward.protocol.shared_values import (
    NUM_TRANSIENT,
    TRANSIENT,
    SharedValues,
    add_downtime,
    pack_seconds,
)
from grapevine.scripts.runtime.recovery.clock_sites import decides
from tests.scripts.forward.test_fast_forward import Logging
from tests.scripts.machines import Start

#: Each reading says whether it decides.
SITES = """
from helper import Budget, train

def rate(progress):
    return 1 - progress

start = now(); expect(True)
end = now(); expect(False)
last, steps = now(), 0; expect(True)
print(now() - end, steps < 5); expect(False)
if now() - last > 3: pass
expect(True)
before = now(); expect(True)
spent = 0
spent += now() - before; expect(True)
group = {}
group["lr"] = rate(spent / 60)
StepLR = lambda function: function()
StepLR(lambda: now() - start); expect(True)
budget = Budget(now); expect(True)
budget.left() > 0; expect(True)
budget.stamp(); expect(False)
launched = now(); expect(True)
train(launched)
minute = now() // 60; expect(True)
if minute != 0: pass
"""
HELPER = """
def train(since):
    return since < 60

class Budget:
    def train(self, mode):
        pass

    def __init__(self, now):
        self.now = now
        self.deadline = now() + 60

    def left(self):
        return self.deadline - self.now()

    def stamp(self):
        return self.now()
"""


def test_only_readings_that_reach_a_decision_are_common(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "train.py").write_text(SITES)
    (tmp_path / "helper.py").write_text(HELPER)
    monkeypatch.syspath_prepend(tmp_path)
    found = list[bool]()

    def now() -> float:
        found.append(decides(sys._getframe(1)))
        return 0.0

    def expect(is_common: bool) -> None:
        assert found.pop() is is_common, sys._getframe(1).f_lineno

    try:
        runpy.run_path(str(tmp_path / "train.py"), {"now": now, "expect": expect})
    finally:
        del sys.modules["helper"]


def readings(
    log: dict[Position, LogEntry], facts: SharedValues, *, is_up_to_date: bool = True, is_alone: bool = False
) -> list[float]:
    """Return the elapsed times of a peer before each of three steps, and after the fast-forward has ended."""
    communicator, model, elapsed = Logging(log), nn.Linear(2, 2), list[float]()
    communicator.is_up_to_date = is_up_to_date
    communicator.link.view = communicator.link.view._replace(head=(100,), is_alone=is_alone)
    hooks = TorchHooks(lambda: communicator, HostGroup())
    with (
        hooks.active(),
        CommonClock(hooks, lambda key, data: facts.decide(SharedValue(key, False, data)).data).active(),
    ):
        start = timeit.default_timer()
        for step in range(4):
            communicator.is_up_to_date |= step == 3
            if (seconds := time.perf_counter() - start) > 0:
                elapsed.append(seconds)
            with torch.set_grad_enabled(step < 3):
                model(torch.ones(4, 2))
    communicator.link.close()
    return elapsed


def test_a_peer_gets_the_readings_of_the_first_one() -> None:
    facts = SharedValues()
    first = readings({}, facts)
    assert len(set(first)) == 4
    assert readings({}, facts) == first


def test_a_resumed_run_continues_the_logged_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    log, facts, saved = dict[Position, LogEntry](), SharedValues(), SharedValues()
    first = readings(log, facts)
    for fact in facts:
        if fact.key < TRANSIENT:
            saved.decide(fact)
    wall, day = time.time, 86400
    monkeypatch.setattr(time, "time", lambda: wall() + day)
    monkeypatch.setattr(clock, "_monotonic", lambda real=time.monotonic: real() + day)
    resumed = readings(log, saved, is_up_to_date=False)
    assert resumed[:3] == first[:3]
    assert first[2] < resumed[3] < day / 2
    assert resumed[3] != first[3]


def test_after_each_resume_the_clock_fits_the_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    facts, wall, day, delay = SharedValues(), time.time, 86400, [0]
    monkeypatch.setattr(time, "time", lambda: wall() + delay[0])
    for _ in range(3):
        hooks = TorchHooks(lambda: Logging({}), HostGroup())
        common = CommonClock(hooks, lambda key, data, known=facts: known.decide(SharedValue(key, False, data)).data)  # type: ignore[misc]
        with hooks.active():
            assert common.read(sys._getframe()) == pytest.approx(wall() + delay[0], abs=day / 2)
        saved, facts = add_downtime([*facts], day), SharedValues()
        for fact in saved:
            facts.decide(fact)
        delay[0] += day


def test_a_timeout_does_not_shrink_on_a_peer_that_is_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    facts, delay = SharedValues(), [0.0]
    monkeypatch.setattr(clock, "_monotonic", lambda real=time.monotonic: real() + delay[0])
    for is_behind in (False, True):
        hooks = TorchHooks(lambda: Logging({}), HostGroup())
        with (
            hooks.active(),
            CommonClock(hooks, lambda key, data: facts.decide(SharedValue(key, False, data)).data).active(),
        ):
            assert time.time() > 0
            delay[0] += 5000 * is_behind
            deadline = time.time() + 1000
            assert not is_behind or time.time() < deadline


def test_a_loop_that_waits_sends_few_messages() -> None:
    keys, communicator = list[int](), Logging({})
    hooks = TorchHooks(lambda: communicator, HostGroup())

    def agree(key: int, data: bytes) -> bytes:
        keys.append(key)
        return data

    with hooks.active(), CommonClock(hooks, agree).active():
        assert all(time.time() > 0 for _ in range(100))
        holder: Any = type("Holder", (), {"now": pickle.loads(pickle.dumps(time.time))})
        assert holder().now()
    communicator.link.close()
    assert len(set(keys)) == len(keys) == 2 + 16  # the downtime, the jobs and the first readings


def test_a_peer_whose_partners_are_idle_only_logs_its_readings(monkeypatch: pytest.MonkeyPatch) -> None:
    log, facts = dict[Position, LogEntry](), SharedValues()
    monkeypatch.setattr(DaemonLink, "is_due", lambda *_, **__: False)
    first = readings(log, facts, is_alone=True)
    assert all(fact.key < TRANSIENT for fact in facts)
    assert readings(log, facts, is_up_to_date=False)[:3] == first[:3]


def test_readings_do_not_fill_the_memory_for_facts() -> None:
    facts = SharedValues()
    for key in (1, *range(TRANSIENT, TRANSIENT + 2 * NUM_TRANSIENT)):
        facts.decide(SharedValue(key, False, b"value"))
    assert [1 in facts, TRANSIENT in facts, len([*facts])] == [True, False, 1 + NUM_TRANSIENT]


@pytest.mark.parametrize("data", [b"", pack_seconds(float("nan")), pack_seconds(1e308)])
def test_an_invalid_time_from_a_peer_is_ignored(data: bytes) -> None:
    hooks = TorchHooks(lambda: Logging({}), HostGroup())
    with hooks.active():
        assert CommonClock(hooks, lambda *_: data).read(sys._getframe()) == pytest.approx(time.time(), abs=3600)


def test_the_public_clock_works_without_a_cluster() -> None:
    assert time.time() <= grapevine.clock() <= time.time()


SCRIPT = """
import sys, time, torch, grapevine
from torch import nn

class Net(nn.Linear):
    def forward(self, x):
        time.sleep(0.004 * len(x))
        return super().forward(x)

torch.manual_seed(0)
model = Net(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
start = time.monotonic()
time.sleep(0.2 * int(sys.argv[1]))
for step in range(10):
    optimizer.zero_grad()
    model(torch.randn(16, 4)).square().mean().backward()
    optimizer.param_groups[0]["lr"] = 0.1 / (1 + time.monotonic() - start)
    optimizer.step()
    print("step", step, optimizer.param_groups[0]["lr"], grapevine.clock(), flush=True)
"""


@pytest.mark.slow
def test_a_learning_rate_by_elapsed_time_is_the_same_on_all_peers(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    machine("run", "--local", "2", "--log-dir", "logs", "train.py", "{peer}").finish()
    outputs = [(tmp_path / f"logs/peer-{number}.log").read_text() for number in range(2)]
    first, second = (re.findall(r"^step .*", output, re.MULTILINE) for output in outputs)
    assert len(first) == 10
    assert second == first[: max(len(second), 2)]  # the second process ends early if sharding does not pay
    assert "left the cluster" not in outputs[0]
