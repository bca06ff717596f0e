"""Run a cluster on this host for `grapevine up`: start the peers, show what they publish, and write the report.

The launcher has neither a task object nor a model. At the end, it asks one peer to conclude the run (tasks/conclusion.py).
"""

import asyncio
import math
import os
import tempfile
import threading
import time
import webbrowser
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final, NoReturn

import torch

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
from grapevine.launch.addresses import address_here, check_page_ports, page_address, page_listen
from grapevine.launch.slots.process import check_open_files
from grapevine.members.validation import Validation
from grapevine.monitoring.report.observation import Observation, consensus_distance, model_of, root_mean_square
from grapevine.monitoring.report.report import Run, make_report, totals, with_data_shares
from grapevine.monitoring.terminal.live import ProgressView, describe, reason_of
from grapevine.monitoring.tracing import check_tracing
from grapevine.options.config import Config, peers_text
from grapevine.options.memory import MemoryNeed
from grapevine.options.plan import Choice, TrainingPlan, Workload
from grapevine.security.keyring import Keyring, new_keyring, shared_with_user
from grapevine.system.event_loop import Background, Interrupted, IsCancelled, first_of, handling_stops, unless_stopped
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.own_process import exit_at_once
from grapevine.tasks.conclusion import Result
from grapevine.tasks.launch.last_model import LastModel
from grapevine.tasks.launch.launcher import Child, Launcher
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.tasks.results import Results, save_seconds
from grapevine.tasks.task_end import COMPLETE
from grapevine.training.devices import device_of_peer
from grapevine.training.loading import load_task_class
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.wire.gossip_pb2 import STATE_RESTING, STATE_TRAINING, StatusReply

#: A file with the own model of a peer, and its weight in the mean.
type Dump = tuple[str, float]
#: Browsers that run in the terminal, by their names in the standard library. They would cover the output of the command.
TEXT_BROWSERS: Final = {"www-browser", "links", "elinks", "lynx", "w3m"}
#: How many seconds pass between two requests for the status of a peer.
STATUS_SECONDS: Final = 0.5
#: How long the launcher waits for the status of a peer, or for a sample of its model.
ANSWER_SECONDS: Final = 2.0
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

    Attributes:
        result: What the concluding peer has sent. None before that, or if no peer is left.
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
        self._page_peer = 0  # the peer whose page the terminal has named last
        self._compares = alone
        self._alone: SingleMachine | None = None
        self._background = Background()
        self._last_model = LastModel(results.peer_config.save)
        self._last_model.keep_as_earlier()
        self.result: Result | None = None
        self._curve: list[Observation] = []
        self._statuses: list[StatusReply | None] = []

    # signals

    def request_stop(self, sign: str) -> None:
        self.view.show_status(f"stopping after {sign}; press ctrl-C again to exit immediately")
        self.stop.set()

    def end_at_once(self) -> None:
        """Kill all peers, keep the last model, and end this process."""
        self.launcher.kill()
        with suppress(Exception):
            self.view.__exit__(None, None, None)  # shows the cursor of the terminal again
            for child in self.launcher.children:
                child.process.join(1.0)
            self._keep_last_model()
            self._last_model.remove()
            if self.results.model_path is not None:
                self.view.note(f"exited immediately; the model is in {self.results.model_path}")
            self.results.close(seconds=1.0)
        exit_at_once(ExitCode.INTERRUPTED)

    def _keep_last_model(self) -> None:
        if self.result is None and self._last_model.move_into_place():
            self.results.model_path = self.results.peer_config.save

    # load and start

    async def run(self) -> dict[str, Any]:
        """Run the cluster until it reaches the target loss or a limit, or until a signal or an error stops it. Write its model and its
        report, and return the report. Raise Fatal or Interrupted if the run ends before training."""
        config, launcher = self.config, self.launcher
        torch.set_num_threads(1)
        with handling_stops(self.request_stop, self.end_at_once), shared_with_user(launcher.keyring), self.view:
            await unless_stopped(self.stop, self._background.run(self._prepare))
            started_at = time.monotonic()
            await self._spawn(only_first=True)
            try:
                loading = self._show_wait(self._load(), lambda: f"loading the data of task {config.task}")
                await unless_stopped(self.stop, loading)
                self.view.emit(describe(config), "start", style="dim", run=config.run, peers=config.peers)
                self.view.show_plan(self._plan())
                self.view.show_memory(MemoryNeed(*launcher.children[0].model["memory"]))
                self.view.show_status(f"starting {peers_text(config.peers)} ...")
                return await self._run_started(started_at)
            finally:
                await launcher.stop("the cluster is stopping")
                self._last_model.remove()

    def _plan(self) -> TrainingPlan:
        """Return the plan of peer 0, with the sources of the options, which only the launcher has."""
        model = self.launcher.children[0].model
        decided = {} if model["chunks"] is None else {"chunks": Choice(*model["chunks"])}
        return plan_of(self.config, Workload(**model["workload"]), decided)

    async def _spawn(self, *, only_first: bool) -> None:
        spawning = self._background.run(partial(self.launcher.spawn, only_first=only_first))
        for child in await unless_stopped(self.stop, spawning):
            self.launcher.add(child)

    async def _run_started(self, started_at: float) -> dict[str, Any]:
        """Train, stop the peers, and write the results, after the processes of the peers have been started."""
        config, launcher, results = self.config, self.launcher, self.results
        ready_at = await unless_stopped(self.stop, self._wait_until_training())
        reason = await self._train()
        wall_seconds = time.monotonic() - ready_at
        if why_slow := reason_of(self._statuses):
            self.view.note(why_slow)
        self.view.show_status("stopping the peers ...")
        await self._end_training(reason)
        results.fatal = results.fatal or _final_error(launcher)
        reason = reason if results.fatal is not None else _stop_reason(reason, config, launcher)
        distances = await self._distances(launcher.ranked())
        work = totals(with_data_shares(launcher.summaries, config), config)
        if work["samples"] is not None:
            work["samples"] += launcher.children[0].first_samples
        replicas = await self._conclude(None if launcher.lost() else work["samples"])  # a lost peer has no summary
        self._keep_last_model()
        if self.result is None and results.peer_config.save and not results.model_path:
            results.why_no_model = "the model is not saved, because no peer is left"
        result = self.result or Result()
        if result.train_loss is not None and result.facts and not (self._curve and self._has_reached_target()):
            seconds = max([results.seconds_to_target or wall_seconds, *(seen.seconds for seen in self._curve)])
            self._add_point(seconds, result.facts["rounds"], result.train_loss, result.facts["samples"], distances)
        await self._catch_up_alone()
        run = Run(
            config=config.model_copy(update={"lr": launcher.children[0].model["lr"]}),
            error=results.error,
            seconds_to_target=results.seconds_to_target,
            wall_seconds=wall_seconds,
            start_seconds=ready_at - started_at,
            stop_reason=reason,
            curve=self._curve,
            summaries=launcher.summaries,
            models={},
            lost=launcher.lost(),
            alone=self._curve_alone(),
            plan=self._plan(),
            validations=results.validations,
        )
        report = make_report(run, None) | {"samples": work["samples"]}
        _add_result(report, result, replicas, distances)
        results.write_report(report)
        shown = {"result": asdict(result), "error": results.error}
        await asyncio.gather(*(launcher.ask(each, "publish", ANSWER_SECONDS, **shown) for each in launcher.ranked()))
        return report

    def _prepare(self, _: IsCancelled) -> None:
        check(self.config)
        self.results.connect()

    async def _load(self) -> None:
        """Start the other peers when peer 0 has loaded the task, so that all check it side by side. Check what depends on its model."""

        def prepare(_: IsCancelled) -> None:
            self.results.reserve(model["file_bytes"])
            if self._compares:
                self._alone = SingleMachine(self.config)

        try:
            fingerprint = await self.launcher.of_first("fingerprint")
            await self._background.run(lambda _: check_checkpoints(self.config, fingerprint))
            await self._spawn(only_first=False)
            model = await self.launcher.of_first("model")
            await self._background.run(prepare)
        except BAD_INPUT as error:
            raise Fatal(ExitCode.CONFIG, str(error)) from None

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

    async def _show_wait[T](self, work: Coroutine[Any, Any, T], explain: Callable[[], str]) -> T:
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
        """Print the address of a peer's web page, and open the first one in the browser if the user wants that."""
        port = self.launcher.children[self._page_peer].metrics_port
        if port <= 0:
            return
        listen = page_listen(self.config.listen, self.config.metrics_port)
        url = page_address(listen, port, self.launcher.keyring)
        self.view.note(
            f"page of peer {self._page_peer}: {url if self.view.is_watched else page_address(listen, port, None)}"
        )
        if self._open_page:
            self._open_page = False
            why = "no browser could be opened; open the page yourself"
            open_in_browser(url, partial(asyncio.get_running_loop().call_soon_threadsafe, self.view.note, why))

    def _replace_page(self) -> None:
        """Name the page of another peer, if the last one is gone and the run continues."""
        child = self.launcher.children[self._page_peer]
        training = [each.peer for each in self._statuses if each and each.state in (STATE_TRAINING, STATE_RESTING)]
        if training and self._statuses[child.peer] is None and (child.ended or child.is_silent):
            self._page_peer = training[0]
            self._show_page()

    # train

    async def _train(self) -> str:
        """Show the loss and the statuses of the peers until the training ends. Return the reason for the report. An error is stored in
        the results and not raised, so that the run still writes its report."""
        mine = self.launcher.keyring.credentials()
        clients = [PeerClient(child.address, mine) for child in self.launcher.children]
        try:
            await unless_stopped(self.stop, first_of(self._follow_loss(), self._keep_statuses(clients)))
        except Interrupted:
            return INTERRUPTED
        except Fatal as fatal:
            self.results.fatal = fatal
            return fatal.message
        finally:
            await asyncio.gather(*(client.close() for client in clients))
        return LIMIT

    async def _follow_loss(self) -> None:
        """Add the points that the peers publish to the curve, until all have finished."""
        launcher = self.launcher
        while launcher.points or not self._all_finished():
            await launcher.until(lambda: bool(launcher.points) or self._all_finished())
            distances = await self._distances([each for each in launcher.children if not each.ended])
            points, launcher.points = launcher.points, []
            for point in points:
                if not self._curve or point[0] > self._curve[-1].seconds:  # two peers may briefly both evaluate
                    self._add_point(*point, distances)
            self._show()
            if self._alone is not None and self._curve:
                self._alone.match_fastest(self._statuses)
                await self._compare(partial(self._alone.train_until, self._curve[-1].seconds))

    def _add_point(self, seconds: float, rounds: int, loss: float, samples: int, distances: dict[int, float]) -> None:
        distance = root_mean_square(distances.values()) if distances else math.nan
        self._curve.append(Observation(seconds, rounds, loss, distance, samples))
        known = {"train loss": loss, "consensus distance": distance, "samples": samples, "seconds": seconds}
        self.results.track(known, rounds)

    def _has_reached_target(self) -> bool:
        return self._curve[-1].seconds == self.results.seconds_to_target

    async def _distances(self, children: Sequence[Child]) -> dict[int, float]:
        """Estimate the distance of each model from the run's model, from a sample of their elements."""
        if self.config.method.shares_batches:
            return {each.peer: 0.0 for each in children}
        awake = [each for each in children if not each.is_silent]
        replies = await asyncio.gather(*(self.launcher.ask(each, "sample", ANSWER_SECONDS) for each in awake))
        found = {each.peer: reply for each, reply in zip(awake, replies, strict=True) if reply is not None}
        if not found:
            return {}
        samples = torch.tensor([values for _, values in found.values()], device="cpu")
        mean = model_of(
            samples, {peer: weight for peer, (weight, _) in found.items()}, parameter_server_of(self.config)
        )
        scale = math.sqrt(self.launcher.children[0].model["elements"] / len(mean))
        return {peer: scale * consensus_distance(row[None], mean) for peer, row in zip(found, samples, strict=True)}

    async def _compare(self, train: Callable[[IsCancelled], None]) -> None:
        """Train the single-machine baseline. If this fails, the run continues without the comparison. Raise Interrupted."""
        try:
            await unless_stopped(self.stop, self._background.run(train))
        except Fatal as failed:
            self._alone = None
            self.view.note(f"{failed.message}; the run continues without the comparison")

    async def _keep_statuses(self, clients: Sequence[PeerClient]) -> NoReturn:
        async def request(client: PeerClient) -> StatusReply | None:
            try:
                return await client.status(timeout=ANSWER_SECONDS)
            except PeerUnreachable:
                return None

        launcher = self.launcher
        while True:
            stopped = [each for each in launcher.children if each.rank is not None and not each.rank.has_final_model]
            self._statuses = list(await asyncio.gather(*map(request, clients)))
            launcher.check()
            launcher.check_answering()
            if any(status is not None and status.state in (STATE_TRAINING, STATE_RESTING) for status in self._statuses):
                launcher.release(stopped)
            self._replace_page()
            self._show()
            await asyncio.sleep(max(STATUS_SECONDS, self.config.peers / STATUSES_A_SECOND))

    def _curve_alone(self) -> Sequence[Observation]:
        return self._alone.curve if self._alone is not None else ()

    def _show(self) -> None:
        self.view.show(self._curve, self._statuses, self._curve_alone())

    def _all_finished(self) -> bool:
        """Return whether all running peers have finished their training. Silent peers are ignored, unless all are silent. Raise Fatal."""
        self.launcher.check()
        running = [child for child in self.launcher.children if not child.ended]
        awaited = [child for child in running if not child.is_silent] or running
        return all(child.rank is not None for child in awaited)

    # finish

    async def _end_training(self, reason: str) -> None:
        """Let all peers leave the run. If they have no final model, the first one gets their mean before that."""
        launcher = self.launcher
        await launcher.end_training(reason)
        ranks = [each.rank for each in launcher.children if each.rank is not None]
        if ranks and not any(rank.has_final_model for rank in ranks):
            for child in launcher.ranked()[:1]:
                if not child.ended:
                    await launcher.ask(child, "gather", rounds=max(rank.rounds for rank in ranks))
        await launcher.leave()

    async def _conclude(self, samples: int | None) -> dict[int, dict[str, Any]]:
        """Let one peer save and evaluate the model, and the next one if it is lost. Return the results of each peer's own model."""
        launcher, results = self.launcher, self.results
        path, spare = results.peer_config.save, results.spare_path
        # The peers do not have the open files of this process.
        target = path and str(path).replace("/dev/fd/", f"/proc/{os.getpid()}/fd/")
        has_failed, replicas = results.fatal is not None, dict[int, dict[str, Any]]()

        async def evaluate_replica(child: Child) -> None:
            replicas[child.peer] = await launcher.ask(child, "evaluate_replica") or {}

        async def evaluate() -> None:
            for child in launcher.ranked():
                reply = await self._save(
                    child, dumps.values(), path=target, spare=spare and str(spare), samples=samples
                )
                if reply is not None:
                    self._adopt(reply)
                    is_saved.set()
                    self.view.show_status("evaluating the final model ...")
                    if (reply := await launcher.ask(child, "evaluate", has_failed=has_failed)) is not None:
                        self._adopt(reply)
                        break
                launcher.kill([child])  # it must not write to the file if it wakes up
            if not launcher.children[0].model["has_one_model"]:
                await asyncio.gather(*map(evaluate_replica, launcher.ranked()))

        async def give_up() -> None:
            await is_saved.wait()
            await self.stop.wait()
            await asyncio.sleep(FINAL_EVALUATION_SECONDS)

        is_saved = asyncio.Event()
        with tempfile.TemporaryDirectory(prefix="grapevine-parts-") as folder:
            dumps = await self._dump(folder) if launcher.splits or self._have_all_failed() else {}
            await self._save_parts(dumps)
            await self._show_wait(first_of(evaluate(), give_up()), lambda: "saving and evaluating the final model")
        if (result := self.result) is not None and launcher.children[0].model["has_one_model"]:
            common = {name: result.test_results()[name] for name in ("test_loss", "test_accuracy")}
            return {each.peer: common | {"train_loss": result.train_loss} for each in launcher.children}
        return replicas

    def _have_all_failed(self) -> bool:
        """Return whether the task has failed in all remaining peers, so that none could gather their mean."""
        if self.launcher.children[0].model["has_one_model"] or parameter_server_of(self.config) is not None:
            return False
        return all(each.fatal is not None and each.fatal.code is ExitCode.TASK for each in self.launcher.ranked())

    def _adopt(self, reply: dict[str, Any]) -> None:
        """Take over what the concluding peer has found."""
        results = self.results
        self.result = result = Result(**reply["result"])
        results.model_path = results.peer_config.save if result.path else None
        results.best, results.seconds_to_target = result.best, reply["seconds_to_target"]
        results.is_state_dict, results.why_no_model = reply["is_state_dict"], reply["why_no_model"]
        if results.fatal is None and reply["fatal"] is not None:
            results.fatal = Fatal(ExitCode(reply["fatal"][0]), reply["fatal"][1])
        if result.validation is not None:
            results.track_validation(Validation.from_dict(result.validation))
        for message in result.warnings:
            self.view.emit(message, "said", style="yellow")

    async def _dump(self, folder: str) -> dict[int, Dump]:
        """Let the peers write their own models to this folder, because they have failed or can't reach each other."""
        dumps = {}
        for child in self.launcher.ranked():
            path = f"{folder}/{child.peer}"
            if weight := await self.launcher.ask(child, "dump", self._disk_seconds(), path=path):
                dumps[child.peer] = path, weight
        return dumps

    async def _save(self, child: Child, dumps: Collection[Dump], **arguments: Any) -> dict[str, Any] | None:
        """Let a peer save the mean of `dumps`, or its final model if there are none. Return its reply, or None if it can't."""
        if dumps and not await self.launcher.ask(child, "average", self._disk_seconds(), weights=dict(dumps)):
            return None
        reply: dict[str, Any] | None = await self.launcher.ask(child, "save", **arguments)
        return reply

    def _disk_seconds(self) -> float:
        return save_seconds(self.launcher.children[0].model["file_bytes"] * self.config.peers)

    async def _save_parts(self, dumps: Mapping[int, Dump]) -> None:
        """Save the model of each part of a partitioned run beside the final one."""
        path = self.results.peer_config.save
        for part in sorted({each.part for each in self.launcher.splits}):
            members = [each for each in self.launcher.ranked() if each.peer in part]
            if not members or path is None:
                continue
            own = str(path.with_stem(f"{path.stem}-part-{min(part)}"))
            of_part = [dump for peer, dump in dumps.items() if peer in part]
            reply = await self._save(members[0], of_part, path=own, spare=None, samples=None)
            if reply is not None and reply["result"]["path"]:
                self.view.emit(f"model of the part with peer {min(part)}: {own}", "model", style="dim", path=own)

    async def _catch_up_alone(self) -> None:
        if self._alone is not None and self.results.fatal is None and self._curve and not self.stop.is_set():
            self.view.show_status("training the single-machine baseline ...")
            loss = max(min(seen.loss for seen in self._curve), self.config.target_loss or 0.0)
            self._alone.match_fastest(self._statuses)
            with suppress(Interrupted):
                await self._compare(partial(self._alone.catch_up, loss))


def _add_result(
    report: dict[str, Any], result: Result, replicas: dict[int, dict[str, Any]], distances: dict[int, float]
) -> None:
    """Fill the fields of a report that describe the final model, and the model of each peer."""
    for row in report["peers"]:
        row.update(replicas.get(row["peer"], {}), consensus_distance=distances.get(row["peer"]))
    accuracies = [row["test_accuracy"] for row in report["peers"] if row["test_accuracy"] is not None]
    report.update(result.test_results(), **result.sizes, train_loss=result.train_loss)
    report["worst_peer_test_accuracy"] = min(accuracies, default=None)
    report["consensus_distance"] = root_mean_square(distances.values()) if distances else None
    if report["rounds"] is not None and result.facts:  # the sums over the peers lack the work of lost ones
        report.update(rounds=result.facts["rounds"], samples=result.facts["samples"], epochs=result.epochs)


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
        except webbrowser.Error, OSError:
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
