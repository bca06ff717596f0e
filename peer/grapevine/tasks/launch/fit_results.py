"""The results of a run that `grapevine.fit` has started. They include the report and the whole model, with any options."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from torch import Tensor

from grapevine.monitoring.report.model_file import OPTION, STATE_DICT, ModelFile, NotSaved, Pack
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config
from grapevine.system.exit_codes import Fatal
from grapevine.system.logs import plain
from grapevine.system.output import OutputFile
from grapevine.tasks.launch.fit_files import Outcome
from grapevine.tasks.launch.results import Results, write_model


class FitResults(Results):
    """Also fills an `Outcome`. If the file of --save lacks the model's `state_dict()`, a file in the folder gets it."""

    def __init__(self, config: Config, reporter: Reporter, *, folder: Path, outcome: Outcome) -> None:
        super().__init__(config, reporter)
        self._folder, self._outcome = folder, outcome

    def save_model(self, vector: Tensor, facts: Mapping[str, object], pack: Pack) -> None:
        super().save_model(vector, facts, pack)
        if self.model_path is not None and self._is_state_dict and self.model_path.is_file():
            self._outcome.model_file = self.model_path.absolute()
        elif self.fatal is None:
            try:
                with suppress(NotSaved), closing(ModelFile(OutputFile(OPTION, self._folder / "model"))) as file:
                    file.check(vector, facts)
                    write_model(file, vector, {**facts, STATE_DICT: True}, pack)
                    self._outcome.model_file = file.path
            except Fatal as error:
                self.fatal = error

    def write_report(self, report: dict[str, Any]) -> None:
        super().write_report(report)
        self._outcome.report = plain(report)
