"""Saves, checks and validates the model of a peer that has left its run. `peer`, `join`, `up` and `fit` all end with this.

Its `Result` is the only source for the terminal, the page, the report and the metadata of the file.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from grapevine.assembly.parts import has_sites
from grapevine.members.validation import Validation
from grapevine.monitoring.report.divergence import collapsed, is_suspicious
from grapevine.monitoring.report.earlier_models import RUN_ID
from grapevine.monitoring.report.model_file import pack_model
from grapevine.system.event_loop import Background, IsCancelled, first_of
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.results import Results, code_of_task, loss_of, save_seconds
from grapevine.training.task import TaskError


@dataclass
class Result:
    """The model with which a run has ended. All values fit into JSON, and unknown ones are None.

    Attributes:
        facts: The metadata of its file: `model`, `rounds`, `samples` and others. Empty if the peer has not trained.
        path: That file, once it is written.
        epochs: How far the run has trained.
        validation: Its results on the test set, as in the report's `validations`.
        best: The report's entry for the best model.
        sizes: `Evaluator.sizes`.
        warnings: Which checks have failed without failing the run.
    """

    facts: dict[str, Any] = field(default_factory=dict)
    path: str | None = None
    epochs: float | None = None
    train_loss: float | None = None
    validation: dict[str, Any] | None = None
    best: dict[str, Any] | None = None
    sizes: dict[str, int | None] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def test_results(self) -> dict[str, Any]:
        """Return these fields of the report."""
        seen = self.validation or {}
        return {
            "test_loss": seen.get("loss"),
            "test_accuracy": seen.get("accuracy"),
            "metrics": seen.get("metrics", {}),
            "best": self.best,
        }

    def publish(self, peer: TaskPeer, error: str | None) -> None:
        """Show this result on the page of a peer."""
        paths = {"model": self.path, "best_model": self.best and self.best["path"]}
        about: dict[str, Any] = {name: str(Path(path).absolute()) for name, path in paths.items() if path}
        about |= {"kind": self.facts.get("model"), "rounds": self.facts.get("rounds"), "epochs": self.epochs}
        if self.train_loss is not None and math.isfinite(self.train_loss):
            about["train_loss"] = self.train_loss
        seen = None if self.validation is None else Validation.from_dict(self.validation)
        peer.monitor.conclude(about, seen, self.best, error)


class Conclusion:
    """Call `save`, and then `evaluate`. Both fill `result`, and store errors in `results.fatal`."""

    def __init__(self, peer: TaskPeer, results: Results) -> None:
        self.result = Result()
        self._peer, self._results = peer, results

    async def save(self, **known: object) -> None:
        """Write the file. The `known` values that are not None replace the peer's own `Result.facts`."""
        peer, results, result = self._peer, self._results, self.result

        def write(_: IsCancelled) -> None:
            try:
                peer.load_final_state()
            except TaskError as error:
                results.fatal = results.fatal or Fatal(ExitCode.TASK, f"peer {peer.peer}: {error}")
            facts = result.facts | {RUN_ID: " ".join(map(str, sorted(peer.identity.run_id.tokens)))}
            results.save_model(peer.final_model()[0], facts, partial(pack_model, results.config, peer.replica))

        if peer.outcome is not None and peer.outcome.target_loss:
            results.seconds_to_target = peer.outcome.seconds
        if peer.seconds() or peer.outcome is not None:
            result.facts = self._facts() | {name: value for name, value in known.items() if value is not None}
            state = peer.parts.algorithm.state
            result.epochs = state.length.epochs(max(state.samples_clock, peer.outcome.samples if peer.outcome else 0))
            try:
                async with asyncio.timeout(seconds := save_seconds(peer.parts.model_bytes)):
                    await Background().run(write)
            except TimeoutError:
                why = f"the model was not saved within {seconds:.0f} s; check saved_state() of the task, and the disk"
                results.fatal, results.has_write_failed = results.fatal or Fatal(ExitCode.TASK, why), True
        result.path = None if results.model_path is None else str(results.model_path)
        result.best = await asyncio.to_thread(peer.validator.best_model.described)

    def _facts(self) -> dict[str, Any]:
        peer, outcome, split = self._peer, self._peer.outcome, self._peer.split
        if outcome is None or (split is not None and split.was_paused and len(split.part) == 1):
            own = peer.summary().as_dict()
            return {"model": "replica", "peer": peer.peer, "rounds": own["round"], "samples": own["samples"]}
        kind = "part" if split else "final"
        # After a restart, the peers that took part in the end may have left with another mean.
        if peer.ending is not None and outcome.num_peers < peer.ending.num_peers and not peer.end.has_one_model:
            kind = "replica" if outcome.num_peers == 1 else "part"
        facts = {"model": "stopped" if peer.end.is_stopped else kind, "peer": peer.peer}
        facts |= {"contributors": outcome.num_peers, "rounds": outcome.rounds, "samples": outcome.samples}
        if outcome.missing:
            facts["missing_sites"] = ",".join(str(each.site) for each in outcome.missing)
        return facts

    async def evaluate(self, *, needs_all: bool = False, has_failed: bool = False) -> None:
        """Evaluate the saved model once on each dataset, and check that it has neither diverged nor collapsed.

        Args:
            needs_all: Whether the report needs all values. Otherwise the training loss is computed only for a check, and a failed
                validation fails the run only with `--monitor`.
            has_failed: Whether another peer has failed the run, so that the model can't be the best one.
        """
        peer, results = self._peer, self._results
        if results.fatal is None:
            await self._check_loss(is_needed=needs_all)
        seen = None
        if results.fatal is None or needs_all:
            seen = await self._validate(is_required=needs_all or bool(results.config.monitor), has_failed=has_failed)
        if results.fatal is None and peer.outcome is not None and not peer.end.is_stopped:
            await self._check_collapse(seen)
        self.result.best = await asyncio.to_thread(peer.validator.best_model.described)

    async def _check_loss(self, *, is_needed: bool) -> None:
        """Evaluate the model on the training set if it may have reached the target or diverged."""
        peer, results, config = self._peer, self._results, self._results.config
        recent = peer.totals.train_loss if peer.outcome is None else peer.outcome.batch_loss
        is_required = bool(is_needed or config.target_loss or is_suspicious(recent))
        # BatchNorm, which has an integer buffer, keeps the batch loss small even if the model overflows in evaluation mode.
        may_be_hidden = bool(peer.final_model()[1]) and peer.peer != config.method.idle_peer
        if not is_needed and (results.seconds_to_target is not None or not (is_required or may_be_hidden)):
            return

        def check(cancelled: IsCancelled) -> None:
            evaluator = peer.make_evaluator()
            self.result.train_loss = loss = loss_of(evaluator, peer.final_model()[0], cancelled)
            if results.seconds_to_target is None:
                results.check_target(loss, peer.seconds())
            results.check_loss(loss, evaluator, cancelled)
            if is_needed:
                with code_of_task():
                    self.result.sizes = evaluator.sizes

        await self._run(check, "evaluation", "the model was not checked for divergence", is_required=is_required)

    async def _validate(self, *, is_required: bool, has_failed: bool) -> Validation | None:
        """Evaluate the model on the test set."""
        peer, outcome, config = self._peer, self._peer.outcome, self._results.config
        own = peer.runner.master.rounds, peer.parts.algorithm.state.samples_clock
        is_judged = not (peer.end.is_stopped and has_sites(config))  # another site's test set is not comparable
        is_of_run = outcome is not None and is_judged and not has_failed and self._results.fatal is None
        counts = own if outcome is None else outcome[:2]
        validate = partial(peer.validator.validate_final, peer.final_model()[0], *counts, is_of_run=is_of_run)
        warning = "the final model has no results on the test set"
        seen = await self._run(validate, "validation", warning, is_required=is_required)
        if seen is not None:
            self.result.validation = seen.as_dict()
            self._results.track_validation(seen)
        return seen

    async def _check_collapse(self, final: Validation | None) -> None:
        """Fail the run if its final model has lost most of the gain. With private data, one site has checked that for all."""
        peer, lowest = self._peer, self._peer.validator.good_model.lowest
        if lowest is None or peer.outcome is None:
            return
        if peer.outcome.has_collapsed:
            self._results.fatal = collapsed(lowest, None)
        elif final is not None and not has_sites(peer.config):
            check = partial(peer.validator.has_collapsed, peer.final_model()[0], final)
            if await self._run(check, "evaluation", "the model was not checked for a collapse", is_required=False):
                self._results.fatal = collapsed(lowest, final.loss)

    async def _run[T](
        self, work: Callable[[IsCancelled], T], name: str, warning: str, *, is_required: bool
    ) -> T | None:
        """Return the result of an evaluation. If it fails or hangs, return None, and fail the run or warn."""
        peer, background = self._peer, Background()
        longest_pause = max(peer.config.round_timeout, peer.config.start_timeout)
        try:
            return await first_of(background.run(work), background.until_hung(longest_pause))
        except TimeoutError:
            error = Fatal(ExitCode.TASK, f"peer {peer.peer}: the {name} of the final model hangs; check its data")
        except TaskError as failed:
            error = Fatal(ExitCode.TASK, f"peer {peer.peer}: {failed}")
        except Fatal as fatal:
            error = fatal
        if is_required:
            self._results.fatal = self._results.fatal or error
        else:
            self.result.warnings.append(f"{warning}: {error.message}")
        return None
