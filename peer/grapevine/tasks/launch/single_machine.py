"""Train the single-machine baseline, for a comparison with the cluster. The model, data, seed and learning rate are the same.

This training runs in the launcher. It computes as many batches as the fastest peer would in the same time if it never had to wait. So the
comparison is fair even if the peers share the processors of this host.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from typing import Final

import torch

from grapevine.assembly.events import make_events, own_rule
from grapevine.assembly.parts import counts_samples, make_optimizer, num_train_samples, samples_per_step
from grapevine.assembly.training import initialize, monitors_of
from grapevine.gossip.core.run_length import RunLength
from grapevine.monitoring.report.observation import Observation
from grapevine.options.config import Config
from grapevine.system.event_loop import IsCancelled
from grapevine.tasks.placement import AMPLE_VECTORS, place_of_model
from grapevine.tasks.results import code_of_task, loss_of, make_evaluator
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.data.map_epochs import MapEpochs
from grapevine.training.data.sampling import SampleStream, partition_dataset, with_sampler
from grapevine.training.devices import CPU, free_bytes, has_streams
from grapevine.training.evaluate import Cancelled, Evaluator
from grapevine.training.loading import device_of_task
from grapevine.training.model.replica import Replica
from grapevine.training.step.learning_rates import ScheduleClock
from grapevine.training.step.own_optimizer import takes_num_steps
from grapevine.wire.gossip_pb2 import StatusReply

#: While the peers train, this training may use this many seconds of processor time between two evaluations of the cluster. So it hardly
#: slows the peers down. If the time is too short, the loss curve of the single machine ends before that of the cluster.
STEP_SECONDS: Final = 0.1
#: After the end of the run, the single machine may train for this many seconds to reach the loss of the cluster.
CATCH_UP_SECONDS: Final = 5.0
#: After the end of the run, the loss of the single machine is evaluated whenever its number of batches has grown by this factor.
CATCH_UP_FACTOR: Final = 1.1


class SingleMachine:
    """The single-machine baseline. It computes on the device of peer 0, except with `on_cpu`.

    Args:
        is_timed: Whether it runs alone, and the duration of its steps counts. It then places its model like a peer. Otherwise its model
            and its optimizer are on the device only if the peers have ample memory beside them.

    Attributes:
        speed: How many batches per second the emulated machine computes.
        params: The model [d].
        nonfinite_in_a_row: The number of latest batches whose gradient was NaN or infinite.
    """

    def __init__(self, config: Config, *, on_cpu: bool = False, is_timed: bool = False) -> None:
        device = CPU if on_cpu else device_of_task(config.task, config.device)
        replica = Replica.load(config.task, config.seed, device=device, options=config.task_options).check()
        task, data, model = replica.task, replica.train_data, replica.flatten(keeps_masters=False)
        self._losses: list[tuple[int, float]] = []  # (number of batches, loss after them)
        self.speed = 0.0
        self._batch_size = config.batch_size
        share = with_sampler(partition_dataset(task, data, 1, seed=config.seed), replica.sampler, "iid")[0]
        self._stream = SampleStream(share, config.seed, 0, config.batch_size)
        initialize(config, replica, [share])
        self._gradient_worker = LocalGradientWorker(task, model, data, epochs=MapEpochs.of(data, self._stream))
        if is_timed:
            place = place_of_model(config, 0, replica, partial(self._gradient_worker.warm_up, data, 2))
        else:
            ample_bytes = AMPLE_VECTORS * (config.peers + 1) * 4 * model.layout.dim
            place = device if has_streams(device) and free_bytes(device) >= ample_bytes else CPU
        self.params = model.read_vector(torch.empty(model.layout.dim, dtype=torch.float32, device=place))
        epoch = num_train_samples(config, replica.epoch_data)
        self._seconds, limit = 0.0, config.max_seconds
        self.length = length = RunLength(
            config.max_samples, config.max_epochs, epoch, elapsed=lambda: limit and self._seconds / limit
        )

        def steps(in_ticks: bool) -> int:
            if in_ticks:
                return length.own_ticks() - 1
            if counts_samples(config) and takes_num_steps(task):  # its steps are those of the cluster
                return self._batches * config.batch_size // samples_per_step(config)
            return self._optimizer.schedule.num_own_steps

        def epochs() -> int:
            return int(length.epochs(self._batches * config.batch_size) or 0)

        clock = ScheduleClock(
            int, length.own_ticks, length.own_ticks, steps, epochs=epochs, monitors=monitors_of(config)
        )
        with replica.setting_up():
            self._optimizer = make_optimizer(config, task, model, self.params, epoch, clock=clock)
        length.has_schedule = self._optimizer.schedule.follows_length
        self.evaluator = make_evaluator(config, replica)
        rule = own_rule(self._optimizer)
        step_samples = 0 if counts_samples(config) and takes_num_steps(task) else config.batch_size
        self._events = make_events(config, replica, rule, length, step_samples)
        self._validator = cache(partial(Evaluator, replica, config.eval_samples, config.batch_size))
        self._batches = 0
        self.nonfinite_in_a_row = 0

    @property
    def curve(self) -> list[Observation]:
        """The loss of the single machine over time. Each time is the number of batches divided by `speed`, and not measured."""
        if not self.speed:
            return []
        size = self._batch_size
        return [Observation(n / self.speed, n, loss, 0.0, n * size) for n, loss in self._losses]

    def match_fastest(self, peers: Iterable[StatusReply | None]) -> None:
        """Set the speed of the emulated machine to that of the fastest peer. The time in which a peer waits does not count."""
        speeds = [
            peer.samples_started / (peer.seconds * (1 - peer.idle_fraction) * self._batch_size)
            for peer in peers
            if peer is not None and peer.seconds > 0 and peer.idle_fraction < 1
        ]
        self.speed = max(speeds, default=self.speed)

    def train_until(self, seconds: float, cancelled: IsCancelled) -> None:
        """Compute the batches that the emulated machine completes within `seconds` since the start, and add the new loss to the curve."""
        if not self._losses:
            self._observe(cancelled)
        enough_at = time.thread_time() + STEP_SECONDS
        self._train(seconds * self.speed, lambda: cancelled() or time.thread_time() > enough_at)
        self._observe(cancelled)

    def catch_up(self, loss: float, cancelled: IsCancelled) -> None:
        """Continue until the loss of the single machine is at most `loss`, which the cluster has reached, or for CATCH_UP_SECONDS."""
        enough_at = time.monotonic() + CATCH_UP_SECONDS

        def enough() -> bool:
            return cancelled() or time.monotonic() > enough_at

        while self._losses and self._losses[-1][1] > loss and not enough():
            self._train(max(self._batches + 1, CATCH_UP_FACTOR * self._batches), enough)
            self._observe(enough)

    def _train(self, batches: float, enough: Callable[[], bool]) -> None:
        """Train until `batches` batches were computed since the start, or `enough` returns True. Raise Fatal if the code of the task
        fails."""
        while self._batches + 1 <= batches and not enough():
            self.step(self._batches / self.speed if self.speed else 0.0)

    def step(self, seconds: float) -> None:
        """Train on the next batch, after `seconds` of training. Raise Fatal if the code of the task fails."""
        self._seconds = seconds
        with code_of_task("the single-machine baseline was trained"):
            if (events := self._events) is not None:
                events.validate_if_due(
                    self._batches,
                    clock := self._batches * self._batch_size,
                    lambda: self._validator().evaluate(self._optimizer.rule.evaluated(self.params)),
                )
                if events.has_due(clock):
                    events.deliver(clock, self.params)
            self._gradient_worker.load(self.params)
            position = self._stream.position
            batch = self._gradient_worker.compute(
                self._stream.next(), self._stream.seed, position, make_room=self._optimizer.rule.make_room
            )
            if batch.finite:
                gradient = batch.gradient.to(self.params.device)
                self._optimizer.step(gradient, self._batches * self._batch_size, 1 / batch.num_samples)
        self.nonfinite_in_a_row = 0 if batch.finite else self.nonfinite_in_a_row + 1
        self._batches += 1

    def _observe(self, cancelled: IsCancelled) -> None:
        with suppress(Cancelled):
            model = self._optimizer.rule.evaluated(self.params)
            self._losses.append((self._batches, loss_of(self.evaluator, model, cancelled)))
