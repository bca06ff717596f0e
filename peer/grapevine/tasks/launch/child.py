"""Run one peer of a local cluster in a process that the launcher has forked.

It trains and ends like a standalone peer, except that it concludes the run only if the launcher asks it to, because a run has one model.
The peer sends the fields of `launcher.Child` (channel.py), and the launcher sends: addresses, request, stop, leave, exit. If the
connection breaks, the launcher has ended, and the peer stops too.
"""

import asyncio
import logging
import multiprocessing.util
import os
import signal
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import torch
from rich.console import Console
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from grapevine.assembly.parts import parameter_server_of
from grapevine.daemon.base_peer import BoundPorts
from grapevine.gossip.core.algorithm import is_finite
from grapevine.launch.slots.process import open_peer
from grapevine.launch.slots.start import Slot
from grapevine.members.outcome import Outcome
from grapevine.members.validation import Validation
from grapevine.monitoring.report.model_file import expected_bytes
from grapevine.monitoring.terminal.console import Reporter
from grapevine.system.event_loop import (
    STOPPING,
    Background,
    IsCancelled,
    add_signal_handler,
    cancel_and_wait,
    first_of,
    run_loop,
)
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.own_process import exit_at_once
from grapevine.system.stopping import exit_after_sigterm
from grapevine.tasks.conclusion import Conclusion, Result
from grapevine.tasks.launch.channel import Channel, encoded
from grapevine.tasks.launch.last_model import LastModel
from grapevine.tasks.loss_watch import watch_loss
from grapevine.tasks.peer import TaskPeer
from grapevine.tasks.results import Results, code_of_task
from grapevine_topology import Solutions, reuse_solutions

log = logging.getLogger("grapevine.cluster")

#: The interval of the heartbeats to the launcher.
HEARTBEAT_SECONDS: Final = 0.5
#: The consensus distance is estimated from this many elements of the models.
SAMPLED_ELEMENTS: Final = 4096


class Rank(NamedTuple):
    """What a peer has after its training. The greatest one concludes the run."""

    has_final_model: bool
    num_peers: int
    is_finite: bool
    is_server: bool
    is_trusted: bool
    is_current: bool
    rounds: int


class LocalPeer:
    """Runs a peer for the launcher. The public methods after `run` answer its requests."""

    def __init__(self, peer: TaskPeer, channel: Channel) -> None:
        self._peer, self._channel = peer, channel
        self._addresses: asyncio.Future[Sequence[str]] = asyncio.get_running_loop().create_future()
        self._may_leave = asyncio.Event()
        self._last_model = LastModel(peer.config.save)
        self._averaged: dict[str, object] = {}  # the metadata that `average` changes
        self._watching = asyncio.create_task(self._watch_loss(), name="loss")
        self._conclusion: Conclusion | None = None
        self._is_orphan = False
        size, generator = peer.replica.model.layout.dim, torch.Generator().manual_seed(0)
        is_small = size <= SAMPLED_ELEMENTS
        self._sampled = (
            torch.arange(size, device="cpu")
            if is_small
            else torch.randint(size, [SAMPLED_ELEMENTS], generator=generator, device="cpu")
        )

    async def run(self) -> ExitCode:
        """Train, send the summary, and answer requests until the launcher releases this process."""
        peer, send, code = self._peer, self._channel.send, ExitCode.OK
        obeying = asyncio.create_task(first_of(self._obey(), self._send_heartbeats()), name="launcher")
        peer.validator.listeners.append(self._send_validation)
        peer.on_start.append(self._announce_training)
        try:
            summary: dict[str, Any] = (await peer.run(self._address_book, linger=self._linger)).as_dict()
            for name, num_bytes in peer.end.means.gathered.items():  # the curve is no cost of the algorithm
                summary[name] = max(summary[name] - num_bytes, 0)
            send("missing_sites", peer.missing_sites)
            send("summary", summary)
        except Fatal as fatal:
            send("fatal", (int(fatal.code), fatal.message))
            code = fatal.code
        await self._announce_end(has_failed=code is not ExitCode.OK)
        send("ended", True)
        await obeying
        if self._is_orphan:
            self._last_model.keep_as_earlier()
        return code

    async def _address_book(self, bound: BoundPorts) -> Mapping[int, str]:
        self._channel.send("metrics_port", bound.metrics_port)
        self._channel.send("address", bound.address)
        return dict(enumerate(await self._addresses))

    def _announce_training(self) -> None:
        self._channel.send("resumed", self._peer.resumed)
        self._channel.send("first_samples", self._peer.parts.algorithm.state.samples_clock)
        self._channel.send("ready_at", time.monotonic())

    def _send_validation(self, seen: Validation) -> None:
        if seen.peer == self._peer.peer:  # the others may have only some of the task's metrics
            self._channel.send("validation", seen.as_dict())

    async def _watch_loss(self) -> None:
        def send(outcome: Outcome, loss: float) -> None:
            self._channel.send("point", (outcome.seconds, outcome.rounds, loss, outcome.samples))

        try:
            await watch_loss(self._peer, send, self._last_model)
        except Fatal as fatal:
            self._channel.send("fatal", (int(fatal.code), fatal.message))

    async def _linger(self) -> None:
        await self._announce_end(has_failed=False)
        await self._may_leave.wait()

    async def _announce_end(self, *, has_failed: bool) -> None:
        peer, master = self._peer, self._peer.runner.master
        self._stop_watching()
        await asyncio.wait([self._watching])
        own, outcome = peer.control.coordination.members.own, peer.outcome
        rank = Rank(
            has_final_model=outcome is not None,
            num_peers=0 if outcome is None else outcome.num_peers,
            is_finite=not has_failed and await asyncio.to_thread(is_finite, master.params),
            is_server=peer.peer == parameter_server_of(peer.config),
            is_trusted=not own.is_quarantined,
            is_current=not own.is_behind,
            rounds=master.rounds,
        )
        self._channel.send("split", peer.split)
        self._channel.send("rank", rank)

    def _stop_watching(self) -> None:
        if not self._watching.cancelling():  # it then needs a moment to free the module
            self._watching.cancel()

    def _stop(self, reason: str) -> None:
        self._stop_watching()
        self._peer.request_stop(reason)
        if not self._addresses.done():
            self._addresses.set_result([])

    async def _send_heartbeats(self) -> NoReturn:
        while True:
            await asyncio.sleep(HEARTBEAT_SECONDS)
            self._channel.send("is_hung", "trainer_hung" in self._peer.health.problems)
            await self._channel.drain()

    async def _obey(self) -> None:
        async def answer(number: int, method: str, arguments: dict[str, Any]) -> None:
            self._channel.send("reply", (number, await getattr(self, method)(**arguments)))

        add_signal_handler(signal.SIGTERM, self._stop, "SIGTERM")
        exit_after_sigterm(self._peer.stop_seconds)
        answers: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            async for kind, content in self._channel.messages():
                if kind == "exit":
                    break
                if kind == "stop":
                    self._stop(content)
                elif kind == "leave":
                    self._may_leave.set()
                elif kind == "request":
                    answers.add(task := group.create_task(answer(*content)))
                    task.add_done_callback(answers.discard)
                elif kind == "addresses" and not self._addresses.done():
                    self._addresses.set_result(content)
            else:
                self._is_orphan = True
                self._stop("the launcher has ended")
            self._may_leave.set()
            await cancel_and_wait([*answers])

    async def sample(self) -> tuple[float, list[float]] | None:
        """Return the weight of this peer's model in the mean, and the sampled elements."""
        peer, params = self._peer, self._peer.runner.master.params
        with suppress(RuntimeError):  # its device may have failed
            values = await asyncio.to_thread(lambda: params[self._sampled].tolist())
            return peer.parts.algorithm.state.weight_in_mean, values
        return None

    async def gather(self, rounds: int) -> None:
        """Get the model of a stopped run from the other peers. If that fails, the replica takes its place."""
        with suppress(TimeoutError, RuntimeError, MemoryError):
            async with asyncio.timeout(self._peer.stop_seconds):
                await self._peer.end.gather_stopped(rounds)

    async def dump(self, path: str) -> float | None:
        """Write this peer's own model [d] to a file for `average`. Return its weight in the mean."""
        params = self._peer.runner.master.params
        with suppress(OSError, RuntimeError, SafetensorError):
            if await asyncio.to_thread(is_finite, params):
                await asyncio.to_thread(lambda: save_file({"model": self._peer.own_model()}, path))
                return self._peer.parts.algorithm.state.weight_in_mean
        return None

    async def average(self, weights: dict[str, float]) -> bool:
        """Replace the final model by the weighted mean of these files. Return False if that fails, which leaves no valid model."""

        def average() -> None:
            final = self._peer.end.model()
            model = (self._peer.runner.master.params if final is None else final[0]).zero_()
            self._peer.parts.algorithm.state.evaluated = lambda weights, start: weights  # the files have had that
            for path, weight in weights.items():
                model.add_(load_file(path)["model"].to(model.device), alpha=weight / sum(weights.values()))

        try:
            await asyncio.to_thread(average)
        except OSError, RuntimeError, SafetensorError:
            return False
        if self._peer.split is None:
            self._averaged = {"model": "stopped", "contributors": len(weights)}
        return True

    async def save(self, path: str | None, spare: str | None, samples: int | None) -> dict[str, Any]:
        """Write the model to `path`, and `spare` as `Results.spare_path`."""
        config = self._peer.config.model_copy(update={"save": path and Path(path)})
        try:
            self._results = Results(config, Reporter(Console(quiet=True)), is_held=True)
        except ConfigError as error:
            self._results = Results(config.model_copy(update={"save": None}), Reporter(Console()), is_held=True)
            self._results.fatal = Fatal(ExitCode.CONFIG, str(error))
        with self._results as results:
            results.spare_path = None if spare is None else Path(spare)
            self._conclusion = Conclusion(self._peer, results)
            if samples is None and self._peer.outcome is None:  # a replica also contains the samples of other peers
                samples = self._peer.parts.algorithm.state.samples_clock
            await self._conclusion.save(samples=samples, **self._averaged)
        return self._concluded(self._conclusion)

    async def evaluate(self, has_failed: bool) -> dict[str, Any]:
        """Evaluate the model that `save` has written."""
        assert self._conclusion is not None
        await self._conclusion.evaluate(needs_all=True, has_failed=has_failed)
        return self._concluded(self._conclusion)

    def _concluded(self, conclusion: Conclusion) -> dict[str, Any]:
        results, fatal = self._results, self._results.fatal
        return {
            "result": asdict(conclusion.result),
            "fatal": fatal and (int(fatal.code), fatal.message),
            "is_state_dict": results.is_state_dict,
            "why_no_model": results.why_no_model,
            "seconds_to_target": results.seconds_to_target,
        }

    async def evaluate_replica(self) -> dict[str, float | None]:
        """Return the report's fields for this peer's own model, or nothing if the task fails."""

        def evaluate(cancelled: IsCancelled) -> dict[str, float | None]:
            with code_of_task():
                evaluator, model = self._peer.make_evaluator(), self._peer.own_model()
                loss, accuracy = evaluator.test(model, cancelled)
                return {"train_loss": evaluator.loss(model, cancelled), "test_loss": loss, "test_accuracy": accuracy}

        background = Background()
        with suppress(Fatal, TimeoutError):
            return (
                await first_of(background.run(evaluate), background.until_hung(self._peer.config.round_timeout)) or {}
            )
        return {}

    async def publish(self, result: dict[str, Any], error: str | None) -> None:
        Result(**result).publish(self._peer, error)


async def _run(slot: Slot, end: socket.socket) -> ExitCode:
    def prepare(peer: TaskPeer) -> None:
        # The channel would send this first message only after the checks, which block its event loop.
        with suppress(OSError):
            end.sendall(encoded("fingerprint", peer.parts.identity.fingerprint))
        peer.prepare()

    channel = await Channel.open(end)
    try:
        async with open_peer(slot, partial(TaskPeer, shares_log=True), prepare) as peer:
            channel.send("model", _describe_model(peer))
            code = await LocalPeer(peer, channel).run()
    except Fatal as fatal:
        channel.send("fatal", (int(fatal.code), fatal.message))
        code = fatal.code
    await channel.close()
    return code


def _describe_model(peer: TaskPeer) -> dict[str, object]:
    """Return what the launcher needs to know about the model. Raise Fatal if it can't be saved."""
    try:
        num_bytes = 0 if peer.config.save is None else expected_bytes(peer.replica)
    except ConfigError as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None
    return {
        "elements": peer.replica.model.layout.dim,
        "file_bytes": num_bytes,
        "has_one_model": peer.end.has_one_model,
        "lr": peer.replica.lr,
        "stop_seconds": peer.stop_seconds,
        "memory": peer.parts.memory,
        "workload": peer.parts.algorithm.state.plan.workload._asdict(),
        "chunks": peer.parts.algorithm.state.plan.chunks,
    }


def child_main(slot: Slot, end: socket.socket, solved: Solutions) -> None:
    """Run the forked process of a peer. This function never returns.

    Args:
        end: The socket to the launcher.
        solved: Expensive parts of the communication schedule, precomputed once by the launcher.
    """
    # The terminal sends these signals to all processes. The peers ignore them, because the launcher stops the peers.
    for sign in STOPPING:
        if sign is not signal.SIGTERM:
            signal.signal(sign, signal.SIG_IGN)
    os.environ.pop("PYTHONSAFEPATH", None)  # it was for the fork server, not for programs that the task starts
    code = ExitCode.BUG
    try:
        reuse_solutions(solved)
        code = run_loop(_run(slot, end))
    except Exception:
        log.exception(
            "peer %d: stopped by an internal error", slot.number, extra=event("failed", code=int(code), exit=code.name)
        )
    finally:
        end.close()
        logging.shutdown()
        # This removes the task's semaphores, such as the lock of tqdm. Otherwise Python would warn that they have leaked.
        multiprocessing.util._run_finalizers(0)  # type: ignore[attr-defined]
        exit_at_once(code)  # the regular shutdown of torch and the interpreter would take long
