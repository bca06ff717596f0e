"""The results of a run that `grapevine.fit` has started. They include the report and the whole model, with any options."""

from pathlib import Path
from typing import Any

from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config
from grapevine.system.logs import plain
from grapevine.tasks.launch.fit_files import Outcome
from grapevine.tasks.results import Results


class FitResults(Results):
    """Also fills an `Outcome`. If the file of --save lacks the model's `state_dict()`, a file in the folder gets it."""

    def __init__(self, config: Config, reporter: Reporter, *, folder: Path, outcome: Outcome) -> None:
        super().__init__(config, reporter)
        self.spare_path, self._outcome = folder / "model", outcome

    def write_report(self, report: dict[str, Any]) -> None:
        super().write_report(report)
        self._outcome.report = plain(report)
        self._outcome.model_file = self.state_dict_path()
