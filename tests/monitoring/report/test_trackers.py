"""Tests that the training continues without delay if an experiment tracker fails or hangs, and how trackers are started. The tests replace
the libraries of the trackers."""

import sys
import threading
from collections.abc import Mapping
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from grapevine.members.validation import Validation
from grapevine.monitoring.report.trackers import Adapter, Tracker, open_tracker, with_distinct_names
from grapevine.options.config import validated
from grapevine.system.exit_codes import ConfigError
from grapevine.tasks.launch import up
from grapevine.tasks.results import Results


class Broken:
    """An experiment tracker that does not work. fails: the method that raises an error, "log" or "close". If it is empty, `log` hangs."""

    def __init__(self, fails: str) -> None:
        self._fails = fails
        self.released = threading.Event()

    def log(self, values: Mapping[str, float], step: int) -> None:
        if self._fails == "log":
            raise OSError("no connection")
        if not self._fails:
            self.released.wait()

    def close(self) -> None:
        raise OSError("no connection")


@pytest.mark.parametrize("fails", ["log", "close", ""])
def test_a_broken_tracker_does_not_delay_the_training(fails: str, caplog: pytest.LogCaptureFixture) -> None:
    broken = Broken(fails)
    tracker = Tracker(Adapter(broken.log, broken.close))
    for step in range(2000):
        tracker.log({"loss": 1.0}, step)
    tracker.close(seconds=0.5)
    tracker.close()
    broken.released.set()  # a call that waits for the hanging tracker never gets here
    tracker._thread.join(timeout=60)  # otherwise its warning would appear in the next test
    assert caplog.messages[-1] == "the experiment tracker failed: no connection"


def test_a_refused_value_costs_no_other_one(caplog: pytest.LogCaptureFixture) -> None:
    written: list[tuple[str, int]] = []

    def write(values: dict[str, float], step: int) -> None:
        if "bad" in values or step == 1:
            raise ValueError("refused")
        written.extend((name, step) for name in values)

    close = Mock()
    tracker = Tracker(Adapter(write, close))
    for step in range(4):
        tracker.log({"bad": 0.0, "loss": 1.0}, step)
    tracker.close()
    assert written == [("loss", 0), ("loss", 2), ("loss", 3)]
    assert caplog.messages == [f"the experiment tracker did not take '{name}': refused" for name in ("bad", "loss")]
    close.assert_called_once()


def test_mlflow_gets_a_different_valid_name_for_each_metric(monkeypatch: pytest.MonkeyPatch) -> None:
    library = Mock(get_tracking_uri=lambda: "file:///mlruns")
    monkeypatch.setitem(sys.modules, "mlflow", library)
    tracker = open_tracker(validated({"track": "mlflow"}))
    assert tracker is not None
    tracker.log({"recall@5": 1, "recall_at_5": 2, "val/loss": 3, "val": 4, "../F1 [%]": 5, "top@1": 6}, 0)
    tracker.log({"recall@5": 7}, 1)
    tracker.close()
    assert [call.args[0] for call in library.log_metrics.call_args_list] == [
        {"recall_at_5_2": 1, "recall_at_5": 2, "val_loss_2": 3, "val": 4, "_/F1 ___": 5, "top_at_1": 6},
        {"recall_at_5_2": 7},
    ]


def test_a_metric_of_the_task_replaces_no_value_of_grapevine() -> None:
    metrics = {"samples": 1.0, "metric samples": 2.0, "test loss": 3.0, "BLEU": 4.0}
    assert with_distinct_names(metrics) == {
        "metric metric samples": 1,
        "metric samples": 2,
        "metric test loss": 3,
        "BLEU": 4,
    }


def test_variables_of_wandb_name_its_project_and_run(monkeypatch: pytest.MonkeyPatch) -> None:
    runs = []

    def init(**given: str) -> SimpleNamespace:
        runs.append((given["project"], given["name"]))
        return SimpleNamespace(finish=lambda: None)

    library = SimpleNamespace(init=init)
    monkeypatch.setitem(sys.modules, "wandb", library)
    config = validated({"track": "wandb", "run": "mine"})
    for variables in ({}, {"WANDB_PROJECT": "vision", "WANDB_NAME": "first"}):
        for name in ("WANDB_PROJECT", "WANDB_NAME"):
            monkeypatch.setenv(name, variables.get(name, ""))
        tracker = open_tracker(config)
        assert tracker is not None
        tracker.close()
    assert runs == [("grapevine", "mine"), ("vision", "first")]


def test_a_part_of_mlflow_is_not_enough_for_its_database(monkeypatch: pytest.MonkeyPatch) -> None:
    library = SimpleNamespace(get_tracking_uri=lambda: "sqlite:///mlflow.db")
    monkeypatch.setitem(sys.modules, "mlflow", library)
    monkeypatch.setitem(sys.modules, "sqlalchemy", None)
    with pytest.raises(ConfigError, match="needs the package sqlalchemy: pip install mlflow"):
        open_tracker(validated({"track": "mlflow"}))


async def test_up_connects_to_the_tracker_before_it_loads_the_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=Mock(side_effect=OSError("not logged in"))))
    monkeypatch.setattr(f"{up.__name__}.Launcher.spawn", lambda *_, **__: pytest.fail("the data are loaded"))
    with (
        Results(validated({"track": "wandb", "save": "none"}), Mock()) as results,
        pytest.raises(ConfigError, match="--track wandb: not logged in"),
    ):
        await up.LocalRun(results, MagicMock()).run()


def test_a_simulation_needs_no_tracker(monkeypatch: pytest.MonkeyPatch) -> None:
    """GRAPEVINE_TRACK may be set for all commands, but only those with real peers use it."""
    monkeypatch.setitem(sys.modules, "wandb", None)
    Results(validated({"track": "wandb", "save": "none"}), Mock()).close()


@pytest.mark.parametrize(("name", "steps"), [("wandb", [9, 9]), ("mlflow", [9, 7]), ("tensorboard", [9, 7])])
def test_only_wandb_gets_a_validation_at_a_later_step_than_its_model(
    name: str, steps: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[int] = []
    library = MagicMock()
    library.init().log = library.log_metrics = lambda values, step: seen.append(step)
    library.SummaryWriter().add_scalar = lambda key, value, step: seen.append(step)
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard" if name == "tensorboard" else name, library)
    monkeypatch.setitem(sys.modules, "sqlalchemy", library)
    with Results(validated({"track": name, "save": "none"}), Mock()) as results:
        results.connect()
        results.track({"train loss": 1.0}, 9)
        results.add_validation(Validation(1, 0, "mean", 7, 70, 1.0, 0.5, None))
    assert seen == steps
