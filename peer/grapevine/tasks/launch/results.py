"""The results of a task, for `up`, `peer` and `join`: the target loss, the experiment tracker, the final model and the report.

With `run`, the script itself decides when it ends, and what it writes."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from grapevine.members.validation import History, Validation
from grapevine.monitoring.report.divergence import Lowest, collapsed, diverged, divergence, has_collapsed
from grapevine.monitoring.report.model_file import (
    OPTION,
    ModelFile,
    NotSaved,
    Pack,
    PackedModel,
    SourceLost,
    has_finite_values,
    open_model_file,
)
from grapevine.monitoring.report.report import open_report, write_report
from grapevine.monitoring.report.trackers import CLOSE_SECONDS, Tracker, open_tracker, with_distinct_names
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.output import OutputFile
from grapevine.system.stopping import SLOW_DISK_BYTES
from grapevine.system.user_errors import describe_error
from grapevine.training.evaluate import Cancelled, Evaluates, Evaluator
from grapevine.training.model.replica import Replica

#: How long the final save may take, besides the time for the disk. The task's `saved_state` shows no progress, and may be slow.
SAVE_SECONDS: Final = 1800.0


class Results:
    """The results of a run or of one peer, and the files for them.

    The constructor opens the files, so that an invalid path is reported at once, and raises ConfigError. Use this object in a `with` block.

    Attributes:
        peer_config: The peers' options, including the model path that their web pages show.
        fatal: The error that ended the run.
        seconds_to_target: After how many seconds of training the target loss was reached.
        model_path: Path of the saved model.
        has_write_failed: Whether an error has prevented saving the model.
        validations: The periodic validations of the run's model.
        best: The report's entry for the best model, until it is printed.
        last_step: The highest step of the tracked values.
    """

    def __init__(self, config: Config, reporter: Reporter) -> None:
        self.config = config
        self.fatal: Fatal | None = None
        self.seconds_to_target: float | None = None
        self._is_state_dict = True
        self.model_path: Path | None = None
        self.has_write_failed = False
        self.validations = History()
        self.best: Mapping[str, Any] | None = None
        self.last_step = 0
        self._reporter = reporter
        self._report_path: Path | None = None
        self._why_no_model = ""
        self._tracker: Tracker | None = None
        self._lock = threading.Lock()
        with ExitStack() as opened:
            self._report_file = opened.enter_context(open_report(config) or nullcontext())
            try:
                self._model_file = open_model_file(config)
            except NotSaved as reason:
                self._model_file, self._why_no_model = None, str(reason)
            if self._model_file is not None:
                opened.callback(self._model_file.close)
            self._opened = opened.pop_all()
        self.peer_config = config.model_copy(update={"save": self._model_file and self._model_file.path})

    def __enter__(self) -> Results:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self, seconds: float = CLOSE_SECONDS) -> None:
        """Close the files.

        Args:
            seconds: How long the tracker may need for its last values.
        """
        with self._opened:
            if self._tracker is not None:
                with suppress(KeyboardInterrupt):  # the user does not want to wait for it
                    self._tracker.close(seconds)

    def reserve(self, num_bytes: int) -> None:
        """Reserve the space for the model on the disk. Raise ConfigError."""
        if self._model_file is not None:
            self._model_file.reserve(num_bytes)

    def connect(self, peer: int | None = None) -> None:
        """Connect to the tracker.

        Args:
            peer: The id of this peer, or None for a whole cluster.

        Raises:
            ConfigError: The tracker's library is missing or failed.
        """
        self._tracker = open_tracker(self.config, peer)

    def track(self, values: Mapping[str, float | None], step: int) -> None:
        """Send values to the tracker, if there is one."""
        self.last_step = max(self.last_step, step)
        if self._tracker is not None:
            self._tracker.log(values, step)

    def add_validation(self, seen: Validation) -> None:
        """Record a validation of the run's model for the report, the terminal and the tracker."""
        self.validations.add(seen)
        self._reporter.show_validation(seen)
        self.track_test(seen.loss, seen.accuracy, dict(seen.metrics), seen.round)

    def track_test(
        self, loss: float | None, accuracy: float | None, metrics: Mapping[str, float], step: int, prefix: str = ""
    ) -> None:
        """Send results on the test set to the tracker."""
        values = {"test loss": loss, "test accuracy": accuracy, **with_distinct_names(metrics)}
        self.track({prefix + name: value for name, value in values.items()}, step)

    def check_target(self, loss: float, seconds: float) -> str:
        """Return the stop reason if this loss, measured after `seconds` of training, reaches the target. Otherwise return ""."""
        target = self.config.target_loss
        if target is None or not loss <= target:  # the loss may be NaN
            return ""
        self.seconds_to_target = seconds
        return f"target loss {target:g} reached"

    def check_loss(self, loss: float, evaluator: Evaluates, cancelled: IsCancelled) -> None:
        """Fail the run if the loss of its final model shows that it has diverged. Raise Fatal if the code of the task fails."""
        with suppress(Cancelled), code_of_task():
            self.fatal = self.fatal or divergence(loss, lambda: evaluator.untrained_loss(cancelled))

    def check_collapse(
        self,
        lowest: Lowest,
        model: Tensor,
        test: tuple[float, float | None],
        evaluator: Evaluates,
        cancelled: IsCancelled,
    ) -> None:
        """Fail the run if its final model [d], with this test loss and accuracy, has collapsed. Raise Fatal if the task fails."""
        with suppress(Cancelled), code_of_task():
            losses = partial(evaluator.loss, model, cancelled), partial(evaluator.untrained_loss, cancelled)
            if self.fatal is None and has_collapsed(
                lowest, test, *losses, partial(evaluator.untrained_loss_now, cancelled)
            ):
                self.fatal = collapsed(lowest, test[0])

    def save_model(self, vector: Tensor, facts: Mapping[str, object], pack: Pack) -> None:
        """Write the final model, unless the user does not want it, or an earlier call has written it. `pack` returns the file's
        content for the model [d] and its metadata. Any thread may call this method."""
        if not has_finite_values(vector):
            self.fatal = self.fatal or diverged("the model has NaN or infinite values")
        if self._model_file is None or self.model_path is not None:
            return
        try:
            self._model_file.check(vector, facts)
            with self._lock:
                if self.model_path is not None:
                    return
                packed = write_model(self._model_file, vector, facts, pack)
                self.model_path, self._is_state_dict = self._model_file.path, packed.is_state_dict
            if packed.error:
                raise Fatal(ExitCode.TASK, packed.error)
        except NotSaved as reason:
            self._why_no_model = str(reason)
        except Fatal as error:
            self.fatal, self.has_write_failed = self.fatal or error, True

    def save_part(self, peer: int, vector: Tensor, pack: Pack) -> None:
        """Write the model of one part of a partitioned run beside the final model. `peer` is the lowest id in that part."""
        if self._model_file is None:
            return
        path = self._model_file.path.with_stem(f"{self._model_file.path.stem}-part-{peer}")
        try:
            with closing(ModelFile(OutputFile(OPTION, path))) as file:
                file.check(vector, {})
                write_model(file, vector, {}, pack)
        except (ConfigError, NotSaved, Fatal) as error:
            self._reporter.emit(str(error), "no-model", reason=str(error))
        else:
            self._reporter.emit(f"model of the part with peer {peer}: {path}", "model", style="dim", path=str(path))

    def write_report(self, report: dict[str, Any]) -> None:
        if self._report_file is None:
            return
        try:
            write_report(report, self._report_file)
            self._report_path = self._report_file.path
        except Fatal as error:
            self.fatal = self.fatal or error

    def explain_missing_model(self) -> None:
        """Print why the model is not saved, unless the user has seen the reason already."""
        reason, self._why_no_model = self._why_no_model, ""
        if reason:
            self._reporter.emit(reason, "no-model", reason=reason)

    def announce_best(self) -> None:
        """Print the best model, if there is one and the user has not seen it already."""
        best, self.best = self.best, None
        if best is not None:
            self._reporter.best_model(best, is_wanted=self._model_file is not None)

    def announce(self) -> None:
        """Print which files were written, after the summary of a run. If an error has ended the run, raise it."""
        self.announce_best()
        if (path := self._report_path) is not None:
            self._reporter.emit(f"report: {path}", "report", style="dim", path=str(path))
        if self.model_path is not None:
            self._reporter.model(self.model_path, is_state_dict=self._is_state_dict)
        else:
            self.explain_missing_model()
        if self.fatal is not None:
            raise self.fatal


def save_seconds(num_bytes: int) -> float:
    """Return after how long the saving of a model counts as hung."""
    return SAVE_SECONDS + num_bytes / SLOW_DISK_BYTES


def save_hangs(seconds: float) -> Fatal:
    return Fatal(
        ExitCode.TASK, f"the model was not saved within {seconds:.0f} s; check saved_state() of the task, and the disk"
    )


def write_model(file: ModelFile, vector: Tensor, facts: Mapping[str, object], pack: Pack) -> PackedModel:
    while True:
        with suppress(SourceLost):  # each peer is lost only once
            file.write(packed := pack(vector, facts))
            return packed


@contextmanager
def code_of_task(when: str = "a model was evaluated") -> Iterator[None]:
    """A context that converts each error to a Fatal which says that the task failed, and when."""
    try:
        yield
    except (Cancelled, Fatal):
        raise
    except (Exception, SystemExit) as error:
        raise Fatal(ExitCode.TASK, f"the task failed when {when}: {describe_error(error)}") from error


def make_evaluator(config: Config, replica: Replica) -> Evaluator:
    return Evaluator(replica, config.eval_samples, config.pass_samples)


def loss_of(evaluator: Evaluates, model: Tensor, cancelled: IsCancelled) -> float:
    """Return the loss of a model [d]. Raise Fatal if the code of the task fails."""
    with code_of_task():
        return evaluator.loss(model, cancelled)
