"""A model of grapevine/scripts/gossip/hooks: one training loop with momentum SGD or Adam. All sites have equally many batches."""

import asyncio
import json
import time
import zlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.allreduce.pending import PRESENT
from grapevine.channel.shared_memory import make_file, map_vector, take_bytes
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.options.plan import Workload, resolve_request
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.outcome import Outcome
from grapevine.sites.channel.connection import ENCODING, Message
from grapevine.sites.channel.gossip import (
    MOMENT_PARTS,
    NUM_MARKS,
    BaseSettings,
    GradientReady,
    LoopEnded,
    MixedModel,
    MixGradient,
    PhaseModel,
    StepsReport,
)
from grapevine.sites.channel.messages import Finish, LeftCluster, SaveState, StateWritten
from grapevine.sites.channel.slots import make_slots, map_slots
from grapevine.wire.slice_header import Span

BATCH_SIZE: Final = 16
#: The durations of a step with a full batch, and of a skipped one.
STEP_SECONDS, SKIP_SECONDS = 0.25, 0.002
BETA_2: Final = 0.99


@dataclass(frozen=True)
class Problem:
    """What the scripts train. `gradient` takes the peer, the number of earlier steps, and the weights [d]."""

    first: Tensor
    gradient: Callable[[int, int, Tensor], Tensor]
    lr: float
    momentum: float = 0.0
    is_adam: bool = False


class MemorySocket:
    """Replaces `ScriptSocket`. `inbox` has the messages for the script."""

    def __init__(self) -> None:
        self.inbox = asyncio.Queue[Message]()

    def listen(
        self, decode: Callable[[bytes], Message], on_message: Callable[[Message], object], on_end: Callable[[], object]
    ) -> None:
        self._decode, self._on_message, self.hang_up = decode, on_message, on_end

    def write(self, data: bytes) -> None:
        self.inbox.put_nowait(ENCODING.decode(data))

    def close(self) -> None:
        """Do nothing, because the cluster ends a script together with its daemon."""

    def send(self, message: Message) -> None:
        asyncio.get_running_loop().call_soon(self._on_message, self._decode(ENCODING.encode(message)))


class Script(ABC):
    """One process of a script.

    Attributes:
        steps: The steps that it has made or skipped.
        samples: The size of its shard in each step that it has computed, by the number of earlier steps.
        states: Its weights and momentum [2, d] after each such step, by the number of steps.
        second: Adam's second moment [d], without its bias.
        left: The daemon's last message, if the script has reached its end.
    """

    def __init__(self, peer: int, request: ClusterRequest, problem: Problem, slowness: float) -> None:
        self.peer, self.socket, self.reply, self.steps = peer, MemorySocket(), MixedModel(), 0
        self.weights, self.vector = problem.first.clone(), problem.first.clone()
        self.momentum, self.second = torch.zeros(2, len(self.weights))
        self.samples: dict[int, int] = {}
        self.states: dict[int, Tensor] = {}
        self.left: LeftCluster | None = None
        self._request, self._problem, self._slowness = request, problem, slowness
        self._rate_scale = 1.0
        self._unreported: list[tuple[int, float]] = []  # samples and seconds
        self._received: tuple[int, Tensor] | None = None  # a momentum, and the step at which to load it
        size = len(self.vector)
        self.model = PhaseModel("", size, size, "0" * 64, json.dumps({"weight": [0, [size], "torch.float32"]}))
        plan = resolve_request(request, Workload(is_sgd=not problem.is_adam, is_adam=problem.is_adam))
        self.model = self.model.with_plan(plan)
        self._mixes_gradients = bool(plan.mix_gradients)
        if plan.mix_moments:
            path = make_file(4 * (length := Span.whole(size).part(0, MOMENT_PARTS).size))
            self._moments, self.model = map_vector(path, length), self.model._replace(moments_path=str(path))
        if request.sums_gradients or self._mixes_gradients:
            path = make_slots(shapes := ((size,), (0,)))
            (self._slot, _), self._flags = map_slots(path, shapes)
            self.model = self.model._replace(gradient_path=str(path), shapes=shapes)

    @property
    def skips(self) -> bool:
        return self.reply.is_over or self.steps < self.reply.position

    @property
    def _is_longer(self) -> bool:
        """Whether it skips steps beyond those of the loops that have ended."""
        return self.reply.is_over and self.reply.averaged.is_open and self.steps > self.reply.averaged.began

    @property
    def error(self) -> str:
        """Why the command would fail, or an empty string."""
        if self.left is None:
            return "unfinished"
        return (
            "premature"
            if self.reply.averaged.is_premature
            else Outcome(self._request).missing_sites(self.reply.averaged)
        )

    async def run(self, planned: int, before_step: Callable[[], Awaitable[bool]]) -> None:
        """Train, and leave the cluster. `before_step` returns whether to continue, and is also called after the last step."""
        await self._report()
        if self._request.has_own_data and not self.reply.is_over:
            await self._ask(Lengths(planned, planned, True), SitePlan)
        while await before_step() and self.steps < planned:
            samples = await self._compute()
            last = self.reply.last
            if last is not None and self.steps >= last and not (self.skips or self._request.keep_training):
                break
            if samples:
                self.samples[self.steps] = samples
            self._rate_scale = self.reply.standing.rate_scale(1.0)
            await self._step(self._problem.gradient(self.peer, self.steps, self.weights), samples)
        await self._end_loop()
        if not self.reply.averaged.is_premature:
            self.steps = self.reply.averaged.began
        self.socket.send(LoopEnded(False, zlib.crc32(self.weights.numpy().tobytes())))
        self.left = await self._ask(Finish(), LeftCluster)

    async def _compute(self) -> int:
        """Spend the time of a forward and a backward pass, and return the number of samples."""
        batch, began = range(0 if self.skips else BATCH_SIZE), time.monotonic()
        if not self._request.has_whole_batches:
            batch = batch[self.reply.share.part.of(BATCH_SIZE)]
        await asyncio.sleep(SKIP_SECONDS + self._slowness * STEP_SECONDS * len(batch) / BATCH_SIZE)
        self._seconds = time.monotonic() - began
        return len(batch)

    def _apply(self, gradient: Tensor) -> None:
        self.momentum = self._problem.momentum * self.momentum + gradient
        direction = self.momentum
        if self._problem.is_adam:
            self.second = self.second.lerp(gradient**2, (1 - BETA_2) / (1 - BETA_2 ** len(self.samples)))
            direction = self._first_moment() / (self.second.sqrt() + 1e-8)
        self.weights = self.weights - self._rate_scale * self._problem.lr * direction
        self.states[self.steps + 1] = torch.stack([self.weights, self.momentum])

    def _first_moment(self) -> Tensor:
        beta = self._problem.momentum
        return torch.mul(self.momentum, (1 - beta) / (1 - beta ** len(self.samples)))

    def _count(self, samples: int) -> None:
        self.steps += 1
        if samples:
            self._unreported.append((samples, self._seconds))

    def _share(self, gradient: Tensor) -> None:
        self._slot.copy_(gradient)
        self._flags.fill_(PRESENT)

    async def _end_loop(self) -> None:
        await self._report(leaves=True)

    async def _report(self, **fields: Any) -> None:
        done, self._unreported = self._unreported, []
        samples, seconds = sum(each[0] for each in done), sum(each[1] for each in done)
        rates = (self._problem.lr,) * bool(self.samples)
        report = StepsReport(
            self.steps,
            self.reply.round_id,
            num_steps=len(done),
            samples=max(samples, 1),
            fraction=samples / (BATCH_SIZE * len(done)) if done else 1.0,
            seconds=seconds,
            step_seconds=seconds / max(len(done), 1),
            batch_size=0 if self._request.has_whole_batches else BATCH_SIZE,
            site=self.model.site,
            rate_scale=self._rate_scale,
            num_stepped=min(self.steps, 1),
            rates=() if self.skips else rates,
            base_rates=rates,
            keeps_training=self._request.keep_training,
        )
        self._load(await self._ask(report._replace(**fields), MixedModel))

    def _load(self, reply: MixedModel) -> None:
        self.reply = reply
        if path := reply.moments or reply.state:
            self._received = reply.state_steps, unpack_tree(take_bytes(path).numpy().tobytes())["momentum"]
        if reply.has_model:
            self.weights = self.vector.clone()

    def _restore(self) -> None:
        if self._received is not None and self.steps >= self._received[0]:
            self.momentum, self._received = self._received[1], None

    async def _ask(self, request: Message, kind: type) -> Any:
        self.socket.send(request)
        while not isinstance(message := await self.socket.inbox.get(), kind):
            if isinstance(message, SaveState):
                self._save()
        return message

    def _poll(self) -> None:
        while not self.socket.inbox.empty():
            if isinstance(self.socket.inbox.get_nowait(), SaveState):
                self._save()

    def _save(self) -> None:
        path = ""
        if (state := self._state()) is not None:
            Path(path := str(make_file())).write_bytes(pack_tree(state).numpy().tobytes())
        self.socket.send(StateWritten(path, self.steps))

    @abstractmethod
    def _state(self) -> dict[str, Any] | None: ...

    @abstractmethod
    async def _step(self, gradient: Tensor, samples: int) -> None: ...


class LocalScript(Script):
    """Models `OwnSteps`: it takes local steps, and may mix its gradients with those of its neighbours."""

    _in_round = 0

    async def _step(self, gradient: Tensor, samples: int) -> None:
        was_skipped = self.skips
        if samples and self._mixes_gradients:
            self._share(gradient)
            await self._ask(MixGradient(self.reply.round_id, float(samples), is_first=True), MixGradient)
            gradient = self._slot.clone()
        if samples:
            self._apply(gradient)
            self._in_round += 1
        self._count(samples)
        self._restore()
        self._poll()
        if (
            not self.skips or self._is_longer
        ):  # the steps are so long that the script can afford a report after each one
            is_full = was_skipped or self._in_round >= self._request.local_steps
            start, stop, _ = Span.whole(len(self.second)).part(self.steps, MOMENT_PARTS)
            norm = 0.0
            if samples and self.model.moments_path:
                self._moments.copy_(self.second[start:stop])
                norm = float(self._first_moment().norm())
            if samples:
                self.vector.copy_(self.weights - self.vector)
            await self._report(has_update=samples > 0, is_full=is_full, gradient_norm=norm)
            if samples and not self.reply.has_model:
                self.vector.copy_(self.weights)
            if self.reply.has_second_moments:
                self.second[start:stop] = self._moments

    def _load(self, reply: MixedModel) -> None:
        super()._load(reply)
        if reply.has_model:
            self._in_round = 0

    def _state(self) -> dict[str, Any]:
        return {"momentum": self.momentum}


class RingScript(Script):
    """Models `CommonSteps`: it applies the all-reduced gradients."""

    _applied, _is_outdated = (0, 0), False

    async def _step(self, gradient: Tensor, samples: int) -> None:
        self._share(gradient)
        self._is_outdated, lr = False, self._problem.lr
        while not self.skips:
            self._restore()
            weight, self._is_outdated = 0.0 if self._is_outdated else float(samples), False
            marks = (*self.weights[: NUM_MARKS // 2].tolist(), *[float(self.weights.abs().sum())] * (NUM_MARKS // 2))
            offer = GradientReady((self.steps + 1, 0), self._applied, weight, settings=json.dumps([{"lr": lr}]))
            await self._report(offer=offer._replace(rate=lr, marks=marks, base=BaseSettings(0, lr)))
            if self.reply.sum is not None:
                if self.reply.sum.weight:
                    self._apply(self._slot)
                self._applied = max(self._applied, offer.key)
                break
        self._count(samples)
        if self.skips:
            self._poll()
        if self._is_longer:
            await self._report()

    async def _end_loop(self) -> None:
        if not self.skips:
            self._restore()
            self.vector.copy_(self.weights)
        await super()._end_loop()

    def _load(self, reply: MixedModel) -> None:
        if reply.applied is not None:
            self._applied, self.steps = reply.applied, min(self.steps, reply.applied[0])
            self._is_outdated = not self.vector.equal(self.weights)
        super()._load(reply)

    def _state(self) -> dict[str, Any] | None:
        if self._received is not None:
            return None
        moments = pack_tree({"momentum": self.momentum})
        return {"model": self.weights, "key": [*self._applied], "own": None, "moments": moments}
