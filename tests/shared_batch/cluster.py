"""A cluster of training loops that share their batches, in virtual time. Machines can be slow, paused, killed, restarted and disconnected.

The model of each loop is a small vector x. Its gradient depends on x, on the step and on the machine. So two models are equal only if both
loops have made the same steps."""

import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from grapevine.allreduce.contribution import Contribution
from grapevine.allreduce.decision import AllReducePlan, weighted_mean
from grapevine.shared_batch.events import (
    Begin,
    Copy,
    Donate,
    Ended,
    Failed,
    Load,
    More,
    Result,
    StepEvent,
    Transfer,
)
from grapevine.shared_batch.messages import Done, Gradient, Message, Origin, decode, encode
from grapevine.shared_batch.rules import Rules, Stragglers
from grapevine.shared_batch.steps import Steps

#: The size of the whole batch, in samples.
BATCH = 64


def gradient_of_rows(x: Tensor, step: int, rows: Sequence[int]) -> Tensor:
    """Return the mean gradient of some rows of a task. Each row has another one."""
    return x * 0.1 + sum(math.sin(7.0 * row + step) for row in rows) / max(len(rows), 1)


class Machine:
    """A machine with its training loop. seconds: the time that it needs for one sample. models: x before each step that it has made, by the
    id of this state."""

    def __init__(self, cluster: Cluster, slot: int, seconds: float, num_steps: int, min_peers: int) -> None:
        self.slot = slot
        self.seconds = seconds
        self.steps = Steps(slot, min_peers, rules=Rules(stragglers=cluster.stragglers, **cluster.rules))
        self.x = torch.full((3,), 0.0 if cluster.stragglers == "redo" else float(slot))
        self.step = 0
        self.checkpoint: Origin | None = None  # the state with which it begins
        self.vector = self.x  # its last gradient
        self.models: dict[Origin, Tensor] = {}
        self.has_begun = self.has_ended = self.has_failed = self.is_dead = False
        self.paused_until = 0.0
        self.samples = 0
        self._rows: list[int] = []  # in its last gradient
        self._saving = 0.0  # seconds by which the next gradient is late
        self._cluster = cluster
        self.num_steps = num_steps
        self._tick_at: float | None = None
        self._copy: tuple[int, Tensor] | None = None
        self._backlog: deque[Callable[[float], None]] = deque()

    def call(self, work: Callable[[float], None]) -> None:
        """Run some work of this machine, now or when it is no longer paused. The order stays the same, as with a real transport."""
        self._backlog.append(work)
        self._catch_up()

    def _catch_up(self) -> None:
        while self._backlog and not self.is_dead:
            if self._cluster.now < self.paused_until:
                self._cluster.at(self.paused_until, self._catch_up)
                return
            self._backlog.popleft()(self._cluster.now)
            assert (self.steps._roles.leader == self.slot) == (self.steps._roles.leading is not None)
            self._handle()

    def begin(self) -> None:
        self.has_begun = True
        size = self._cluster.num_elements
        self.call(lambda now: self.steps.begin(now, "", self.checkpoint, BATCH * self.seconds if size else 0.0, size))

    def _handle(self) -> None:
        self.steps.drain(lambda to, message: self._cluster.send(self.slot, to, message), self._execute)
        self._schedule_tick()

    def _execute(self, event: StepEvent) -> None:
        match event:
            case Begin(donates_to):
                self._donate(donates_to)
                self._compute()
            case Result(done):
                self._make_step(done)
                self._donate(done.donates_to)
                self._compute()
            case More(keeps):
                self._compute(self._rows if keeps else [])
            case Copy(donor, origin):
                self._cluster.wait_for_state(self, donor, origin)
            case Load():
                self._load()
            case Donate(to):
                self._donate((to,))
            case Ended():
                self.has_ended = True
            case Failed():
                self.has_ended = self.has_failed = True
            case Transfer(close):
                self._cluster.all_reduce(self, close)

    def _schedule_tick(self) -> None:
        when = self.steps.next_at()
        if when is not None and (self._tick_at is None or when < self._tick_at or self._tick_at <= self._cluster.now):
            self._tick_at = when
            self._cluster.at(when, self._tick)

    def _tick(self) -> None:
        self.call(self.steps.tick)

    def _compute(self, before: Sequence[int] = ()) -> None:
        """Compute the next rows. before: those of this step that stay in the gradient."""
        if self.has_ended:
            return
        if self.step >= self.num_steps:
            self.has_ended = True
            self._cluster.at(self._cluster.now, lambda: self.call(self.steps.end))
            return
        rows = range(BATCH)[self.steps.part(BATCH)]
        samples, self._rows = len(rows), [*before, *rows]
        seconds = max(samples, self._cluster.min_samples) * self.seconds
        step, gradient = self.step, (self.x * 0.1 + self.slot + self.step * 0.01) * (samples > 0)
        is_task = self._cluster.stragglers == "redo"
        if is_task:
            gradient = gradient_of_rows(self.x, step, self._rows)
        about = Contribution("model", float(samples), 1, True, "{}", batch_size=BATCH)

        def finish(now: float) -> None:
            if self.step == step:
                self.samples += samples
                self.vector = gradient
                sent = None if self._cluster.exchange_seconds else gradient
                own = Gradient(step, about, seconds, float(samples), 0, 3, None)
                if is_task:
                    own = self.steps.task_gradient(len(self._rows), samples, seconds, 3)
                self.steps.add(own._replace(vector=sent), now)

        self._cluster.at(self._cluster.now + self._saving + seconds, lambda: self.call(finish))
        self._saving = 0.0

    def _make_step(self, done: Done) -> None:
        assert self.step == done.before.step
        self.models[done.before] = self.x.clone()
        if done.vector is not None:
            self.x = self.x - 0.1 * done.vector
        self.step += 1
        self._cluster.weights[done.before.step] = done.sum.weight

    def _donate(self, machines: tuple[int, ...]) -> None:
        self._saving = self._cluster.save_seconds if machines else 0.0
        for slot in machines:
            self._cluster.send_state(self.slot, slot, (self.step, self.x.clone()))

    def receive_state(self, state: tuple[int, Tensor] | None) -> None:
        def receive(now: float) -> None:
            self._copy = state
            self.steps.copied(state is not None, now)

        self.call(receive)

    def _load(self) -> None:
        assert self._copy is not None
        self.step, self.x = self._copy[0], self._copy[1].clone()
        self._compute()


class Cluster:
    """Machines and the network between them.

    speeds: the seconds that each machine needs for a sample. exchange_seconds: how long a vector travels between two machines. With 0,
    vectors are small and travel with the messages. num_elements: the size of the gradient that the machines announce.
    rates: the bytes per second of slow links to the other machines, by machine; only messages take this time."""

    def __init__(
        self,
        speeds: list[float],
        num_steps: int,
        seed: int = 0,
        latency: float = 1e-4,
        together: bool = True,
        exchange_seconds: float = 0.0,
        num_elements: int = 0,
        stragglers: Stragglers = "redo",
        **rules: Any,
    ) -> None:
        self.rules = rules  # further arguments of `Steps`
        self.stragglers = stragglers
        self.num_elements, self.rates, self.num_sums = num_elements, dict[int, float](), 0
        self.exchange_seconds = exchange_seconds
        self.weights: dict[int, float] = {}  # the samples in each step
        self.min_samples = 1  # a smaller part takes as long
        self.num_copies, self.copy_seconds = 0, 10 * latency
        self.save_seconds = 0.0  # how long a loop needs to save its state
        self.busy_until = 0.0  # until then, messages wait behind the bytes of large vectors
        self._vectors: dict[tuple[int, int], dict[int, Tensor]] = {}  # of each sum
        self.now = 0.0
        self.random = random.Random(seed)
        self.latency = latency
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._counter = itertools.count()
        self._num_steps = num_steps
        self._arrives: dict[tuple[int, int], float] = {}  # so that messages keep their order
        self._states: dict[tuple[int, int], tuple[int, Tensor]] = {}
        self._copying: dict[int, tuple[int, Machine, int | None]] = {}
        self.machines: dict[int, Machine] = {}
        self.cut: set[frozenset[int]] = set()
        for slot, seconds in enumerate(speeds):
            self.add(slot, seconds, len(speeds) if together else 1)

    def at(self, time: float, work: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (max(time, self.now), next(self._counter), work))

    def add(self, slot: int, seconds: float, min_peers: int = 1) -> Machine:
        """Start a machine, which may replace a dead one, and let its loop begin soon."""
        new = Machine(self, slot, seconds, self._num_steps, min_peers)
        others = [machine for machine in self.machines.values() if not machine.is_dead and machine.slot != slot]
        self.machines[slot] = new
        for other in others:
            self._connect(new, other)
        self.at(self.now + 0.01, new.begin)
        return new

    def _connect(self, one: Machine, other: Machine) -> None:
        one.call(lambda now: one.steps.link_up(other.slot, now))
        other.call(lambda now: other.steps.link_up(one.slot, now))

    def _disconnect(self, one: Machine, other: Machine) -> None:
        one.call(lambda now: one.steps.link_down(other.slot, now))
        other.call(lambda now: other.steps.link_down(one.slot, now))

    def kill(self, slot: int) -> None:
        dead = self.machines[slot]
        dead.is_dead = True
        for other in self.machines.values():
            if not other.is_dead:
                self._disconnect(other, dead)

    def pause(self, slot: int, seconds: float) -> None:
        self.machines[slot].paused_until = self.now + seconds

    def disconnect(self, i: int, j: int, seconds: float) -> None:
        one, other = self.machines[i], self.machines[j]
        pair = frozenset((i, j))
        if pair in self.cut or one.is_dead or other.is_dead:
            return
        self.cut.add(pair)
        self._disconnect(one, other)

        def reconnect() -> None:
            self.cut.discard(pair)
            if not one.is_dead and not other.is_dead and self.machines[i] is one and self.machines[j] is other:
                self._connect(one, other)

        self.at(self.now + seconds, reconnect)

    def send(self, sender: int, receiver: int, message: Message) -> None:
        one, other = self.machines[sender], self.machines.get(receiver)
        if other is None or other.is_dead or frozenset((sender, receiver)) in self.cut:
            return
        copy = decode(data := encode(message))
        assert copy is not None, message
        delay = self.latency * (0.5 + self.random.random())
        arrives = max(max(self.now, self.busy_until) + delay, self._arrives.get((sender, receiver), 0.0))
        arrives = self._arrives[sender, receiver] = arrives + len(data) / self.rates.get(sender, math.inf)

        def arrive() -> None:
            if self.machines[receiver] is other and not one.is_dead and frozenset((sender, receiver)) not in self.cut:
                other.call(lambda now: other.steps.receive(sender, copy, now))

        self.at(arrives, arrive)

    # large vectors

    def all_reduce(self, machine: Machine, close: AllReducePlan) -> None:
        """Give a machine the mean of the vectors as soon as all others have sent theirs, but wait at most a second."""
        key, self.num_sums = (close.step, close.attempt), self.num_sums + (len(close.owners) > 1)
        vectors, until = self._vectors.setdefault(key, {}), self.now + 1.0
        if machine.slot in close.weights:
            vectors[machine.slot] = machine.vector
        if vectors.keys() >= set(close.owners) and len(close.owners) > 1:
            self.busy_until = self.now + self.exchange_seconds

        def look() -> None:
            missing = [slot for slot in close.owners if slot not in vectors]
            if missing and self.now < until:
                self.at(self.now + 0.01, look)
                return
            mean = None if missing else torch.empty_like(machine.x)
            if mean is not None:
                weighted_mean({i: vectors[i] for i in close.owners}, close.weights, mean)
            lost = missing[0] if missing else None
            machine.call(lambda now: machine.steps.transferred(close, mean, lost, now))

        self.at(self.now + self.exchange_seconds * (len(close.owners) > 1), look)

    # states

    def send_state(self, sender: int, receiver: int, state: tuple[int, Tensor]) -> None:
        self._states[sender, receiver] = state
        self.num_copies += 1
        self.at(self.now + self.copy_seconds, lambda: self._deliver_state(receiver))

    def wait_for_state(self, machine: Machine, donor: int, origin: Origin | None) -> None:
        self._copying[machine.slot] = waits = donor, machine, None if origin is None else origin.step
        self.at(self.now + self.copy_seconds, lambda: self._deliver_state(machine.slot))

        def give_up() -> None:
            if self._copying.get(machine.slot) is waits:
                del self._copying[machine.slot]
                machine.receive_state(None)

        self.at(self.now + 5.0, give_up)

    def _deliver_state(self, receiver: int) -> None:
        if receiver not in self._copying:
            return
        donor, machine, step = self._copying[receiver]
        state = self._states.get((donor, receiver))
        if state is not None and step in (None, state[0]):
            del self._copying[receiver]
            machine.receive_state(state)

    # running

    def run(self, until: float = 1e9) -> None:
        """Run until all machines have ended, or until this time."""
        while self._queue and self._queue[0][0] <= until and not self.is_over:
            self.now, _, work = heapq.heappop(self._queue)
            work()
        self.now = max(self.now, min(until, self.now if self.is_over else until))

    @property
    def is_over(self) -> bool:
        return all(machine.has_ended or machine.is_dead for machine in self.machines.values())

    def check(self) -> None:
        """Check that machines in the same state have the same model."""
        models: dict[Origin, Tensor] = {}
        for machine in self.machines.values():
            for origin, x in machine.models.items():
                assert torch.equal(models.setdefault(origin, x), x), (machine.slot, origin)
