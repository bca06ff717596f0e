"""The results of a task, for `up`, `peer` and `join`: the target loss, the experiment tracker, the final model and the report.

With `run`, the script itself decides when it ends, and what it writes."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from grapevine.members.validation import History, Validation
from grapevine.monitoring.report.divergence import diverged, divergence
from grapevine.monitoring.report.model_file import (
    OPTION,
    STATE_DICT,
    ModelFile,
    NotSaved,
    Pack,
    has_finite_values,
    open_model_file,
)
from grapevine.monitoring.report.report import open_report, write_report
from grapevine.monitoring.report.trackers import CLOSE_SECONDS, Tracker, open_tracker, with_distinct_names
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config
from grapevine.system.event_loop import IsCancelled
from grapevine.system.exit_codes import ExitCode, Fatal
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

    Args:
        is_held: Whether the launcher has chosen and locked the file of `--save` for this process.

    Attributes:
        peer_config: The peers' options, with the chosen path of the model.
        fatal: The error that ended the run.
        seconds_to_target: After how many seconds of training the target loss was reached.
        model_path: Path of the saved model.
        is_state_dict: Whether that file has the model's `state_dict()`.
        why_no_model: Why it was not saved.
        spare_path: If set, this file gets the `state_dict()` unless the saved one has it.
        has_write_failed: Whether an error has prevented saving the model.
        validations: The periodic validations of the run's model.
        best: The report's entry for the best model, until it is printed.
    """

    def __init__(self, config: Config, reporter: Reporter, *, is_held: bool = False) -> None:
        self.config = config
        self.fatal: Fatal | None = None
        self.seconds_to_target: float | None = None
        self.is_state_dict = True
        self.model_path: Path | None = None
        self.spare_path: Path | None = None
        self.has_write_failed = False
        self.validations = History()
        self.best: Mapping[str, Any] | None = None
        self._reporter = reporter
        self._report_path: Path | None = None
        self.why_no_model = ""
        self._tracker: Tracker | None = None
        with ExitStack() as opened:
            self._report_file = opened.enter_context(open_report(config) or nullcontext())
            if is_held and config.save is not None:
                self._model_file: ModelFile | None = ModelFile(OutputFile(OPTION, config.save, is_held=True))
            else:
                self._model_file = None if is_held else open_model_file(config)
            if self._model_file is not None:
                opened.callback(self._model_file.close)
            self._opened = opened.pop_all()
        self.peer_config = config.model_copy(update={"save": self._model_file and self._model_file.path})

    @property
    def error(self) -> str | None:
        return None if self.fatal is None else self.fatal.message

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
        if self._tracker is not None:
            self._tracker.log(values, step)

    def add_validation(self, seen: Validation) -> None:
        """Record a validation of the run's model for the report, the terminal and the tracker."""
        self.validations.add(seen)
        self._reporter.show_validation(seen, self.config)
        self.track_validation(seen)

    def track_validation(self, seen: Validation, prefix: str = "") -> None:
        """Send results on the test set to the tracker."""
        values = {"test loss": seen.loss, "test accuracy": seen.accuracy, **with_distinct_names(dict(seen.metrics))}
        self.track({prefix + name: value for name, value in values.items()}, seen.round)

    def check_target(self, loss: float, seconds: float) -> None:
        """Record whether this loss, measured after `seconds` of training, reaches the target."""
        if self.config.target_loss is not None and loss <= self.config.target_loss:
            self.seconds_to_target = seconds

    def check_loss(self, loss: float, evaluator: Evaluates, cancelled: IsCancelled) -> None:
        """Fail the run if the loss of its final model shows that it has diverged. Raise Fatal if the code of the task fails."""
        with suppress(Cancelled), code_of_task():
            self.fatal = self.fatal or divergence(loss, lambda: evaluator.untrained_loss(cancelled))

    def save_model(self, vector: Tensor, facts: Mapping[str, object], pack: Pack) -> None:
        """Write the final model, unless the user does not want it. `pack` returns the file's content for the model [d] and its metadata."""
        if not has_finite_values(vector):
            self.fatal = self.fatal or diverged("the model has NaN or infinite values")
        try:
            if (file := self._model_file) is not None:
                file.check(vector, facts)
                file.write(packed := pack(vector, facts))
                self.model_path, self.is_state_dict = file.path, packed.is_state_dict
                if packed.error:
                    raise Fatal(ExitCode.TASK, packed.error)
            if self.spare_path is not None and self.state_dict_path() is None:
                with closing(ModelFile(OutputFile(OPTION, self.spare_path))) as spare:
                    spare.check(vector, facts)
                    spare.write(pack(vector, {**facts, STATE_DICT: True}))
        except NotSaved as reason:
            self.why_no_model = str(reason)
        except Fatal as error:
            self.fatal, self.has_write_failed = self.fatal or error, True

    def state_dict_path(self) -> Path | None:
        """Return a written file with the `state_dict()` of the final model."""
        paths = self.model_path if self.is_state_dict else None, self.spare_path
        return next((path.absolute() for path in paths if path is not None and path.is_file()), None)

    def write_report(self, report: dict[str, Any]) -> None:
        if self._report_file is None:
            return
        try:
            write_report(report, self._report_file)
            self._report_path = self._report_file.path
        except Fatal as error:
            self.fatal = self.fatal or error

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
            self._reporter.model(self.model_path, is_state_dict=self.is_state_dict)
        elif self.why_no_model:
            self._reporter.emit(self.why_no_model, "no-model", reason=self.why_no_model)
        if self.fatal is not None:
            raise self.fatal


def save_seconds(num_bytes: int) -> float:
    """Return after how long the saving of a model counts as hung."""
    return SAVE_SECONDS + num_bytes / SLOW_DISK_BYTES


@contextmanager
def code_of_task(when: str = "a model was evaluated") -> Iterator[None]:
    """A context that converts each error to a Fatal which says that the task failed, and when."""
    try:
        yield
    except Cancelled, Fatal:
        raise
    except (Exception, SystemExit) as error:
        raise Fatal(ExitCode.TASK, f"the task failed when {when}: {describe_error(error)}") from error


def make_evaluator(config: Config, replica: Replica) -> Evaluator:
    return Evaluator(replica, config.eval_samples, config.pass_samples)


def loss_of(evaluator: Evaluates, model: Tensor, cancelled: IsCancelled) -> float:
    """Return the loss of a model [d]. Raise Fatal if the code of the task fails."""
    with code_of_task():
        return evaluator.loss(model, cancelled)
