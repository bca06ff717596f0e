"""Tests the progress of a run as the terminal shows it."""

import io

import pytest

from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.terminal.console import LiteralConsole
from grapevine.monitoring.terminal.live import LiveView, ProgressView
from grapevine.monitoring.terminal.progress import BestProgress, ProgressRow, RunProgress, time_text
from grapevine.options.config import validated
from grapevine.wire.gossip_pb2 import STATE_RESTING, StatusReply

CONFIG = validated({"peers": 2, "max_epochs": 3})
SLOW = StatusReply(further={"epoch": 0.75, "progress": 0.25, "seconds_left": 210.0})
FAST = StatusReply(further={"epoch": 1.5, "progress": 0.5, "seconds_left": 70.0})


@pytest.mark.parametrize(("width", "filled"), [(50, 0), (80, 17), (140, 30)])
def test_the_bar_fits_one_line(width: int, filled: int) -> None:
    console = LiteralConsole(file=(output := io.StringIO()), width=width)
    console.print(ProgressRow(RunProgress.of([SLOW, None, FAST], CONFIG), CONFIG))
    (line,) = output.getvalue().splitlines()
    assert line.split() == ["━" * filled] * bool(filled) + "epoch 1.50/3 50% 1 min 10 s left".split()  # noqa: SIM905


def test_a_plain_line_has_the_epoch_and_the_time_left() -> None:
    view = ProgressView(LiteralConsole(file=(output := io.StringIO())), CONFIG)
    view.show([Observation(1.0, 5, 0.5, 0.0, 40)], [SLOW, FAST])
    assert "epoch 1.50/3  50%  1 min 10 s left" in output.getvalue()


def test_a_plain_line_has_the_batch_loss_until_the_model_is_evaluated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.monitoring.terminal.live.SILENT_SECONDS", 0.0)
    view = ProgressView(LiteralConsole(file=(output := io.StringIO())), CONFIG)
    view.ready("here")
    view.show([], [StatusReply(round=3, seconds=12.0, train_loss=loss) for loss in (2.0, 3.0, float("nan"))])
    assert output.getvalue().splitlines()[-1] == "   12.0 s  round      3  batch loss 2.5000"


def test_the_lines_have_the_round_of_the_run_and_do_not_go_backwards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.monitoring.terminal.live.SILENT_SECONDS", 0.0)
    view = ProgressView(LiteralConsole(file=(output := io.StringIO()), width=200), CONFIG)
    view.ready("here")
    idle = StatusReply(state=STATE_RESTING, round=61, seconds=26.0, train_loss=2.0, further={"gain": 1.5})
    view.show([], [idle, StatusReply(round=531, seconds=26.8, train_loss=0.5)])
    view.show([], [idle, None])
    view.show([Observation(26.6, 529, 0.4, 0.0, 40)], [idle, StatusReply(round=550, seconds=27.5)])
    view.show([Observation(29.0, 580, 0.3, 0.0, 40)], [idle, StatusReply(round=590, seconds=29.5)])
    view.show([Observation(32.0, 70, 1.9, 0.0, 40)], [StatusReply(round=72, seconds=32.1), None])
    assert [" ".join(line.split()).removesuffix(" idle 0%") for line in output.getvalue().splitlines()[1:]] == [
        "26.8 s round 531 batch loss 0.5000",
        "26.8 s round 531",
        "27.5 s round 550 loss 0.4000 in round 529",
        "29.0 s round 580 loss 0.3000",
        "the run continues with an older model, because no remaining peer has round 580",
        "32.0 s round 70 loss 1.9000",
    ]


def test_the_epoch_does_not_depend_on_which_peer_has_the_latest_time() -> None:
    later = StatusReply(further={"epoch": 1.4, "progress": 0.501})
    assert RunProgress.of([later, FAST], CONFIG).epoch == 1.5


def test_the_slowest_peer_counts_if_each_has_its_own_rounds() -> None:
    config = validated({"peers": 2, "algorithm": "ad-psgd", "max_rounds": 10})
    assert RunProgress.of([SLOW, FAST], config).words(config) == ["epoch 0.75", "25%", "3 min 30 s left"]


def test_long_times_are_in_hours() -> None:
    assert [*map(time_text, (0.2, 59.5, 7500))] == ["1 s", "1 min 0 s", "2 h 5 min"]


@pytest.mark.parametrize("kind", [ProgressView, LiveView])
def test_a_run_with_early_stopping_shows_its_best_value_and_its_patience(kind: type[ProgressView]) -> None:
    config = validated({"peers": 2, "max_epochs": 3, "early_stopping_patience": 10})
    old = {"best_value": 0.6, "best_round": 50, "patience_left": 1}
    new = {"best_value": 0.55, "best_round": 109, "patience_left": 7, "patience_seconds": 40}
    view = kind(console := LiteralConsole(file=(output := io.StringIO()), width=200), config)
    view.show(
        [Observation(1.0, 5, 0.5, 0.0, 40)], [StatusReply(further={**FAST.further, **each}) for each in (old, new)]
    )
    if isinstance(view, LiveView):
        console.print(view._live.renderable)
    assert "at most 1 min 10 s left" in output.getvalue()
    assert "best loss 0.5500 in round 109" in output.getvalue()
    assert "early stopping in 7 epochs (40 s) unless it improves" in output.getvalue()


def test_the_patience_counts_validations_with_eval_steps() -> None:
    config = validated({"monitor": "accuracy", "early_stopping_patience": 3, "eval_steps": 5})
    assert BestProgress(0.912, 5, 1).words(config) == [
        "best accuracy 91.2% in round 5",
        "early stopping in 1 validation unless it improves",
    ]
    assert BestProgress.of([FAST, None]).words(config) == []
