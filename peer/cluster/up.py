"""Run a cluster on this machine for `grapevine up`: load the data, start the peers, train, and write the report and the model."""

from __future__ import annotations

import asyncio
import math
import threading
import time
import webbrowser
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from os import _exit
from typing import Any, Final, NamedTuple, TypeVar

import torch

from grapevine.assembly import parameter_server_of
from grapevine.cluster.background import Background, IsCancelled
from grapevine.cluster.checks import check
from grapevine.cluster.launcher import Launcher
from grapevine.cluster.live import ProgressView, reason_of
from grapevine.cluster.observer import Observer
from grapevine.cluster.results import Results
from grapevine.cluster.single_machine import SingleMachine
from grapevine.cluster.start import address_here, page_address
from grapevine.config import Config
from grapevine.daemon.evaluation import pause_after
from grapevine.daemon.round_runner import STOP_REQUESTED
from grapevine.event_loop import Interrupted, Signals, unless_stopped
from grapevine.exit_codes import ExitCode, Fatal
from grapevine.keyring import Keyring, new_keyring, shared_with_user
from grapevine.statistics.observation import Observation
from grapevine.statistics.report import Run, make_report, totals, with_data_shares
from grapevine.training.evaluate import Evaluator
from grapevine.training.task import Task, build_model
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.wire.gossip_pb2 import State

T = TypeVar("T")
#: Browsers that run in the terminal, by their names in the standard library. They would cover the output of the command.
TEXT_BROWSERS: Final = {"www-browser", "links", "elinks", "lynx", "w3m"}
#: How many seconds pass between two requests for the status of a peer.
STATUS_SECONDS: Final = 0.5
#: The reason for the end of a run if all peers stopped by themselves, and not because the launcher stopped them.
LIMIT: Final = "the limit of rounds or seconds was reached"
#: After so many seconds, the user sees why the launcher waits. The time until each further message is twice as long.
LONG_WAIT: Final = 5.0
#: After the user has stopped the run, the evaluation of the final models ends after so many seconds.
FINAL_EVALUATION_SECONDS: Final = 5.0
#: After the user has stopped the run, the peers have so many seconds to send their final models.
FINAL_FETCH_SECONDS: Final = 5.0


class RunEnd(NamedTuple):
    """Why the training ended. reason: a text for the report. seconds_to_target: after how many seconds of training the target loss was
    reached."""

    reason: str
    seconds_to_target: float | None = None
    fatal: Fatal | None = None


class LocalRun:
    """One run of `grapevine up`. The order of the methods is the order of the run: load, start, train, finish."""

    def __init__(
        self,
        config: Config,
        view: ProgressView,
        on_start: Callable[[str], None] = lambda why_no_model: None,
        *,
        keyring: Keyring | None = None,
        open_page: bool = False,
        alone: bool = False,
    ) -> None:
        """on_start: called when all options have been checked, with the reason why the model can't be saved, or "". keyring: the secret or
        certificates of the cluster; None creates a new secret. open_page: open the page of peer 0 in the browser. alone: also train one
        machine alone, and compare it with the cluster."""
        self.config = config
        self.view = view
        self.launcher = Launcher(config, keyring or new_keyring())
        self.stop = asyncio.Event()
        self._on_start = on_start
        self._open_page = open_page
        self._compares = alone
        self._alone: SingleMachine | None = None
        self._background = Background()
        self._started_at = 0.0
        self._results: Results | None = None
        self._save: Callable[[], None] = lambda: None  # writes the newest model

    # signals

    def request_stop(self, sign: str) -> None:
        self.view.show_status(f"stopping after {sign}; press ctrl-C again to end at once")
        self.stop.set()

    def end_at_once(self) -> None:
        """Kill all peers, save the newest model, and end this process."""
        self.launcher.kill()
        with suppress(Exception):
            self.view.__exit__(None, None, None)  # shows the cursor of the terminal again
            if (results := self._results) is not None:
                self._save()
                if results.model_path is not None:
                    self.view.note(f"ended at once; the newest model is in {results.model_path}")
                if results.tracker is not None:
                    results.tracker.close(seconds=1.0)
                results.close()
        _exit(ExitCode.INTERRUPTED)

    # load and start

    async def run(self) -> Results:
        """Run the cluster until it reaches the target loss or a limit, or until a signal or an error stops it. Write its model and its
        report. Raise Fatal or Interrupted if the run ends before training."""
        torch.set_num_threads(1)
        with (
            Signals(self.request_stop, self.end_at_once),
            shared_with_user(self.launcher.keyring),
            self.view,
            Results(self.config) as results,
        ):
            self._results = results
            if results.model_file is not None:
                self.launcher.model_path = results.model_file.path
            task, num_elements = await unless_stopped(self.stop, self._load(results))
            await self._background.run(lambda _: results.open_tracker())
            self._on_start(results.why_no_model)
            results.why_no_model = ""
            async with self._started(task) as evaluator:
                await self._run_started(results, task, num_elements, evaluator)
            return results

    async def _run_started(
        self, results: Results, task: Task, num_elements: int, evaluator: asyncio.Future[Evaluator]
    ) -> None:
        """Train, stop the peers, and write the results, after the processes of the peers have been started."""
        config, launcher = self.config, self.launcher
        ready_at = await unless_stopped(self.stop, self._wait_until_training())
        mine = launcher.keyring.credentials()
        observer = Observer(
            [PeerClient(child.address, mine) for child in launcher.children],
            torch.zeros(config.peers, num_elements),
            ready_at,
            parameter_server_of(config),
            shares_batches=config.method.shares_batches,
        )
        self._save = partial(self._save_model, results, task, observer)
        end = await self.train(observer, evaluator)
        wall_seconds = time.monotonic() - ready_at
        if reason := reason_of(observer.statuses):
            self.view.note(reason)
        self.view.show_status("stopping the peers ...")
        await launcher.stop(end.reason, is_complete=end.seconds_to_target is not None)
        results.fatal = fatal = end.fatal or _final_error(launcher)
        run = Run(
            config=config,
            error=fatal.sentence if fatal is not None else None,
            seconds_to_target=end.seconds_to_target,
            wall_seconds=wall_seconds,
            start_seconds=ready_at - self._started_at,
            stop_reason=end.reason if fatal is not None else _stop_reason(end.reason, config, launcher),
            curve=observer.curve,
            summaries=launcher.summaries,
            models=observer.final_models(),
            lost=launcher.lost(),
            alone=self._curve_alone(),
        )
        await asyncio.to_thread(self._save)
        report = await self._evaluated(run, evaluator)
        if results.tracker is not None:
            results.tracker.log({"test accuracy": report["test_accuracy"], **report["metrics"]}, report["rounds"] or 0)
        results.write_report(report)

    async def _load(self, results: Results) -> tuple[Task, int]:
        """Check all options and load the data. Reserve the space for the final model on the disk."""

        def load(_: IsCancelled) -> tuple[Task, int]:
            task, num_elements = check(self.config)
            if results.model_file is not None:
                results.model_file.prepare(build_model(task, self.config.seed))
            if self._compares:
                self._alone = SingleMachine(self.config, task)
            return task, num_elements

        return await self._show_wait(self._background.run(load), lambda: f"loading the data of task {self.config.task}")

    def _make_evaluator(self, task: Task, _: IsCancelled) -> Evaluator:
        """Return the object that evaluates the models of the run. Raise Fatal if the code of the task fails."""
        try:
            evaluator = Evaluator(task, self.config.seed, self.config.eval_samples)
            evaluator.warm_up()
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            raise Fatal(ExitCode.TASK, f"the task failed when a model was evaluated: {reason}") from error
        return evaluator

    @asynccontextmanager
    async def _started(self, task: Task) -> AsyncIterator[asyncio.Future[Evaluator]]:
        """A context in which the peers run. Meanwhile, it creates the object that evaluates their models."""
        evaluator, self._started_at = None, time.monotonic()
        try:
            self.view.show_status(f"starting {self.config.peers} peers ...")
            for child in await unless_stopped(self.stop, self._background.run(self.launcher.spawn)):
                self.launcher.add(child)
            evaluator = asyncio.ensure_future(self._background.run(partial(self._make_evaluator, task)))
            yield evaluator
        finally:
            if evaluator is not None:
                evaluator.cancel()
            await self.launcher.stop("the cluster stops")

    async def _wait_until_training(self) -> float:
        """Wait until all peers train. Return the (monotonic) time at which the last peer began to train."""
        launcher, config = self.launcher, self.config

        def loaded() -> str:
            return f"{sum(bool(child.address) for child in launcher.children)} of {config.peers} peers have loaded their data"

        await self._show_wait(launcher.send_addresses(), loaded)
        self._show_page()
        ready_at = await self._show_wait(launcher.wait_until_ready(), lambda: "the peers connect to each other")
        if resumed := launcher.children[0].resumed:
            self.view.note(f"the run continues in {resumed}")
            self._alone = None  # one machine alone can't continue an earlier run, so there is no comparison
        self.view.ready([address_here(child.address, child.address.rpartition(":")[2]) for child in launcher.children])
        return ready_at

    async def _show_wait(self, work: Coroutine[Any, Any, T], describe: Callable[[], str]) -> T:
        """Wait for `work`, and return its result. If this takes long, show the user regularly the reason, which `describe` returns."""
        began, working, pause = time.monotonic(), asyncio.ensure_future(work), LONG_WAIT
        try:
            while not (await asyncio.wait({working}, timeout=pause))[0]:
                seconds = time.monotonic() - began
                self.view.show_status(f"{describe()} ({seconds:.0f} s) ...")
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

    async def train(self, observer: Observer, evaluator: Awaitable[Evaluator]) -> RunEnd:
        """Measure the loss of the cluster until the training ends. An error is returned and not raised, so that the run still writes its
        report."""
        target = self.config.target_loss
        try:
            seconds = await self.watch(observer, evaluator)
        except Interrupted:
            with suppress(PeerUnreachable):  # fetch the final models, because those of the last evaluation may be old
                await observer.fetch(FINAL_FETCH_SECONDS)
            return RunEnd("interrupted")
        except Fatal as fatal:
            return RunEnd(fatal.sentence, fatal=fatal)
        finally:
            await asyncio.gather(*(client.close() for client in observer.clients))
        return (
            RunEnd(LIMIT) if seconds is None else RunEnd(f"target loss {target:g} reached", seconds_to_target=seconds)
        )

    async def watch(self, observer: Observer, evaluator: Awaitable[Evaluator]) -> float | None:
        """Evaluate the mean model again and again, and refresh the statuses of the peers at the same time.

        Return after how many seconds of training the target loss was reached, or None if the peers reached a limit first. Raise Interrupted
        or Fatal."""
        try:
            async with asyncio.TaskGroup() as group:  # an error in one of the two tasks cancels the other one
                statuses = group.create_task(self._keep_statuses(observer), name="statuses")
                seconds = await unless_stopped(self.stop, self._observe(observer, evaluator))
                statuses.cancel()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return seconds

    async def _observe(self, observer: Observer, evaluator: Awaitable[Evaluator]) -> float | None:
        # Do not cancel the evaluator together with this coroutine, because `_evaluated` still needs it.
        config, ready = self.config, await asyncio.shield(evaluator)
        while True:
            self.launcher.check()
            finished = self._all_finished(observer)
            began, busy = time.monotonic(), time.process_time()
            try:
                seen = await observer.observe(ready, self._background)
            except PeerUnreachable as error:
                await self.launcher.wait_for_error()
                raise Fatal(ExitCode.LOST, str(error)) from None
            self._show(observer)
            if self._results is not None and self._results.tracker is not None:
                known = {"train loss": seen.loss, "consensus distance": seen.consensus_distance}
                self._results.tracker.log({**known, "samples": seen.samples, "seconds": seen.seconds}, int(seen.rounds))
            if config.target_loss is not None and seen.loss <= config.target_loss:
                return seen.seconds
            if finished:
                return None
            if self._alone is not None:
                self._alone.match_fastest(observer.statuses)
                await self._compare(partial(self._alone.train_until, ready, seen.seconds))
            await asyncio.sleep(pause_after(time.monotonic() - began, time.process_time() - busy, config.eval_every))

    async def _compare(self, train: Callable[[IsCancelled], None]) -> None:
        """Let one machine train alone. If this fails, the run continues without the comparison. Raise Interrupted."""
        try:
            await unless_stopped(self.stop, self._background.run(train))
        except Fatal as failed:
            self._alone = None
            self.view.note(f"{failed.sentence}; the run continues without the comparison")

    async def _keep_statuses(self, observer: Observer) -> None:
        while True:
            await observer.refresh_statuses()
            self.launcher.check()  # `_observe` checks this too, but not while it evaluates a model, which may take long
            self._show(observer)
            await asyncio.sleep(STATUS_SECONDS)

    def _curve_alone(self) -> Sequence[Observation]:
        return self._alone.curve if self._alone is not None else ()

    def _show(self, observer: Observer) -> None:
        self.view.show(observer.curve, observer.statuses, self._curve_alone())

    def _all_finished(self, observer: Observer) -> bool:
        """Return whether all running peers have finished their training. Peers that have not answered for a long time are ignored."""
        if not observer.statuses:
            return False
        running = [child.peer for child in self.launcher.children if not child.ended]
        statuses = [observer.statuses[peer] for peer in running if not observer.silent_for_long(peer)]
        return all(status is not None and status.state == State.STATE_FINISHED for status in statuses)

    # finish

    def _save_model(self, results: Results, task: Task, observer: Observer) -> None:
        """Write the newest model of the cluster. Do nothing if the peers have not sent one yet."""
        vector = observer.mean()
        if vector is None:
            return
        found = totals(with_data_shares(self.launcher.summaries, self.config), self.config)
        # If the peers were killed, these values are None.
        facts = {name: found[name] for name in ("rounds", "samples") if found[name] is not None}
        # The integer buffers are those of one peer, because a mean of integers is no integer.
        integers = {child.peer: child.integers for child in self.launcher.children if child.integers}
        chosen = observer.parameter_server if observer.parameter_server in integers else min(integers, default=0)
        results.save_model(task, vector, integers.get(chosen, {}), facts)

    async def _evaluated(self, run: Run, evaluator: asyncio.Future[Evaluator]) -> dict[str, Any]:
        """Evaluate the final models and return the report. If the user stops the run, the evaluation ends within FINAL_EVALUATION_SECONDS,
        and the report has null for the missing values."""
        await asyncio.wait({evaluator}, timeout=FINAL_EVALUATION_SECONDS)
        ready = evaluator.result() if evaluator.done() and evaluator.exception() is None else None
        until = math.inf

        def enough() -> bool:
            nonlocal until
            if until == math.inf and self.stop.is_set():
                until = time.monotonic() + FINAL_EVALUATION_SECONDS
            return time.monotonic() > until

        if ready is not None:
            if self._alone is not None and run.error is None and run.curve and not self.stop.is_set():
                self.view.show_status("training one machine alone, for the comparison ...")
                loss = max(min(seen.loss for seen in run.curve), self.config.target_loss or 0.0)
                with suppress(Interrupted):
                    await self._compare(partial(self._alone.catch_up, ready, loss))
                run = replace(run, alone=self._curve_alone())
            making = self._background.run(lambda _: make_report(run, ready, enough))
            evaluating = asyncio.ensure_future(self._show_wait(making, lambda: "evaluating the final models"))
            with suppress(Interrupted):
                await unless_stopped(self.stop, asyncio.shield(evaluating))
            await asyncio.wait({evaluating}, timeout=FINAL_EVALUATION_SECONDS + 1.0)  # the code of the task may hang
            if evaluating.done():
                return evaluating.result()
            evaluating.cancel()
        return make_report(run, None)


def _stop_reason(reason: str, config: Config, launcher: Launcher) -> str:
    """Return the reason for the end of a run, as text for its report.

    reason: what the launcher knows. If it is LIMIT, the user may also have stopped single peers with a signal. If this has ended the run,
    the result says so."""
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
    return reason


def open_in_browser(url: str, failed: Callable[[], object]) -> threading.Thread:
    """Open a web page in the user's browser, on a new thread, because this may block until the browser is closed. failed: called on that
    thread if no graphical browser is available."""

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
    return None
