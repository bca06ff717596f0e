"""`grapevine peer`: run one peer of a cluster on this host. The peer ends by itself, and writes its own report and model."""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

from rich.console import Console

from grapevine.assembly.parts import parameter_server_of
from grapevine.checkpoints.checkpoints import has_ended, record_end
from grapevine.daemon.peer import BoundPorts, Peer
from grapevine.launch.addresses import page_address
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot, configured_slot
from grapevine.launch.tasks.results import Results, loss_of, make_evaluator
from grapevine.monitoring.evaluation import pause_after
from grapevine.monitoring.report.trackers import check_tracker
from grapevine.monitoring.terminal.console import Reporter
from grapevine.monitoring.tracing import check_tracing
from grapevine.options.config import Config
from grapevine.system.event_loop import Background, Signals, run_loop
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import configure_logs
from grapevine.system.own_process import exit_at_once

#: How many seconds the peer waits before it sends its next values to an experiment tracker.
TRACK_SECONDS: Final = 1.0


def run_standalone(config: Config, console: Console) -> None:
    """Run the peer of `grapevine peer`. Raise Fatal or ConfigError."""
    slot, reporter = configured_slot(config), Reporter(console)
    with reporter.until_interrupted():
        run_loop(run_peer(slot, reporter))


async def run_peer(slot: Slot, reporter: Reporter) -> None:
    """Run a peer until it reaches a limit or the target loss, or receives a signal. Write its report and model, even after an error.

    Raises:
        ConfigError: If an option is invalid.
        Fatal: If the run fails.
        KeyboardInterrupt: If the user interrupts the peer while it loads its data.
    """
    configure_logs(slot.config.log_format, slot.config.log_level, slot.config.peer)
    check_tracing(slot.config)
    check_tracker(slot.config)
    if _has_ended(slot):
        advice = "to continue it, set a higher limit; for a new run, use --resume never"
        reporter.emit(f"peer {slot.number}: the run has ended; {advice}", "ended")
        return
    with Results(slot.config, reporter) as results:
        report, has_resumed = await _run(slot._replace(config=results.peer_config), reporter, results)
    reason = f" ({report['stop_reason']})" if results.fatal is None else ""  # an error is printed at the end
    own = f" ({report['rounds']} since this start)" if has_resumed else f" (it took part in {report['rounds']})"
    own = "" if report["rounds"] == report["round"] else own
    loss = "" if math.isnan(report["train_loss"]) else f"batch loss {report['train_loss']:.4f}, "
    reporter.emit(
        f"peer {report['peer']}: {report['round']} rounds{own}, {report['samples']} samples in {report['seconds']:.1f} s"
        f"{reason}; {loss}idle {report['idle_fraction']:.0%}",
        "summary",
        **{name: value for name, value in report.items() if name not in ("peer", "timeline")},
    )
    results.announce()


async def _run(slot: Slot, reporter: Reporter, results: Results) -> tuple[dict[str, Any], bool]:
    """Run the peer until it stops, and write its results. Return the report, and whether the peer has continued an existing run."""

    async def announce(bound: BoundPorts) -> Mapping[int, str]:
        _announce(slot, bound, reporter)
        return slot.address_book(bound.address)

    # The peer first loads its data on this thread. Only an exception can interrupt the loading, so ctrl-C must raise one.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with ExitStack() as signals:
        async with open_peer(slot, Peer) as host:
            results.prepare(host.task)
            # Only now, because a peer with the threads of a tracker could not fork its trainer.
            results.connect(slot.number)
            results.explain_missing_model()
            signals.enter_context(Signals(host.request_stop, lambda: exit_at_once(ExitCode.INTERRUPTED)))
            host.on_start.append(lambda: _announce_training(host, reporter))
            watching = asyncio.gather(_track(host, results), _watch_loss(host, results))
            try:
                summary = await host.run(announce)
            except Fatal as fatal:
                if not host.seconds():
                    raise
                results.fatal, summary = fatal, host.summary()
            finally:
                watching.cancel()
                await asyncio.gather(watching, return_exceptions=True)
        if host.split is not None:
            results.fatal = results.fatal or Fatal(ExitCode.INCOMPLETE, host.split.sentence)
        report = {**summary.as_dict(), "seconds_to_target": results.seconds_to_target, "error": None}
        if results.fatal is not None:
            report["error"] = report["stop_reason"] = results.fatal.sentence
        if host.has_reached_limit or results.seconds_to_target is not None:
            _note_end(slot)
        for sentence in host.fault_watch.summary():
            reporter.emit(sentence, "said", style="red")
        if host.newer_peer is not None:
            old = f"peer {host.peer} has only an old model, from round {report['round']}; peer {host.newer_peer} has a newer one"
            reporter.emit(old, "old-model", style="yellow", round=report["round"], member=host.newer_peer)
        if host.seconds():
            facts = {name: report[name] for name in ("peer", "rounds", "samples")}
            if slot.config.method.shares_batches:  # the model also has the steps in which this peer took no part
                facts["rounds"] = report["round"]
            await asyncio.to_thread(results.save_model, host.task, *host.final_model(), facts)
        await asyncio.to_thread(results.write_report, report)
    return report, bool(host.resumed)


def _limits(config: Config) -> dict[str, Any]:
    """Return the name of the run and the options that can end it, such as `max_rounds`, by their names."""
    return {name: getattr(config, name) for name in ("run", "max_rounds", "max_samples", "max_seconds", "target_loss")}


def _has_ended(slot: Slot) -> bool:
    """Return whether the run has already reached its limits. Then this peer must not start again, because the others have stopped."""
    config = slot.config
    if config.checkpoint is None or config.resume != "auto":
        return False
    return has_ended(config.checkpoint, slot.number, _limits(config), parameter_server_of(config))


def _note_end(slot: Slot) -> None:
    """Record in the checkpoint folder that the run reached its limits, so that a restarted peer exits at once."""
    if slot.config.checkpoint is not None:
        with suppress(OSError):  # without this note, a peer that starts again waits for the others until its time-out
            record_end(slot.config.checkpoint, slot.number, _limits(slot.config))


def _announce(slot: Slot, bound: BoundPorts, reporter: Reporter) -> None:
    config, port = slot.config, bound.metrics_port
    metrics = f", metrics on port {port}" if port > 0 else ""
    page = page_address(config.listen, port, slot.keyring, config.page) if port > 0 else None
    reporter.emit(
        f"peer {slot.number} listens on {bound.address}{metrics}; waiting for the other peers",
        "listening",
        style="dim",
        address=bound.address,
        metrics_port=port,
        page=page,
    )
    if page is not None and not reporter.as_json:
        reporter.console.print(f"page of peer {slot.number}: {page}", style="dim")


def _announce_training(host: Peer, reporter: Reporter) -> None:
    ready, peers = host.num_ready(), host.control.coordination.members.num_slots
    who = f"all {peers} peers are ready" if ready == peers else f"{ready} of {peers} peers are ready"
    resumed = f"; it continues in {host.resumed}" if host.resumed else ""
    reporter.emit(f"peer {host.peer}: {who}, training{resumed}", "training", style="dim")


async def _track(host: Peer, results: Results) -> None:
    """Send the loss and other values of this peer to an experiment tracker, once a second."""
    while results.config.track is not None:
        await asyncio.sleep(TRACK_SECONDS)
        if host.state == "training":
            now = host.status()
            known = {"batch loss": now.train_loss, "samples": now.samples, "idle share": now.idle_fraction}
            results.track({**known, "seconds": now.seconds}, now.round)


async def _watch_loss(host: Peer, results: Results) -> None:
    """Stop the peer when the loss of its own model has reached the target, or if the code of the task fails."""
    config, background = results.config, Background()
    if config.target_loss is None:
        return
    try:
        evaluator = await background.run(lambda _: make_evaluator(config, host.task))
        while True:
            await asyncio.sleep(config.eval_every)
            if host.state != "training":
                continue
            began, seconds = time.monotonic(), host.seconds()
            _, model = await host.snapshot()
            if reached := results.check_target(await background.run(partial(loss_of, evaluator, model)), seconds):
                host.request_stop(reached, is_complete=True)
                return
            elapsed = time.monotonic() - began
            await asyncio.sleep(pause_after(elapsed, elapsed, 0.0))
    except Exception as error:
        sentence = f"peer {host.peer}: its model could not be evaluated: {type(error).__name__}: {error}"
        results.fatal = error if isinstance(error, Fatal) else Fatal(ExitCode.TASK, sentence)
        host.request_stop("its model could not be evaluated", has_failed=True)
