"""Tests how a script finds its progress and its device, and how its daemon estimates the time left."""

import io
import math
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from tqdm import tqdm  # type: ignore[import-untyped]

from grapevine.scripts.runtime import progress
from grapevine.scripts.runtime.patching import outside_compiler
from grapevine.sites.channel.messages import ProgressReport
from grapevine.sites.core.device_names import device_name
from grapevine.sites.daemon.time_left import TimeLeft
from tests.scripts.machines import Start


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[ProgressReport]]:
    """Return a list that gets a report after each step of an optimizer."""
    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.0)
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # its thread would outlive the test
    found: list[ProgressReport] = []
    with register_optimizer_step_post_hook(outside_compiler(progress.ProgressReporter(found.append).after_step)):
        yield found


def step() -> None:
    torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.1).step()


def bar(total: int, **options: bool) -> Iterator[int]:
    steps: Iterable[int] = tqdm(range(total), file=io.StringIO(), mininterval=0, miniters=1, **options)
    return iter(steps)


def test_the_bar_of_an_epoch_divides_the_bar_of_the_epochs(reports: list[ProgressReport]) -> None:
    for _ in bar(2):
        for _ in bar(4):
            step()
    assert reports == [ProgressReport("cpu", "tqdm bar", done / 8) for done in range(8)]


def test_bars_that_are_full_disabled_or_endless_show_no_progress(reports: list[ProgressReport]) -> None:
    with tqdm(total=3, initial=3, file=io.StringIO()), tqdm(file=io.StringIO()):
        for _ in bar(1, disable=True):
            step()
    assert reports == [ProgressReport("cpu")]


def test_the_running_engine_counts_and_not_its_bar(
    reports: list[ProgressReport], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine that has not run has no numbers, and reading them raises an error."""

    class Engine:
        def __init__(self, iteration: int, max_epochs: int | None) -> None:
            self.state = SimpleNamespace(iteration=iteration, max_epochs=max_epochs, epoch_length=10)

    class Derived(Engine):
        pass

    monkeypatch.setattr(progress, "FRAMEWORKS", progress.FRAMEWORKS[-1:])
    monkeypatch.setitem(sys.modules, "ignite.engine", SimpleNamespace(Engine=Engine))
    engines = [Engine(0, None), Engine(10, 1), Derived(15, 2)]
    for _ in bar(1):
        step()
    engines.pop()
    step()
    assert reports == [ProgressReport("cpu", "Ignite", 0.75), ProgressReport("cpu")]


def test_a_gpu_has_its_number_on_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "NVIDIA A100")
    assert device_name.__wrapped__(torch.device("cuda:1")) == "cuda:5 NVIDIA A100"


def test_the_time_left_falls_between_changes_but_not_while_the_training_stands_still() -> None:
    left = TimeLeft()
    left.add(0.1, 100.0)
    assert math.isnan(left.seconds(100.0))
    left.add(0.1, 105.0)
    left.add(0.2, 110.0)
    assert [left.seconds(now) for now in (110.0, 114.0, 500.0)] == pytest.approx([80, 76, 70])
    left.add(0.0, 600.0)
    assert math.isnan(left.seconds(600.0)), "another training has begun"


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the compiler itself
def test_a_compiled_step_reports_too(reports: list[ProgressReport]) -> None:
    parameter = torch.nn.Parameter(torch.zeros(1))
    parameter.grad = torch.ones(1)
    compiled = torch.compile(torch.optim.SGD([parameter], 0.1).step, backend="eager")
    for _ in bar(4):
        compiled()
    assert [each.fraction for each in reports] == [0, 0.25, 0.5, 0.75]


HOOK = """
from torch.optim.optimizer import register_optimizer_step_post_hook
from grapevine.scripts.runtime import progress

progress.REPORT_SECONDS = 0.0
report = progress.ProgressReporter(lambda advanced: print("\\nPROGRESS", advanced.counter, advanced.fraction))
register_optimizer_step_post_hook(report.after_step)
"""


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.parametrize(
    ("script", "counter"), [("trainer_accumulation", "Trainer"), ("lightning_module", "Lightning")]
)
def test_a_framework_without_a_bar_has_a_progress(script: str, counter: str, machine: Start, tmp_path: Path) -> None:
    folder = Path(__file__).with_name("programs")
    source = (folder / f"{script}.py").read_text()
    (tmp_path / "train.py").write_text(f"import sys\nsys.path.append({str(folder)!r})\n{HOOK}\n{source}")
    found = re.findall(r"^PROGRESS (\w*) (\S+)", machine("train.py", PAUSE="0").finish(), re.MULTILINE)
    assert {name for name, _ in found} == {counter}
    expected = [number / len(found) for number in range(len(found))]
    assert [float(fraction) for _, fraction in found] == pytest.approx(expected, abs=0.99 / len(found))
