"""Records the run of a standalone peer, concludes it (tasks/conclusion.py), and writes its report."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from grapevine.assembly.parts import reported_task_options
from grapevine.balancing.gossip_advice import scaling_advice
from grapevine.checkpoints.notes import Ending
from grapevine.launch.slots.restarts import Restarts
from grapevine.launch.slots.sleepers import keep_out_sleepers, remember_sleepers
from grapevine.monitoring.report.divergence import has_stopped_improving
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.monitoring.terminal.console import Reporter
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.stopping import detached
from grapevine.tasks.conclusion import Conclusion
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.results import Results

#: How long the peer waits for the checkpoint disk to record the end of the run.
NOTE_SECONDS: Final = 30.0


def follow_run(peer: TaskPeer, restarts: Restarts) -> None:
    """Keep out the sleepers of earlier runs, and let the peer record its start and its end. Call this before it runs."""

    def note_start() -> None:
        restarts.note_start()
        if peer.ending is None:
            restarts.forget_ending()

    def note_ending(ending: Ending) -> None:
        detached(restarts.note_ending, ending, peer.limits.applied)
        detached(remember_sleepers, peer.sleepers())

    keep_out_sleepers(peer.identity.run_id)
    peer.on_start.insert(0, note_start)  # a later function may end the training
    peer.on_ending.append(note_ending)


async def conclude(
    peer: TaskPeer, summary: PeerSummary, results: Results, restarts: Restarts, reporter: Reporter
) -> dict[str, Any]:
    """Write the model and the report of a peer that has left its run. Return the report. An error is stored in `results.fatal`."""
    if error := peer.split.message if peer.split else peer.missing_sites:
        results.fatal = results.fatal or Fatal(ExitCode.INCOMPLETE, error)
    conclusion, outcome = Conclusion(peer, results), peer.outcome
    result, has_model = conclusion.result, outcome is not None or peer.has_own_limit
    await conclusion.save()
    _announce_model(peer, result.facts, reporter)
    if outcome is not None and outcome.num_peers > 1 and result.path and not results.has_write_failed:
        # No checkpoint has this mean, so a restart must not replace its file.
        await asyncio.wait([detached(restarts.note_end, results.fatal, peer.limits.applied)], timeout=NOTE_SECONDS)
    if has_model:
        await conclusion.evaluate()
    for message in result.warnings:
        reporter.emit(message, "said", style="yellow")
    results.best = result.best
    missing = () if outcome is None else outcome.missing
    report = {
        **summary.as_dict(),
        "seconds_to_target": results.seconds_to_target,
        "error": None,
        "model": result.facts.get("model"),
        "model_round": result.facts.get("rounds"),
        "missing_sites": [
            {"peer": each.site, "cause": each.cause or "returned", "steps": each.steps} for each in missing
        ],
        **result.test_results(),
        "validations": [seen.as_dict() for seen in results.validations],
        "task_options": reported_task_options(peer.config),
        "plan": peer.parts.algorithm.state.plan.as_dict(),
    }
    if results.fatal is not None:
        report["error"] = report["stop_reason"] = results.fatal.message
    # After an interrupted end or a failed write of the model, the same command resumes at the limit, and computes the mean.
    has_diverged = results.fatal is not None and results.fatal.code is ExitCode.NONFINITE
    if (has_model or (peer.has_reached_limit and has_diverged)) and not results.has_write_failed:
        reached = peer.limits.own.lowest(peer.limits.applied)
        await asyncio.wait([detached(restarts.note_end, results.fatal, reached)], timeout=NOTE_SECONDS)
    if results.fatal is None:
        _advise(peer, report, reporter)
    absences = [each.message(has_ended=True) for each in missing if peer.end.is_allowed(each)]
    for message in (*peer.fault_watch.summary(), *absences):
        reporter.emit(message, "said", style="red")
    await asyncio.to_thread(results.write_report, report)
    result.publish(peer, results.error)
    return report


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


def _announce_model(peer: TaskPeer, facts: Mapping[str, Any], reporter: Reporter) -> None:
    """Print which model this peer has, given the metadata of its file."""
    rounds = facts.get("rounds")
    if (count := facts.get("contributors")) and facts["model"] != "replica":
        is_part = not peer.split.is_averaged if peer.split else facts["model"] == "part"
        owner = "its part of the run" if is_part else "the run"
        peers = f"{count} peer{'s' * (count != 1)}"
        reporter.emit(f"peer {peer.peer} has the final model of {owner}, from {peers}", "said", style="dim")
    elif facts and peer.newer_peer is not None:
        old = f"peer {peer.peer} has only an old model, from round {rounds}; peer {peer.newer_peer} has a newer one"
        reporter.emit(old, "old-model", style="yellow", round=rounds, member=peer.newer_peer)
    elif rounds:
        own = f"peer {peer.peer} has only its own replica, from round {rounds}, and not the final model of the run"
        reporter.emit(own, "said", style="yellow")
