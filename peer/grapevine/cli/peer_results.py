"""After the run of a standalone peer: saves, checks and validates its model, and writes its report."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from grapevine.assembly.parts import has_sites, reported_task_options
from grapevine.balancing.gossip_advice import scaling_advice
from grapevine.launch.slots.restarts import Restarts
from grapevine.members.outcome import Outcome
from grapevine.members.validation import Validation
from grapevine.monitoring.report.divergence import collapsed, has_stopped_improving, is_suspicious
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.monitoring.report.model_file import pack_model
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config
from grapevine.system.event_loop import Background, IsCancelled, first_of
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.stopping import detached
from grapevine.tasks.launch.results import Results, loss_of, save_hangs, save_seconds
from grapevine.tasks.peer import TaskPeer
from grapevine.training.task import TaskError

#: How long the peer waits for the checkpoint disk to record the end of the run.
NOTE_SECONDS: Final = 30.0


async def conclude(
    peer: TaskPeer, summary: PeerSummary, results: Results, restarts: Restarts, reporter: Reporter
) -> dict[str, Any]:
    """Write the model and the report of a peer that has left its run. Return the report. An error is stored in `results.fatal`."""
    if error := peer.split.message if peer.split else peer.missing_sites:
        results.fatal = results.fatal or Fatal(ExitCode.INCOMPLETE, error)
    if (outcome := peer.outcome) is not None and outcome.target_loss:
        results.seconds_to_target = outcome.seconds
    facts: dict[str, object] = {}
    if peer.seconds() or outcome is not None:
        facts = _describe_model(peer, summary.as_dict(), reporter)
        await _save_model(peer, results, facts)
    has_model = outcome is not None or peer.has_own_limit
    if results.fatal is None and has_model:
        await _check_final_loss(peer, results, reporter)
    final = await _validate_final(peer, results, reporter) if results.fatal is None and has_model else None
    if results.fatal is None and outcome is not None:
        await _check_collapse(peer, outcome, final, results, reporter)
    results.best = await asyncio.to_thread(peer.validator.best_model.described)
    missing = () if outcome is None else outcome.missing
    report = {
        **summary.as_dict(),
        "seconds_to_target": results.seconds_to_target,
        "error": None,
        "model": facts.get("model"),
        "missing_sites": [
            {"peer": each.site, "cause": each.cause or "returned", "steps": each.steps} for each in missing
        ],
        "test_loss": final and final.loss,
        "test_accuracy": final and final.accuracy,
        "metrics": dict(final.metrics) if final else {},
        "best": results.best,
        "validations": [seen.as_dict() for seen in results.validations],
        "task_options": reported_task_options(peer.config),
        "plan": peer.parts.algorithm.state.plan.as_dict(),
    }
    if results.fatal is not None:
        report["error"] = report["stop_reason"] = results.fatal.message
    # After an interrupted end or a failed write of the model, the same command resumes at the limit, and computes the mean.
    has_diverged = results.fatal is not None and results.fatal.code is ExitCode.NONFINITE
    if (has_model or (peer.has_reached_limit and has_diverged)) and not results.has_write_failed:
        await asyncio.wait([detached(restarts.note_end, results.fatal, peer.limits.applied)], timeout=NOTE_SECONDS)
    if results.fatal is None:
        _advise(peer, report, reporter)
    absences = [each.message(has_ended=True) for each in missing if peer.end.is_allowed(each)]
    for message in (*peer.fault_watch.summary(), *peer.code.summary(), *absences):
        reporter.emit(message, "said", style="red")
    await asyncio.to_thread(results.write_report, report)
    return report


async def _save_model(peer: TaskPeer, results: Results, facts: Mapping[str, object]) -> None:
    def save(_: IsCancelled) -> None:
        try:
            peer.load_final_state()
        except TaskError as error:
            results.fatal = results.fatal or Fatal(ExitCode.TASK, f"peer {peer.peer}: {error}")
        results.save_model(peer.final_model()[0], facts, partial(pack_model, results.config, peer.replica))

    try:
        async with asyncio.timeout(seconds := save_seconds(peer.parts.model_bytes)):
            await Background().run(save)
    except TimeoutError:
        results.fatal, results.has_write_failed = results.fatal or save_hangs(seconds), True


def _advise(peer: TaskPeer, report: Mapping[str, Any], reporter: Reporter) -> None:
    """Print what has limited the steps or the speedup of gossip."""
    config, outcome = peer.config, peer.outcome
    num_batches = outcome.samples / (outcome.rounds * config.batch_size) if outcome and outcome.rounds else 1.0
    if peer.parts.algorithm.state.plan.scale_lr:
        scale = report["mean_learning_rate_scale"]
        rate = f"the learning rate was scaled by {scale:.2f} on average" if round(scale, 2) > 1 else ""
    elif has_stopped_improving(report):
        rate = ""
    else:
        rate = scaling_advice(num_batches, config.model_dump(), peer.totals.slow_edge(peer.peer))
    for message in filter(None, (peer.fault_watch.shortened(), peer.edge_advice(), rate)):
        reporter.emit(message, "said")


def _describe_model(peer: TaskPeer, report: Mapping[str, Any], reporter: Reporter) -> dict[str, object]:
    """Print which model this peer has, and return the metadata of its file."""
    is_alone = peer.split is not None and peer.split.was_paused and len(peer.split.part) == 1
    if (outcome := peer.outcome) is not None and not is_alone:
        kind = "part" if peer.split else "final"
        owner = "its part of the run" if peer.split and not peer.split.is_averaged else "the run"
        peers = f"{outcome.num_peers} peer{'s' * (outcome.num_peers != 1)}"
        reporter.emit(f"peer {peer.peer} has the final model of {owner}, from {peers}", "said", style="dim")
        totals = {"contributors": outcome.num_peers, "rounds": outcome.rounds, "samples": outcome.samples}
        missing = {"missing_sites": ",".join(str(each.site) for each in outcome.missing)} if outcome.missing else {}
        return {"model": kind, "peer": peer.peer, **totals, **missing}
    if peer.newer_peer is not None:
        old = f"peer {peer.peer} has only an old model, from round {report['round']}; peer {peer.newer_peer} has a newer one"
        reporter.emit(old, "old-model", style="yellow", round=report["round"], member=peer.newer_peer)
    elif report["round"]:
        own = f"peer {peer.peer} has only its own replica, from round {report['round']}, and not the final model of the run"
        reporter.emit(own, "said", style="yellow")
    return {"model": "replica", "peer": peer.peer, "rounds": report["round"], "samples": report["samples"]}


async def _check_final_loss(peer: TaskPeer, results: Results, reporter: Reporter) -> None:
    """Evaluate the saved model if it may have reached the target or diverged."""
    config, outcome = results.config, peer.outcome
    recent = peer.totals.train_loss if outcome is None else outcome.batch_loss
    is_required = config.target_loss or is_suspicious(recent)
    # BatchNorm, which has an integer buffer, keeps the batch loss small even if the model overflows in evaluation mode.
    may_be_hidden = bool(peer.final_model()[1]) and peer.peer != config.method.idle_peer
    if results.seconds_to_target is not None or not (is_required or may_be_hidden):
        return

    def check(cancelled: IsCancelled) -> None:
        evaluator = peer.make_evaluator()
        loss = loss_of(evaluator, peer.final_model()[0], cancelled)
        results.check_target(loss, peer.seconds())
        results.check_loss(loss, evaluator, cancelled)

    background = Background()
    try:
        await first_of(background.run(check), background.until_hung(_longest_pause(config)))
    except TimeoutError:
        error = Fatal(ExitCode.TASK, f"peer {peer.peer}: the evaluation of the final model hangs; check its data")
    except Fatal as fatal:
        error = fatal
    else:
        return
    if is_required:
        results.fatal = error
    else:
        reporter.emit(f"the model was not checked for divergence: {error.message}", "said", style="yellow")


async def _validate_final(peer: TaskPeer, results: Results, reporter: Reporter) -> Validation | None:
    """Evaluate the final model on the test set. Only with `--monitor` does an error fail the run."""
    config, outcome, background = results.config, peer.outcome, Background()
    counts = (peer.runner.master.rounds, peer.parts.algorithm.state.samples_clock) if outcome is None else outcome[:2]
    validate = partial(peer.validator.validate_final, peer.final_model()[0], *counts, is_of_run=outcome is not None)
    try:
        seen = await first_of(background.run(validate), background.until_hung(_longest_pause(config)))
    except TimeoutError:
        error = Fatal(ExitCode.TASK, f"peer {peer.peer}: the validation of the final model hangs; check its data")
    except TaskError as failed:
        error = Fatal(ExitCode.TASK, f"peer {peer.peer}: {failed}")
    except Fatal as fatal:
        error = fatal
    else:
        assert seen is not None
        track_validation(seen, results)
        return seen
    if config.monitor:
        results.fatal = error
    else:
        reporter.emit(f"the final model has no results on the test set: {error.message}", "said", style="yellow")
    return None


async def _check_collapse(
    peer: TaskPeer, outcome: Outcome, final: Validation | None, results: Results, reporter: Reporter
) -> None:
    """Fail the run if its final model has lost most of the gain. With private data, one site has checked that for all."""
    validator, background = peer.validator, Background()
    if (lowest := validator.good_model.lowest) is None:
        return
    if outcome.has_collapsed:
        results.fatal = collapsed(lowest, None)
    elif final is not None and not has_sites(peer.config):
        check = partial(validator.has_collapsed, peer.final_model()[0], final)
        try:
            if await first_of(background.run(check), background.until_hung(_longest_pause(peer.config))):
                results.fatal = collapsed(lowest, final.loss)
        except (TimeoutError, TaskError) as error:
            reason = str(error) or "the evaluation hangs"
            reporter.emit(f"the model was not checked for a collapse: {reason}", "said", style="yellow")


def track_validation(seen: Validation, results: Results, prefix: str = "") -> None:
    results.track_test(seen.loss, seen.accuracy, dict(seen.metrics), seen.round, prefix)


def _longest_pause(config: Config) -> float:
    """Return after how many seconds without progress an evaluation counts as hung."""
    return max(config.round_timeout, config.start_timeout)
