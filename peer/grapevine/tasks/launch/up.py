"""Run a cluster on this host for `grapevine up`: start the peers, train, and write the report and the model.

The launcher has no task object. It asks a peer to evaluate and save (remote_replica.py).
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
import webbrowser
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn, TypeVar

import torch
from torch import Tensor

from grapevine.assembly.parts import (
    BAD_INPUT,
    make_real_scenario,
    make_schedule,
    make_stragglers,
    make_wire,
    parameter_server_of,
)
from grapevine.assembly.planning import plan_of
from grapevine.daemon.base_peer import STOP_REQUESTED
from grapevine.daemon.checkpointing import check_checkpoints
from grapevine.launch.addresses import address_here, check_page_ports, page_address
from grapevine.launch.slots.process import check_open_files
from grapevine.monitoring.report.divergence import Lowest
from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.report.report import Run, make_report, totals, with_data_shares
from grapevine.monitoring.terminal.live import ProgressView, describe, reason_of
from grapevine.monitoring.tracing import check_tracing
from grapevine.options.config import Config, peers_text
from grapevine.options.memory import MemoryNeed
from grapevine.options.plan import Choice, TrainingPlan, Workload
from grapevine.security.keyring import Keyring, new_keyring, shared_with_user
from grapevine.system.event_loop import Background, Interrupted, IsCancelled, Signals, first_of, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.own_process import exit_at_once
from grapevine.tasks.launch.launcher import Launcher
from grapevine.tasks.launch.observer import Observer
from grapevine.tasks.launch.remote_replica import RemoteReplica
from grapevine.tasks.launch.results import Results
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.tasks.task_end import COMPLETE
from grapevine.tasks.validation.evaluation import REQUESTED_SHARE, SHARE, pause_after
from grapevine.training.devices import device_of_peer
from grapevine.training.evaluate import Cancelled
from grapevine.training.loading import load_task_class
from grapevine.transport.client import PeerClient
from grapevine.wire.gossip_pb2 import STATE_TRAINING

T = TypeVar("T")
#: Browsers that run in the terminal, by their names in the standard library. They would cover the output of the command.
TEXT_BROWSERS: Final = {"www-browser", "links", "elinks", "lynx", "w3m"}
#: How many seconds pass between two requests for the status of a peer.
STATUS_SECONDS: Final = 0.5
#: A large cluster gets at most this many status requests per second in total, because its peers share the CPU with the launcher.
STATUSES_A_SECOND: Final = 24
#: The reason for the end of a run if all peers stopped by themselves, and not because the launcher stopped them.
LIMIT: Final = "the limit was reached"
#: The reason if the user has stopped the run.
INTERRUPTED: Final = "interrupted"
#: Seconds until the launcher prints why it is waiting. The interval doubles after each message.
LONG_WAIT: Final = 5.0
#: After the user has stopped the run, the evaluation of the final models ends after this many seconds.
FINAL_EVALUATION_SECONDS: Final = 5.0


def check(config: Config) -> None:
    """Validate the options, as far as that needs no task object. Raise Fatal if one is invalid."""
    try:
        check_page_ports(config.metrics_port, config.peers)
        check_tracing(config)
        schedule = make_schedule(config)
        check_open_files(max(len(schedule.links(0, peer)) for peer in range(config.peers)), config.peers)
        make_wire(config)
        make_stragglers(config, make_real_scenario(config))
        load_task_class(config.task)
        device_of_peer(config.device, 0)  # after the task, whose module may import the backend of the device
    except BAD_INPUT as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None


class LocalRun:
    """One run of `grapevine up`. The order of the methods is the order of the run: load, start, train, finish.

    Args:
        keyring: The secret or certificates of the cluster; None creates a new secret.
        open_page: Open the page of peer 0 in the browser.
        alone: Also train the single-machine baseline, and compare it with the cluster.
    """

    def __init__(
        self,
        results: Results,
        view: ProgressView,
        *,
        keyring: Keyring | None = None,
        open_page: bool = False,
        alone: bool = False,
    ) -> None:
        self.config = results.config
        self.results = results
        self.view = view
        self.launcher = Launcher(results.peer_config, keyring or new_keyring(), on_validation=results.add_validation)
        self.stop = asyncio.Event()
        self._open_page = open_page
        self._compares = alone
        self._alone: SingleMachine | None = None
        self._background = Background()
        self._save: Callable[[], None] = lambda: None  # writes the newest model without the peers

    # signals

    def request_stop(self, sign: str) -> None:
        self.view.show_status(f"stopping after {sign}; press ctrl-C again to exit immediately")
        self.stop.set()

    def end_at_once(self) -> None:
        """Kill all peers, save the newest model, and end this process."""
        self.launcher.kill()
        with suppress(Exception):
            self.view.__exit__(None, None, None)  # shows the cursor of the terminal again
            self._save()
            if self.results.model_path is not None:
                self.view.note(f"exited immediately; the newest model is in {self.results.model_path}")
            self.results.close(seconds=1.0)
        exit_at_once(ExitCode.INTERRUPTED)

    # load and start

    async def run(self) -> dict[str, Any]:
        """Run the cluster until it reaches the target loss or a limit, or until a signal or an error stops it. Write its model and its
        report, and return the report. Raise Fatal or Interrupted if the run ends before training."""
        config, launcher = self.config, self.launcher
        torch.set_num_threads(1)
        with Signals(self.request_stop, self.end_at_once), shared_with_user(launcher.keyring), self.view:
            await unless_stopped(self.stop, self._background.run(self._prepare))
            started_at = time.monotonic()
            await self._spawn(only_first=True)
            try:
                loading = self._show_wait(self._load(), lambda: f"loading the data of task {config.task}")
                num_elements = await unless_stopped(self.stop, loading)
                self.view.emit(describe(config), "start", style="dim", run=config.run, peers=config.peers)
                self.view.show_plan(self._plan())
                self.view.show_memory(MemoryNeed(*launcher.children[0].model["memory"]))
                self.results.explain_missing_model()
                self.view.show_status(f"starting {peers_text(config.peers)} ...")
                await self._spawn(only_first=False)
                report = await self._run_started(num_elements, started_at)
                for message in dict.fromkeys(each for child in launcher.children for each in child.code_warnings):
                    self.view.emit(message, "said", style="red")
                return report
            finally:
                await launcher.stop("the cluster is stopping")

    def _plan(self) -> TrainingPlan:
        """Return the plan of peer 0, with the sources of the options, which only the launcher has."""
        model = self.launcher.children[0].model
        decided = {} if model["chunks"] is None else {"chunks": Choice(*model["chunks"])}
        return plan_of(self.config, Workload(**model["workload"]), decided)

    async def _spawn(self, *, only_first: bool) -> None:
        spawning = self._background.run(partial(self.launcher.spawn, only_first=only_first))
        for child in await unless_stopped(self.stop, spawning):
            self.launcher.add(child)

    async def _run_started(self, num_elements: int, started_at: float) -> dict[str, Any]:
        """Train, stop the peers, and write the results, after the processes of the peers have been started."""
        config, launcher, results = self.config, self.launcher, self.results
        ready_at = await unless_stopped(self.stop, self._wait_until_training())
        mine = launcher.keyring.credentials()
        clients = [PeerClient(child.address, mine) for child in launcher.children]
        observer = Observer(launcher, clients, num_elements, ready_at)
        replica = RemoteReplica(launcher, partial(self._rank, observer))
        self._save = partial(self._save_without_peers, observer, replica)
        reason = await self.train(observer, replica)
        wall_seconds = time.monotonic() - ready_at
        if why_slow := reason_of(observer.statuses):
            self.view.note(why_slow)
        self.view.show_status("stopping the peers ...")
        running = launcher.running()
        await launcher.end_training(reason, is_complete=results.seconds_to_target is not None)
        # The models of the last evaluation may be old.
        if reason == INTERRUPTED and not observer.is_final:
            await observer.fetch(running)
        elif (
            results.fatal is not None
            and results.fatal.code in (ExitCode.TASK, ExitCode.CONFIG)
            and not observer.is_final
        ):
            await observer.fetch([child.peer for child in launcher.children if child.can_answer])
        results.fatal = fatal = results.fatal or _final_error(launcher)
        run = Run(
            config=config.model_copy(update={"lr": launcher.children[0].model["lr"]}),
            error=fatal.message if fatal is not None else None,
            seconds_to_target=results.seconds_to_target,
            wall_seconds=wall_seconds,
            start_seconds=ready_at - started_at,
            stop_reason=reason if fatal is not None else _stop_reason(reason, config, launcher),
            curve=observer.curve,
            summaries=launcher.summaries,
            models={},
            lost=launcher.lost(),
            alone=self._curve_alone(),
            final=observer.mean(),
            plan=self._plan(),
            remote=observer.final_models(),
            validations=results.validations,
            best=_best_of(launcher),
        )
        await asyncio.to_thread(self._save_model, run.final, replica)
        self._save = lambda: None
        try:
            report = await self._evaluated(run, replica)
        finally:
            await self._save_parts(observer, replica)
        if results.fatal is not None and results.fatal.code is ExitCode.NONFINITE:
            report["error"] = results.fatal.message
        results.best = report["best"]
        step = max(report["rounds"] or 0, results.last_step)  # `rounds` lacks those before a resume
        results.track_test(report["test_loss"], report["test_accuracy"], report["metrics"], step)
        results.write_report(report)
        return report

    def _prepare(self, _: IsCancelled) -> None:
        check(self.config)
        self.results.connect()

    async def _load(self) -> int:
        """Wait until peer 0 has loaded the task, and check what depends on its model. Return the size of the flattened model."""
        model = await self.launcher.load_first()

        def prepare(_: IsCancelled) -> None:
            check_checkpoints(self.config, model["fingerprint"])
            self.results.reserve(model["file_bytes"])
            if self._compares:
                self._alone = SingleMachine(self.config)

        try:
            await self._background.run(prepare)
        except BAD_INPUT as error:
            raise Fatal(ExitCode.CONFIG, str(error)) from None
        return int(model["elements"])

    def _rank(self, observer: Observer, peer: int) -> tuple[int, ...]:
        """Return a key that is greatest for the healthy peer whose local state has had the most updates."""
        child, status = self.launcher.children[peer], observer.statuses[peer] if observer.statuses else None
        is_healthy = peer in observer.answered or (observer.shares_batches and bool(child.progress))
        return (
            is_healthy,
            child.ended or status is not None,
            *(child.progress or (0, 0)),
            status.samples if status else 0,
        )

    async def _wait_until_training(self) -> float:
        """Wait until all peers train. Return the (monotonic) time at which the last peer began to train."""
        launcher, config = self.launcher, self.config

        def loaded() -> str:
            if config.peers == 1:
                return "the peer is loading its data"
            return f"{sum(bool(child.address) for child in launcher.children)} of {config.peers} peers have loaded their data"

        await self._show_wait(launcher.send_addresses(), loaded)
        self._show_page()
        ready_at = await self._show_wait(launcher.wait_until_ready(), lambda: "the peers are connecting to each other")
        if resumed := launcher.children[0].resumed:
            self.view.note(f"the run continues in {resumed}")
            self._alone = None  # the baseline can't continue an earlier run, so there is no comparison
        self.view.ready(address_here(launcher.children[0].address))
        return ready_at

    async def _show_wait(self, work: Coroutine[Any, Any, T], explain: Callable[[], str]) -> T:
        """Wait for `work`, and return its result. If this takes long, show the user regularly the reason, which `explain` returns."""
        began, working, pause = time.monotonic(), asyncio.ensure_future(work), LONG_WAIT
        try:
            while not (await asyncio.wait({working}, timeout=pause))[0]:
                seconds = time.monotonic() - began
                self.view.show_status(f"{explain()} ({seconds:.0f} s) ...")
                pause = seconds
            return working.result()
        finally:
            working.cancel()

    def _show_page(self) -> None:
        """Print the address of the web page of peer 0, and open the page in the browser if the user wants that."""
        port = self.launcher.children[0].metrics_port
        if port <= 0:
            return
        url = page_address(self.config.listen, port, self.launcher.keyring)
        self.view.note(f"page of peer 0: {url}")
        if self._open_page:
            why = "no browser could be opened; open the page yourself"
            open_in_browser(url, partial(asyncio.get_running_loop().call_soon_threadsafe, self.view.note, why))

    # train

    async def train(self, observer: Observer, replica: RemoteReplica) -> str:
        """Evaluate the mean model and refresh the statuses of the peers until the training ends. Return the reason for the report. An error
        is stored in the results and not raised, so that the run still writes its report."""
        try:
            return await unless_stopped(
                self.stop, first_of(self._observe(observer, replica), self._keep_statuses(observer))
            )
        except Interrupted:
            return INTERRUPTED
        except Fatal as fatal:
            self.results.fatal = fatal
            return fatal.message
        finally:
            await asyncio.gather(*(client.close() for client in observer.clients))

    async def _observe(self, observer: Observer, replica: RemoteReplica) -> str:
        config = self.config
        while True:
            self.launcher.check()
            finished = self._all_finished()
            has_ended = any(child.ended for child in self.launcher.children)
            if finished:
                await observer.refresh_statuses()
            began, busy = time.monotonic(), time.process_time() + replica.busy_seconds
            if not finished:
                await self._background.run(replica.back_up)
            seen = await observer.observe(replica, self._background, self.launcher.holders() if finished else ())
            if seen is None:
                if finished and observer.is_final:
                    return LIMIT
                await self.launcher.check_answering()
                continue
            self._show(observer)
            known = {"train loss": seen.loss, "consensus distance": seen.consensus_distance}
            self.results.track({**known, "samples": seen.samples, "seconds": seen.seconds}, int(seen.rounds))
            if self._alone is not None:
                self._alone.match_fastest(observer.statuses)
            if reached := self.results.check_target(seen.loss, seen.seconds):
                return reached
            if finished:
                return LIMIT
            if has_ended and any(status is not None and status.state == STATE_TRAINING for status in observer.statuses):
                self.launcher.release_ended()
            if self._alone is not None:
                await self._compare(partial(self._alone.train_until, seen.seconds))
            busy = time.process_time() + replica.busy_seconds - busy
            share = SHARE if config.target_loss is None else REQUESTED_SHARE
            pause = pause_after(time.monotonic() - began, busy, config.eval_every, share)
            await self.launcher.until(self._all_finished, pause)

    async def _compare(self, train: Callable[[IsCancelled], None]) -> None:
        """Train the single-machine baseline. If this fails, the run continues without the comparison. Raise Interrupted."""
        try:
            await unless_stopped(self.stop, self._background.run(train))
        except Fatal as failed:
            self._alone = None
            self.view.note(f"{failed.message}; the run continues without the comparison")

    async def _keep_statuses(self, observer: Observer) -> NoReturn:
        while True:
            await observer.refresh_statuses()
            self.launcher.check()  # `_observe` checks this too, but not while it evaluates a model, which may take long
            self._show(observer)
            await asyncio.sleep(max(STATUS_SECONDS, self.config.peers / STATUSES_A_SECOND))

    def _curve_alone(self) -> Sequence[Observation]:
        return self._alone.curve if self._alone is not None else ()

    def _show(self, observer: Observer) -> None:
        self.view.show(observer.curve, observer.statuses, self._curve_alone())

    def _all_finished(self) -> bool:
        """Return whether all running peers have finished their training. Silent peers are ignored, unless all are silent."""
        running = [child for child in self.launcher.children if not child.ended]
        awaited = [child for child in running if not child.is_silent] or running
        return all(child.has_final_model is not None for child in awaited)

    # finish

    def _save_without_peers(self, observer: Observer, replica: RemoteReplica) -> None:
        replica.cut_off()
        self._save_model(observer.mean(), replica)

    def _save_model(self, vector: Tensor | None, replica: RemoteReplica) -> None:
        """Write the newest model [d] of the cluster. Do nothing if the peers have not sent one yet."""
        if vector is not None:
            self.results.save_model(vector, self._facts(), replica.pack)

    def _facts(self) -> dict[str, int]:
        """Return the rounds and the samples of the run, or nothing if the peers were killed."""
        found = totals(with_data_shares(self.launcher.summaries, self.config), self.config)
        return {name: found[name] for name in ("rounds", "samples") if found[name] is not None}

    async def _save_parts(self, observer: Observer, replica: RemoteReplica) -> None:
        """Write the model of each part of a partitioned run. This overwrites the mean of the whole run."""
        answered = observer.answered
        for part in sorted({each.part for each in self.launcher.splits}):
            peers = [j for j in part if j in answered]
            if await observer.fetch(peers) and (mean := observer.mean()) is not None:
                await asyncio.to_thread(self.results.save_part, peers[0], mean, partial(replica.pack, peers=peers))

    async def _evaluated(self, run: Run, replica: RemoteReplica) -> dict[str, Any]:
        """Evaluate the final models and return the report. If the user stops the run, the evaluation ends within FINAL_EVALUATION_SECONDS,
        and the report has null for the missing values."""
        until = math.inf

        def enough() -> bool:
            nonlocal until
            if until == math.inf and self.stop.is_set():
                until = time.monotonic() + FINAL_EVALUATION_SECONDS
            return time.monotonic() > until

        if self._alone is not None and run.error is None and run.curve and not self.stop.is_set():
            self.view.show_status("training the single-machine baseline ...")
            loss = max(min(seen.loss for seen in run.curve), self.config.target_loss or 0.0)
            with suppress(Interrupted):
                await self._compare(partial(self._alone.catch_up, loss))
            run = replace(run, alone=self._curve_alone())
        making = self._background.run(lambda _: self._checked_report(run, replica, enough))
        evaluating = asyncio.ensure_future(self._show_wait(making, lambda: "evaluating the final models"))
        with suppress(Interrupted):
            await unless_stopped(self.stop, asyncio.shield(evaluating))
        await asyncio.wait({evaluating}, timeout=FINAL_EVALUATION_SECONDS + 1.0)  # the code of the task may hang
        if evaluating.done():
            return evaluating.result()
        evaluating.cancel()
        return make_report(run, None)

    def _checked_report(self, run: Run, evaluator: RemoteReplica, cancelled: IsCancelled) -> dict[str, Any]:
        if (
            self.config.monitor
            and run.error is None
            and run.final is not None
            and (facts := self._facts()).get("rounds")
        ):
            try:
                run = replace(run, best=evaluator.validate(run.final, facts, cancelled) or run.best)
            except Cancelled:
                pass
            except Fatal as fatal:
                self.results.fatal = self.results.fatal or fatal
                run = replace(run, error=fatal.message)
        report = make_report(run, evaluator, cancelled)
        if report["train_loss"] is not None:
            self.results.check_loss(report["train_loss"], evaluator, cancelled)
        known = [Lowest(*child.lowest) for child in self.launcher.children if child.lowest]
        is_monitored = (run.best or {}).get("samples") == self._facts().get("samples", -1)  # it is the best model
        if (
            known
            and run.final is not None
            and report["test_loss"] is not None
            and not (self.stop.is_set() or is_monitored)
        ):
            lowest, test = max(known, key=lambda each: each.round), (report["test_loss"], report["test_accuracy"])
            self.results.check_collapse(lowest, run.final, test, evaluator, cancelled)
        return report


def _best_of(launcher: Launcher) -> dict[str, Any] | None:
    """Return the report's entry for the best model of which any peer knows. Those that have its file come first."""
    known = [child.best for child in launcher.children if child.best is not None]
    known = [each for each in known if each["path"]] or known
    sign = 1 if launcher.config.monitor_mode == "min" else -1
    return min(known, key=lambda each: (-each["series"], sign * each["value"]), default=None)


def _stop_reason(reason: str, config: Config, launcher: Launcher) -> str:
    """Return the reason for the report. LIMIT is replaced by the peers' own reason, which is a limit or a signal."""
    if reason != LIMIT:
        return reason
    server = parameter_server_of(config)
    signalled = {
        child.peer: child.summary["stop_reason"].removeprefix(STOP_REQUESTED)
        for child in launcher.children
        if child.summary is not None and child.summary["stop_reason"].startswith(STOP_REQUESTED)
    }
    for peer, sign in signalled.items():
        if peer == server:
            return f"peer {peer} was stopped ({sign}), and {config.algorithm} needs its parameter server"
    if len(signalled) == len(launcher.children):
        return f"all peers were stopped ({next(iter(signalled.values()))})"
    reasons = (each["stop_reason"] for each in launcher.summaries if each["peer"] not in signalled)
    return next((each for each in reasons if each != COMPLETE), reason)


def open_in_browser(url: str, failed: Callable[[], object]) -> threading.Thread:
    """Open a web page in the user's browser, on a new thread, because this may block until the browser is closed.

    Args:
        failed: Called on that thread if no graphical browser is available.
    """

    def work() -> None:
        try:
            browser = webbrowser.get()
            opened = getattr(browser, "name", "") not in TEXT_BROWSERS and browser.open(url)
        except (webbrowser.Error, OSError):
            opened = False
        if not opened:
            with suppress(RuntimeError):  # the event loop may be closed already
                failed()

    thread = threading.Thread(target=work, name="grapevine-browser", daemon=True)
    thread.start()
    return thread


def _final_error(launcher: Launcher) -> Fatal | None:
    """Return the error that the peers reported when they ended, None if they reported no error."""
    try:
        launcher.check()
    except Fatal as fatal:
        return fatal
    if not launcher.summaries:
        return Fatal(ExitCode.LOST, "no peer reported how it ended")
    errors = (*(each.message for each in launcher.splits), *(child.missing_sites for child in launcher.children))
    return next((Fatal(ExitCode.INCOMPLETE, error) for error in errors if error), None)
