"""`grapevine peer`: run one peer of a cluster on this host. The peer ends by itself, and writes its own report and model."""

import asyncio
import gc
import math
import signal
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from rich.console import Console

from grapevine.cli.hosting import print_invitation
from grapevine.cli.peer_results import conclude, follow_run
from grapevine.cli.rescue import rescue
from grapevine.daemon.base_peer import BoundPorts
from grapevine.daemon.joining import NewerState, Restart
from grapevine.launch.addresses import page_address, page_listen
from grapevine.launch.slots.graph_of_run import with_graph_of_run
from grapevine.launch.slots.open_run import OpenRun, check_growth, opens_run
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.restarts import Restarts
from grapevine.launch.slots.start import Slot, configured_slot
from grapevine.members.limits import LENGTHS
from grapevine.monitoring.report.model_file import expected_bytes
from grapevine.monitoring.report.trackers import check_tracker
from grapevine.monitoring.terminal.console import Reporter, results_text
from grapevine.monitoring.terminal.progress import BestProgress, RunProgress
from grapevine.monitoring.tracing import check_tracing
from grapevine.options.config import AUTO, Config
from grapevine.security.keyring import shared_with_user
from grapevine.system.event_loop import handling_stops, run_loop
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import configure_logs
from grapevine.system.own_process import exit_at_once
from grapevine.system.stopping import exit_after_sigterm
from grapevine.tasks.device_choice import with_default_device
from grapevine.tasks.loss_watch import watch_loss
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.results import Results
from grapevine.wire.gossip_pb2 import STATE_RESTING

#: How many seconds the peer waits before it sends its next values to an experiment tracker.
TRACK_SECONDS: Final = 1.0
#: Seconds between two lines with the progress.
PROGRESS_SECONDS: Final = 10.0
#: Receives the addresses of all peers by id, as soon as this peer listens.
OnListening = Callable[[Mapping[int, str]], None]


def run_standalone(config: Config, console: Console) -> None:
    """Run the peer of `grapevine peer`. Raise Fatal or ConfigError."""
    reporter = Reporter(console)
    if opens_run(config):
        hosted = OpenRun(config)
        with reporter.until_interrupted(), shared_with_user(hosted.slot.keyring):
            run_loop(run_peer(hosted.slot, reporter, hosted=hosted))
        return
    slot = configured_slot(config)
    with reporter.until_interrupted():
        try:
            run_loop(run_peer(slot, reporter))
        except Fatal as fatal:
            if fatal.code is not ExitCode.REFUSED or (adopted := run_loop(with_graph_of_run(slot))) is None:
                raise
            reporter.emit(f"peer {slot.number}: the run has --topology {adopted.config.topology}; using it too", "said")
            run_loop(run_peer(adopted, reporter))


async def run_peer(
    slot: Slot, reporter: Reporter, on_listening: OnListening = lambda addresses: None, *, hosted: OpenRun | None = None
) -> None:
    """Run a peer until it reaches a limit or the target loss, or receives a signal. Write its report and model, even after an error.

    Args:
        hosted: The open run whose host this peer is.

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
        has_length = any(getattr(slot.config, name) for name in LENGTHS)
        limit = "a higher limit" if has_length else "a limit such as --max-epochs"
        advice = f"to continue it, set {limit}{without}; for a new run, add --run with a new name"
        reporter.emit(f"peer {slot.number}: the run has ended; {advice}", "ended")
        if hosted is not None:
            hosted.forget()
        return
    config, restart = with_default_device(restarts.config()), None
    while True:
        try:
            with Results(config, reporter) as results:
                slot = slot._replace(config=results.peer_config)
                report, has_resumed = await _run(slot, reporter, results, restarts, on_listening, hosted, restart)
            break
        except NewerState as newer:
            reporter.emit(f"{newer.message}; continuing from it", "newer-state", style="yellow")
            slot, restart = slot._replace(addresses={**slot.addresses, **newer.restart.addresses}), newer.restart
        gc.collect()  # the earlier model must free the device
    if hosted is not None and (report["model"] == "final" or (restarts.ending and results.fatal is None)):
        hosted.forget()
    results.announce_best()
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
        unfinished = "the model" if config.peers == 1 and not report["peer"] else "its replica"
        model = "the final model" if report["model"] == "final" else unfinished
        values_text = results_text(known | report["metrics"] | known)
        reporter.emit(f"peer {report['peer']}: {model} has {values_text} (round {report['model_round']})", "said")
    rescue(results, reporter)
    results.announce()


async def _run(
    slot: Slot,
    reporter: Reporter,
    results: Results,
    restarts: Restarts,
    on_listening: OnListening,
    hosted: OpenRun | None,
    restart: Restart | None = None,
) -> tuple[dict[str, Any], bool]:
    """Run the peer until it stops, and write its results. Return the report, and whether the peer has continued an existing run."""

    async def announce(bound: BoundPorts) -> Mapping[int, str]:
        _announce(slot, bound, reporter)
        if hosted is not None:
            print_invitation(hosted, reporter)
        on_listening(addresses := slot.address_book(bound.address))
        return addresses

    # The peer first loads its data on this thread. Only an exception can interrupt the loading, so ctrl-C must raise one.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with ExitStack() as signals:
        was_alone = restarts.ending is not None and restarts.ending.num_peers == 1
        make = partial(
            TaskPeer,
            former=slot.addresses.keys() - {0} if hosted and not was_alone else (),
            ending=restarts.ending,
            can_restart=True,
            restart=restart,
            on_replica=lambda seen: results.track_validation(seen, "replica/"),
        )
        async with open_peer(slot, make, TaskPeer.prepare) as peer:
            follow_run(peer, restarts)
            if hosted is not None:
                check_growth(peer.config, peer.schedule, "set --peers and --peer")
                hosted.keep_id(peer.identity.run_id, is_resumed=not restarts.begins_anew)
            if slot.config.save is not None:
                results.reserve(expected_bytes(peer.replica))
            # Only now, because a peer with the threads of a tracker could not fork its trainer.
            results.connect(slot.number)
            signals.enter_context(handling_stops(peer.request_stop, lambda: exit_at_once(ExitCode.INTERRUPTED)))
            exit_after_sigterm(peer.stop_seconds)
            peer.validator.listeners.append(results.add_validation)
            plan = peer.parts.algorithm.state.plan
            if slot.config.device == AUTO:
                _announce_device(peer, reporter)
            reporter.show_memory(peer.parts.memory)  # before a join, which can take long
            peer.on_start.append(lambda: reporter.show_plan(plan))
            peer.on_start.append(lambda: _announce_training(peer, reporter))
            hosting = [_follow_members(hosted, peer, reporter)] if hosted else []
            watching = asyncio.gather(
                _track(peer, results), _show_progress(peer, reporter), _watch_loss(peer, results), *hosting
            )
            try:
                summary = await peer.run(announce)
            except Fatal as fatal:
                if not peer.seconds() or isinstance(fatal, NewerState):
                    raise
                results.fatal, summary = fatal, peer.summary()
            finally:
                watching.cancel()
                await asyncio.gather(watching, return_exceptions=True)
            report = await conclude(peer, summary, results, restarts, reporter)
    return report, bool(peer.resumed)


async def _follow_members(hosted: OpenRun, peer: TaskPeer, reporter: Reporter) -> None:
    await hosted.follow(peer.control.coordination.members, lambda text: reporter.emit(text, "said"))


def _announce(slot: Slot, bound: BoundPorts, reporter: Reporter) -> None:
    config, port = slot.config, bound.metrics_port
    metrics = f", metrics on port {port}" if port > 0 else ""
    listen = page_listen(config.listen, config.metrics_port)
    page = page_address(listen, port, None, config.page) if port > 0 else None
    waiting = "; waiting for the other peers" if config.peers > 1 else ""
    reporter.emit(
        f"peer {slot.number} listens on {bound.address}{metrics}{waiting}",
        "listening",
        style="dim",
        address=bound.address,
        metrics_port=port,
        page=page,
    )
    if page is not None and not reporter.as_json:
        page = page_address(listen, port, slot.keyring if reporter.is_watched else None, config.page)
        reporter.console.print(f"page of peer {slot.number}: {page}", style="dim")


def _announce_device(peer: TaskPeer, reporter: Reporter) -> None:
    device = peer.replica.device
    where = "the CPU" if device.type == "cpu" else f"{device}; --device chooses another device, such as cpu"
    reporter.emit(f"peer {peer.peer} computes on {where}", "said", style="dim")


def _announce_training(peer: TaskPeer, reporter: Reporter) -> None:
    ready, peers = peer.num_ready(), len({*range(peer.config.peers), *peer.control.coordination.members.held})
    who = f"all {peers} peers are ready" if ready == peers else f"{ready} of {peers} peers are ready"
    resumed = f"; it continues in {peer.resumed}" if peer.resumed else ""
    reporter.emit(f"peer {peer.peer}: {who if peers > 1 else 'ready'}, training{resumed}", "training", style="dim")


async def _show_progress(peer: TaskPeer, reporter: Reporter) -> None:
    """Print the round, the epoch, the time left and the best value every PROGRESS_SECONDS."""
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        if peer.state == "training":
            now = peer.status()
            progress, best = RunProgress.of([now], peer.config), BestProgress.of([now])
            loss = [] if math.isnan(now.train_loss) else [f"batch loss {now.train_loss:.4f}"]
            if now.state == STATE_RESTING:  # its own round and loss are old
                now.round, now.train_loss, loss = peer.run_counts[0], math.nan, ["idle"]
            words = *loss, *progress.words(peer.config), *best.words(peer.config)
            line = ", ".join([f"peer {peer.peer}: round {now.round}", *words])
            facts = {"round": now.round, "batch_loss": now.train_loss, **progress._asdict(), **best._asdict()}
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
    try:
        await watch_loss(peer)
    except Fatal as fatal:
        results.fatal = fatal
        peer.request_stop("its model could not be evaluated", has_failed=True)
