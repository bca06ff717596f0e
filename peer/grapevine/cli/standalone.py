"""`grapevine peer`: run one peer of a cluster on this host. The peer ends by itself, and writes its own report and model."""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from rich.console import Console

from grapevine.assembly.parts import reported_task_options
from grapevine.balancing.gossip_advice import rate_advice
from grapevine.daemon.base_peer import BoundPorts
from grapevine.launch.addresses import page_address
from grapevine.launch.slots.graph_of_run import with_graph_of_run
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.restarts import Restarts
from grapevine.launch.slots.start import Slot, configured_slot
from grapevine.members.validation import Validation
from grapevine.monitoring.report.divergence import is_suspicious
from grapevine.monitoring.report.model_file import expected_bytes, pack_model
from grapevine.monitoring.report.trackers import check_tracker
from grapevine.monitoring.terminal.console import Reporter, results_text
from grapevine.monitoring.terminal.progress import RunProgress
from grapevine.monitoring.tracing import check_tracing
from grapevine.options.config import Config
from grapevine.system.event_loop import Background, IsCancelled, Signals, first_of, run_loop
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import configure_logs
from grapevine.system.own_process import exit_at_once
from grapevine.system.stopping import detached, exit_after_sigterm
from grapevine.system.user_errors import describe_error
from grapevine.tasks.launch.results import Results, loss_of, make_evaluator
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.validation.evaluation import pause_after
from grapevine.training.task import TaskError

#: How many seconds the peer waits before it sends its next values to an experiment tracker.
TRACK_SECONDS: Final = 1.0
#: How long the peer waits for the checkpoint disk to record the end of the run.
NOTE_SECONDS: Final = 30.0
#: Seconds between two lines with the progress.
PROGRESS_SECONDS: Final = 10.0
#: Receives the addresses of all peers by id, as soon as this peer listens.
OnListening = Callable[[Mapping[int, str]], None]


def run_standalone(config: Config, console: Console) -> None:
    """Run the peer of `grapevine peer`. Raise Fatal or ConfigError."""
    slot, reporter = configured_slot(config), Reporter(console)
    with reporter.until_interrupted():
        try:
            run_loop(run_peer(slot, reporter))
        except Fatal as fatal:
            if fatal.code is not ExitCode.REFUSED or (adopted := run_loop(with_graph_of_run(slot))) is None:
                raise
            reporter.emit(f"peer {slot.number}: the run has --topology {adopted.config.topology}; using it too", "said")
            run_loop(run_peer(adopted, reporter))


async def run_peer(slot: Slot, reporter: Reporter, on_listening: OnListening = lambda addresses: None) -> None:
    """Run a peer until it reaches a limit or the target loss, or receives a signal. Write its report and model, even after an error.

    Raises:
        ConfigError: If an option is invalid.
        Fatal: If the run fails.
        KeyboardInterrupt: If the user interrupts the peer while it loads its data.
    """
    configure_logs(slot.config.log_format, slot.config.log_level, slot.config.peer)
    check_tracing(slot.config)
    check_tracker(slot.config)
    restarts = Restarts(slot.config, slot.number)
    if restarts.has_ended():
        without = "" if slot.config.resume == "auto" else " without --resume"
        advice = f"to continue it, set a higher limit{without}; for a new run, add --run with a new name"
        reporter.emit(f"peer {slot.number}: the run has ended; {advice}", "ended")
        return
    with Results(restarts.config(), reporter) as results:
        report, has_resumed = await _run(
            slot._replace(config=results.peer_config), reporter, results, restarts, on_listening
        )
    reason = f" ({report['stop_reason']})" if results.fatal is None else ""  # an error is printed at the end
    own = f" ({report['rounds']} since this start)" if has_resumed else f" (it took part in {report['rounds']})"
    own = "" if report["rounds"] == report["round"] else own
    loss = "" if math.isnan(report["train_loss"]) else f"batch loss {report['train_loss']:.4f}, "
    reporter.emit(
        f"peer {report['peer']}: {report['round']} rounds{own}, {report['samples']} samples in {report['seconds']:.1f} s"
        f"{reason}; {loss}idle {report['idle_fraction']:.0%}",
        "summary",
        **{name: value for name, value in report.items() if name not in ("peer", "timeline", "plan", "validations")},
    )
    if report["test_loss"] is not None and not reporter.as_json:
        values = {"loss": report["test_loss"], "accuracy": report["test_accuracy"]}
        known = {name: value for name, value in values.items() if value is not None}
        reporter.emit(
            f"peer {report['peer']}: the final model has {results_text(known | report['metrics'] | known)}", "said"
        )
    results.announce()


async def _run(
    slot: Slot, reporter: Reporter, results: Results, restarts: Restarts, on_listening: OnListening
) -> tuple[dict[str, Any], bool]:
    """Run the peer until it stops, and write its results. Return the report, and whether the peer has continued an existing run."""

    async def announce(bound: BoundPorts) -> Mapping[int, str]:
        _announce(slot, bound, reporter)
        on_listening(addresses := slot.address_book(bound.address))
        return addresses

    # The peer first loads its data on this thread. Only an exception can interrupt the loading, so ctrl-C must raise one.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with ExitStack() as signals:
        make = partial(TaskPeer, on_replica=lambda seen: _track_validation(seen, results, "replica/"))
        async with open_peer(slot, make, TaskPeer.prepare) as peer:
            if slot.config.save is not None:
                results.reserve(expected_bytes(peer.replica))
            # Only now, because a peer with the threads of a tracker could not fork its trainer.
            results.connect(slot.number)
            results.explain_missing_model()
            signals.enter_context(Signals(peer.request_stop, lambda: exit_at_once(ExitCode.INTERRUPTED)))
            exit_after_sigterm(peer.stop_seconds)
            peer.validator.listeners.append(results.add_validation)
            peer.on_start.append(restarts.note_start)
            plan = peer.parts.algorithm.state.plan
            reporter.show_memory(peer.parts.memory)  # before a join, which can take long
            peer.on_start.append(lambda: reporter.show_plan(plan))
            peer.on_start.append(lambda: _announce_training(peer, reporter))
            watching = asyncio.gather(_track(peer, results), _show_progress(peer, reporter), _watch_loss(peer, results))
            try:
                summary = await peer.run(announce)
            except Fatal as fatal:
                if not peer.seconds():
                    raise
                results.fatal, summary = fatal, peer.summary()
            finally:
                watching.cancel()
                await asyncio.gather(watching, return_exceptions=True)
        if error := peer.split.message if peer.split else peer.missing_sites:
            results.fatal = results.fatal or Fatal(ExitCode.INCOMPLETE, error)
        if (outcome := peer.outcome) is not None and outcome.target_loss:
            results.seconds_to_target = outcome.seconds
        if peer.seconds() or outcome is not None:
            facts = _describe_model(peer, summary.as_dict(), reporter)
            await asyncio.to_thread(_save_model, peer, results, facts)
        has_model = outcome is not None or peer.has_own_limit
        if results.fatal is None and has_model:
            await _check_final_loss(peer, results, reporter)
        final = await _validate_final(peer, results, reporter) if results.fatal is None and has_model else None
        results.best = await asyncio.to_thread(peer.validator.best_model.described)
        report = {
            **summary.as_dict(),
            "seconds_to_target": results.seconds_to_target,
            "error": None,
            "test_loss": final and final.loss,
            "test_accuracy": final and final.accuracy,
            "metrics": dict(final.metrics) if final else {},
            "best": results.best,
            "validations": [seen.as_dict() for seen in results.validations],
            "task_options": reported_task_options(slot.config),
            "plan": plan.as_dict(),
        }
        if results.fatal is not None:
            report["error"] = report["stop_reason"] = results.fatal.message
        # After an interrupted end or a failed write of the model, the same command resumes at the limit, and computes the mean.
        has_diverged = results.fatal is not None and results.fatal.code is ExitCode.NONFINITE
        has_ended = outcome is not None or peer.has_own_limit or (peer.has_reached_limit and has_diverged)
        if has_ended and not results.has_write_failed:
            await asyncio.wait([detached(restarts.note_end, results.fatal)], timeout=NOTE_SECONDS)
        if has_diverged and slot.config.checkpoint is not None:
            advice = "the checkpoints may hold the diverged model; to start from scratch, add --run with a new name"
            reporter.emit(advice, "said", style="yellow")
        if results.fatal is None:
            _advise(peer, reporter)
        for message in peer.fault_watch.summary():
            reporter.emit(message, "said", style="red")
        await asyncio.to_thread(results.write_report, report)
    return report, bool(peer.resumed)


def _save_model(peer: TaskPeer, results: Results, facts: Mapping[str, object]) -> None:
    try:
        peer.load_final_state()
    except TaskError as error:
        results.fatal = results.fatal or Fatal(ExitCode.TASK, f"peer {peer.peer}: {error}")
    results.save_model(peer.final_model()[0], facts, partial(pack_model, results.config, peer.replica))


def _advise(peer: TaskPeer, reporter: Reporter) -> None:
    """Print what limits the speedup of gossip."""
    config, outcome = peer.config, peer.outcome
    num_batches = outcome.samples / (outcome.rounds * config.batch_size) if outcome and outcome.rounds else 1.0
    corrects = bool(peer.parts.algorithm.state.plan.correct_drift)
    rate = rate_advice(num_batches, config.model_dump(), peer.totals.slow_edge(peer.peer), corrects_drift=corrects)
    for message in filter(None, (peer.edge_advice(), rate)):
        reporter.emit(message, "said")


def _describe_model(peer: TaskPeer, report: Mapping[str, Any], reporter: Reporter) -> dict[str, object]:
    """Print which model this peer has, and return the metadata of its file."""
    if (outcome := peer.outcome) is not None:
        kind = "part" if peer.split else "final"
        owner = "its part of the run" if peer.split and not peer.split.is_averaged else "the run"
        peers = f"{outcome.num_peers} peer{'s' * (outcome.num_peers != 1)}"
        reporter.emit(f"peer {peer.peer} has the final model of {owner}, from {peers}", "said", style="dim")
        totals = {"contributors": outcome.num_peers, "rounds": outcome.rounds, "samples": outcome.samples}
        return {"model": kind, "peer": peer.peer, **totals}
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
        evaluator = make_evaluator(config, peer.replica)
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
    validate = partial(peer.validator.validate_final, peer.final_model()[0], *counts)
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
        _track_validation(seen, results)
        return seen
    if config.monitor:
        results.fatal = error
    else:
        reporter.emit(f"the final model has no results on the test set: {error.message}", "said", style="yellow")
    return None


def _track_validation(seen: Validation, results: Results, prefix: str = "") -> None:
    results.track_test(seen.loss, seen.accuracy, dict(seen.metrics), seen.round, prefix)


def _longest_pause(config: Config) -> float:
    """Return after how many seconds without progress an evaluation counts as hung."""
    return max(config.round_timeout, config.start_timeout)


def _announce(slot: Slot, bound: BoundPorts, reporter: Reporter) -> None:
    config, port = slot.config, bound.metrics_port
    metrics = f", metrics on port {port}" if port > 0 else ""
    page = page_address(config.listen, port, slot.keyring, config.page) if port > 0 else None
    waiting = "; waiting for the other peers" if config.peers > 1 or slot.number else ""
    reporter.emit(
        f"peer {slot.number} listens on {bound.address}{metrics}{waiting}",
        "listening",
        style="dim",
        address=bound.address,
        metrics_port=port,
        page=page,
    )
    if page is not None and not reporter.as_json:
        reporter.console.print(f"page of peer {slot.number}: {page}", style="dim")


def _announce_training(peer: TaskPeer, reporter: Reporter) -> None:
    ready, peers = peer.num_ready(), peer.control.coordination.members.num_slots
    who = f"all {peers} peers are ready" if ready == peers else f"{ready} of {peers} peers are ready"
    resumed = f"; it continues in {peer.resumed}" if peer.resumed else ""
    reporter.emit(f"peer {peer.peer}: {who if peers > 1 else 'ready'}, training{resumed}", "training", style="dim")


async def _show_progress(peer: TaskPeer, reporter: Reporter) -> None:
    """Print the round, the epoch and the time left every PROGRESS_SECONDS."""
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        if peer.state == "training":
            now = peer.status()
            progress = RunProgress.of([now], peer.config)
            loss = [] if math.isnan(now.train_loss) else [f"batch loss {now.train_loss:.4f}"]
            line = ", ".join([f"peer {peer.peer}: round {now.round}", *loss, *progress.words(peer.config)])
            facts = {"round": now.round, "batch_loss": now.train_loss, **progress._asdict()}
            reporter.emit(line, "peer-progress", **facts)


async def _track(peer: TaskPeer, results: Results) -> None:
    """Send the loss and other values of this peer to an experiment tracker, once a second."""
    while results.config.track is not None:
        await asyncio.sleep(TRACK_SECONDS)
        if peer.state == "training":
            now = peer.status()
            known = {"batch loss": now.train_loss, "samples": now.samples, "idle share": now.idle_fraction}
            results.track({**known, "seconds": now.seconds}, now.round)


async def _watch_loss(peer: TaskPeer, results: Results) -> None:
    """End the run when its model has reached the target. Stop the peer if the code of the task fails."""
    config, background = results.config, Background()
    if config.target_loss is None:
        return
    peer.health.watch("evaluation", background.current_work)
    try:
        evaluator = make_evaluator(config, peer.replica)
        elapsed = 0.0
        while True:
            await asyncio.sleep(config.eval_every)
            if peer.state != "training":
                continue
            began = time.monotonic()
            await peer.end.check_target(
                lambda model: background.run(partial(loss_of, evaluator, model)), peer.seconds()
            )
            before, elapsed = elapsed, time.monotonic() - began
            usual = min(before, elapsed)  # one wait for a lost peer must not cause a long pause
            await asyncio.sleep(pause_after(usual, usual, 0.0))
    except Exception as error:
        message = f"peer {peer.peer}: its model could not be evaluated: {describe_error(error)}"
        results.fatal = error if isinstance(error, Fatal) else Fatal(ExitCode.TASK, message)
        peer.request_stop("its model could not be evaluated", has_failed=True)
