"""A training loop as the trainer of a gossip algorithm. With ring all-reduce, it exchanges each gradient before the step of its optimizer.

Otherwise the daemon mixes models. The loop then reports its model after the steps of a round, when a new round has opened, and as often as
this costs almost no time. So a round that closes early has most of its steps. A late or resumed loop skips steps, with almost empty
batches, until it has the position of the run. The daemon's ends are script_link.py and gradient_link.py in grapevine/daemon."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from grapevine.members.lockstep import LEAD
from grapevine.members.loop_progress import MAX_RATES
from grapevine.options.request import ClusterRequest
from grapevine.script import stop_signals
from grapevine.script.daemon_connection import ClusterError, DaemonConnection
from grapevine.script.gossip.accumulation import Accumulation
from grapevine.script.gossip.gradient_mixing import CURE_OF_MIXING, mixes_gradients
from grapevine.script.gossip.gradient_slots import GradientSlots
from grapevine.script.gossip.kept_files import KeptFiles
from grapevine.script.gossip.loop_end import LoopEnd
from grapevine.script.gossip.model_vector import ModelVector
from grapevine.script.gossip.phases import Phases
from grapevine.script.gossip.saved_state import Received, packed, packed_apart
from grapevine.script.gossip.step_count import StepCount
from grapevine.script.gossip.training_length import IGNORED, describe, planned_steps
from grapevine.script.optimizer_state import parameters_of
from grapevine.script.patching import Method, patched
from grapevine.script.split.batches import Batches
from grapevine.script.split.gradient_vector import GradientVector
from grapevine.script.split.gradients import Gradients
from grapevine.script.step_settings import rate_of, with_rate
from grapevine.sharing import channel
from grapevine.sharing.channel import Lengths, Mixed, MixGradient, Moved, Offer
from grapevine.sharing.contribution import SKIPPED, Contribution, Sum
from grapevine.sharing.pace import Pace, cure_for
from grapevine.sharing.parts import WHOLE, Part, Share
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning

#: Reports within a round take at most this fraction of the time.
REPORTING: Final = 0.04
#: A loop that skips steps reports so often, and any loop reports its gain so often, in seconds.
REPORT_SECONDS: Final = 1.0
#: So many first steps have whole batches. They are reported one by one, so that the daemon knows the time of such a step.
WHOLE_STEPS: Final = 2
#: If the mean of all models takes longer, a line says what the script waits for.
PATIENT_SECONDS: Final = 10.0
#: After the end of the others, a loop skips steps until it has twice as many as they had, plus so many. It may wait for a certain loss.
SPARE_STEPS: Final = 100
#: A site leaves out at most so many times the steps that it has made, unless it has planned more.
SPARE_FACTOR: Final = 100
ENDLESS: Final = "the other machines have ended, but this training loop does not end with their mean model"
PREMATURE: Final = (
    "the training has not continued: the script has ended after {} steps, but the run is at step {}. The model does not improve in "
    "skipped steps, so turn early stopping off for them"
)
UNTRAINED: Final = (
    "this process has not trained, because its loop has ended in the steps that the run had made already; the script has got the mean "
    "model, but no file from inside its loop has it"
)
REPLACED: Final = "after its loop, the script has loaded other weights, such as its best checkpoint, in place of the mean of all models"
ONE_SITE: Final = (
    f"{REPLACED}. That is the model of one site; keep the mean, or use ring-all-reduce without --local-steps"
)
ALONE: Final = (
    "this site has made its last steps without the cluster, so its model may have forgotten the data of all others"
)
UNEQUAL: Final = (
    "one site has ended after {} steps, and another one after {}, so the model may have forgotten the data of the first"
)
STOPPED: Final = (
    "another site has ended after step {}, so this one skips its further steps, and its figures for them are wrong"
)
LEFT_OUT: Final = (
    "this site has left out its last {} steps, so that the model does not forget a site that had ended. If no script has stopped early, "
    "set --site-steps; --keep-training allows such steps"
)
ONE_RATE: Final = (
    "the learning-rate schedulers of the sites disagree; all use the highest rate, whatever the script prints"
)
DRIFTED: Final = (
    "this script had other weights than the first machine, and has got those of that one; load or change weights, and call the "
    "optimizers, in the same way on all machines"
)
NO_GRADIENTS: Final = "--compress: LBFGS needs exact gradients; leave the option out"
SLOW_SITE: Final = "waiting for the other machines; a site may validate, restart or be cut off"
#: A line says what the script waits for if a round takes so many seconds.
SLOW_SECONDS: Final = 60.0
CURE: Final = "a faster link, more --local-steps, or --wire-dtype int8"
OTHER_MODEL: Final = (
    "gossip can't mix new tensors that are no nn.Parameter, nor weights whose shapes change inside the loop"
)
EARLY_PHASE: Final = (
    "the script has ended before it has reached the phase in which the run is; start the same script on all machines"
)
UNNOTICED: Final = (
    "the script has ended inside its training loop, or a debugger has hidden the end of this loop; so it has kept the model of this "
    "machine, not the mean of all"
)


@dataclass(slots=True)
class _Unreported:
    """The steps since the last report. samples, whole: of this machine, and of their batches."""

    has_moved: bool = False
    num_steps: int = 0
    samples: float = 0.0
    whole: float = 0.0
    seconds: float = 0.0


class GossipLoop:
    """The steps of a training loop with its daemon. If the connection is lost, the loop continues alone.

    seed: the same on all machines. steps: how many the loop has made or skipped in this phase, and earlier_steps: before it.
    on_first_step: called before the first one."""

    def __init__(self, daemon: DaemonConnection, request: ClusterRequest, seed: int) -> None:
        has_own_data, whole_batches = request.has_own_data, request.whole_batches
        self._count, self._request, self._local_steps = StepCount(), request, request.local_steps
        self.on_first_step: Callable[[], object] = lambda: None
        cure = cure_for(request.compress_ratio) if request.sums_gradients else CURE
        self.pace = Pace(cure=cure, counts_samples=whole_batches or has_own_data)
        self.batches = Batches(seed, self._divide, are_whole=whole_batches)
        self.gradients = gradients = Gradients(self, self.batches.samples_of_step, print_warning)
        self.batches.random.accelerators = gradients.accelerators
        gradients.is_alone, gradients.on_step, gradients.on_refusal = self._before_step, self._after_step, daemon.lose
        gradients.losses.is_idle, gradients.sums_buffers = not request.sums_gradients, False
        gradients.num_whole = lambda: self.batches.num_whole
        self._daemon, daemon.on_lost = daemon, self._continue_alone
        self._has_own_data, self._whole_batches = has_own_data, whole_batches
        self._pid, self._patches, self._end = os.getpid(), ExitStack(), LoopEnd(self.end_loop)
        self._files = KeptFiles(lambda: self.steps < self._mixed.position and not self._is_current)
        self._first = 0, 0  # the loop skips up to here: its steps, and the optimizers of the last one
        self._slots: GradientSlots | None = None  # if the loop exchanges gradients
        self._mixing: GradientSlots | None = None  # if it mixes models, and also the gradients of neighbours
        self._accumulation, self._applied = Accumulation(), (0, 0)
        self._rates: dict[int, float] = {}  # by the number of a sum in its step
        self._stopped_at: int | None = None  # `StepCount.in_loop` when another site had ended
        self._planned = self._num_left_out = 0
        self._say_once = cache(print_notice)
        self._has_replaced = False  # the mean, by other weights
        self._model: ModelVector | None = None
        self._phases, self.earlier_steps = Phases(daemon, has_own_data=has_own_data), 0
        self._mixed = Mixed()  # the last reply
        self._state: Received | None = None
        self._new, self._in_round = _Unreported(), 0
        self._is_stale = False  # whether the model is not that of the run, because the loop has skipped steps
        self._is_outdated = False  # whether the present gradient belongs to other weights
        self._has_trained_alone = self._divides = self._has_mean = self._awaits_reply = False
        self._stepped_at = self._report_at = self._gain_at = self._report_seconds = 0.0
        self._weight, self._gain = 0.0, channel.Gain()
        self._loss: float | None = None  # if the loop reports it

    def activate(self, optimizers: list[Optimizer] | None) -> None:
        """Take part from now on. optimizers: those of `grapevine.join`; None: the whole process is the script."""
        self.gradients.is_whole_process = self._phases.frozen.is_whole_process = optimizers is None
        self._patches.enter_context(self._phases.frozen.active())
        self._patches.enter_context(self.batches.active(has_seed=torch.initial_seed() < 2**32))
        self._patches.enter_context(self.gradients.active())
        self._patches.enter_context(self._end.active())
        self._patches.enter_context(self._files.active())
        self._patches.enter_context(patched(nn.Module, "load_state_dict", self._seeing_load))
        if optimizers is None:
            return
        for optimizer in optimizers:
            self.gradients.register(optimizer)
        self._begin()

    def _seeing_load(self, load: Method) -> Method:
        @wraps(load)
        def new(*args: Any, **options: Any) -> Any:
            result = load(*args, **options)
            if self._has_mean and self._model is not None and self._model.fits and self.pace.num_machines > 1:
                self._has_replaced = self._model.has_changed
            return result

        return new

    # for the cluster

    @property
    def steps(self) -> int:
        return self._count.steps

    @property
    def has_trained(self) -> bool:
        return self._model is not None

    def step(self, samples: int, loss: float | None) -> None:
        """As `Cluster.step`. The samples of a step are counted here."""
        self._loss = None if loss is None else float(loss)

    def has_run_out(self, error: BaseException | None) -> bool:
        """Return False, because a loop gets all its batches."""
        return False

    @property
    def gain(self) -> float:
        return self.pace.gain

    def summary(self) -> list[str]:
        sentences = list(self.pace.summary()) if self.pace.num_steps else []
        if self._has_replaced and self._slots is not None:
            sentences.append(f"{REPLACED}; other machines may have chosen another one")
        elif self._has_replaced:
            sentences.append(f"{REPLACED}; files from inside the loop have the model of this machine")
        elif self._has_mean and self.pace.num_machines > 1 and self._slots is None and not self._phases.difference:
            sentences.append(
                "after its loop, the script got the mean of all models; figures and files from inside the loop are those of this machine"
            )
        return (
            sentences + self._phases.missing + [each.sentence(has_ended=True) for each in self._mixed.averaged.missing]
        )

    def end_loop(self) -> None:
        """Wait until the other loops have ended too, and continue with the mean of all models."""
        if self._stopped_at is not None and self._model is not None:
            self._phases.end_loop(self._model)
            self._num_left_out, self._stopped_at = self._num_left_out + self._count.in_loop, None
            self._count.steps = self._mixed.position
            self._count.begin_loop()
            self._use_part()
        if self._model is None or self._has_mean or not self._daemon.is_open or os.getpid() != self._pid:
            return
        if stop_signals.received:  # this is not the end of the training, so it must not end the others
            return
        if self._slots is not None and not self._skips:
            self._restore()
            self._model.vector.copy_(self._model.copy())
        self._report(leaves=True)
        self._has_mean, self._accumulation = self._mixed.has_model, Accumulation()
        self._phases.end_loop(self._model)
        self._count.begin_loop()
        if self._is_current:  # all scripts count on from the same step
            self._count.steps = self._mixed.averaged.began
        if not self.gradients.is_whole_process:  # `grapevine.join` prints no summary
            for each in self._mixed.averaged.missing:
                print_warning(each.sentence(has_ended=True))
        if num_lost := self._mixed.averaged.num_lost:
            print_warning(f"the mean model lacks the last steps of {num_lost} of the machines, which were lost")

    @property
    def failure(self) -> ClusterError | None:
        """Why a script that ends now lacks the result of the training."""
        if self._mixed.position == channel.LATER_PHASE:
            return ClusterError(EARLY_PHASE, ExitCode.CONFIG)
        if self.is_premature or (not self._has_mean and self.steps < self._first[0]):
            return ClusterError(PREMATURE.format(self.steps, self._mixed.position), ExitCode.CONFIG)
        if self._has_replaced and self._has_own_data and not self._request.sums_gradients:
            return ClusterError(ONE_SITE, ExitCode.INCOMPLETE)
        if self._has_own_data and self._has_trained_alone:
            return ClusterError(ALONE, ExitCode.INCOMPLETE)
        return None

    @property
    def is_premature(self) -> bool:
        """Whether the scripts of all machines have ended before the step of their checkpoint."""
        return self._has_mean and self._mixed.averaged.is_premature

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the cluster. is_complete: whether the script has ended normally."""
        if os.getpid() != self._pid:
            return
        # A script that has ended can't use the mean any more. With common gradients, it has had this model anyway.
        is_late = self.gradients.is_whole_process and not self._has_mean and self._slots is None
        if is_complete and (self._has_own_data or not self.gradients.is_whole_process):
            self.end_loop()
        if is_complete and self._daemon.is_open:
            if self.has_trained and (is_late or not self._has_mean) and self._daemon.num_others:
                self._phases.difference = UNNOTICED
            if self._is_current and not self.pace.num_steps:
                print_warning(UNTRAINED)
            if self._model is not None and self._has_mean:
                self._phases.end_script(self._model, self._save)
            else:
                self._daemon.finish(self._save)
        fewest, most = self._mixed.averaged.fewest_steps, self._mixed.averaged.most_steps
        # At the very end, so that no output of the script hides them.
        if self._has_own_data and most > fewest + (LEAD + 1) * self._local_steps:
            print_warning(UNEQUAL.format(fewest, most))
        if self._phases.difference:
            print_warning(self._phases.difference)
        if self._num_left_out:
            print_warning(LEFT_OUT.format(self._num_left_out))
        self._patches.close()
        self._daemon.close()

    # `Adder`

    def allocate(self, num_elements: int) -> Tensor:
        return torch.empty(num_elements, dtype=torch.float32, device="cpu")

    def add_up(self, vector: Tensor, contribution: Contribution) -> Sum:
        optimizer, model = self.gradients.summing, self._model
        if optimizer is None or model is None:
            return SKIPPED
        gradient, has_scaler = self.gradients.vector_of(optimizer), self.gradients.has_scaler
        own = contribution._replace(weight=self._weight * gradient.take_density() * contribution.is_finite)
        if self._skips:
            model.write_buffers()
            return SKIPPED
        if self._slots is not None:
            total = self._exchange(self._slots, optimizer, gradient, own)
        else:
            total = self._accumulate(optimizer, gradient, own)
            if self._mixing is not None and total.weight:
                total = self._mix(self._mixing, gradient, total)
        if total.is_finite:
            return total
        if has_scaler:  # it skips the step
            self._count.add_step(_trained_ids(optimizer))
        return Sum(0.0, (1 << len(gradient.parameters)) - 1, False, "") if has_scaler else SKIPPED

    def _accumulate(self, optimizer: Optimizer, gradient: GradientVector, own: Contribution) -> Sum:
        self._accumulation.add(gradient, own.weight, own.present)
        if not (self._count.applies and own.is_finite):
            return SKIPPED._replace(is_finite=own.is_finite)
        groups, number = optimizer.param_groups, self._count.key[1]
        rate = max(self._mixed.rates[number : number + 1], default=0.0)
        return Sum(*self._accumulation.take(gradient), True, with_rate(groups, rate) if rate > rate_of(groups) else "")

    def _mix(self, slots: GradientSlots, gradient: GradientVector, own: Sum) -> Sum:
        """Replace a gradient by the mean of the neighbourhood."""
        if self._awaits_reply:  # as in `_report`
            self._receive()
        slots.write(gradient, own.present)
        self._daemon.send(MixGradient(self._mixed.opened, own.weight, is_first=not self._count.key[1]))
        began, self._awaits_reply = time.monotonic(), True
        reply, seconds = self._next_reply(), time.monotonic() - began
        self._stepped_at += seconds
        self.pace.add_wait(seconds, 1, gradient.flat.nbytes)
        return own if reply is None else own._replace(present=slots.read_gradient(gradient))

    def _exchange(self, slots: GradientSlots, optimizer: Optimizer, gradient: GradientVector, own: Contribution) -> Sum:
        """Hand a gradient to the daemon. In a common step, replace it by the mean. The daemon can answer with a new state instead."""
        count, overflows = self._count, not own.is_finite and self.gradients.has_scaler
        slots.write(gradient, own.present)
        while not self._skips:
            self._restore()
            weight, self._is_outdated = 0.0 if self._is_outdated else own.weight, False
            offer = Offer(count.key, count.applies, self._applied, weight, own.is_finite, overflows)
            if count.applies:
                offer = offer._replace(settings=own.settings, rate=rate_of(optimizer.param_groups), marks=slots.marks())
            self._report(offer=offer)
            if not self._daemon.is_open:
                return Sum(own.weight, own.present, own.is_finite, "")
            if not count.applies:
                return SKIPPED._replace(is_finite=own.is_finite)
            if (total := self._mixed.sum) is not None:
                return total._replace(present=slots.read(gradient)) if total.weight else total
        return SKIPPED

    # steps

    @property
    def _skips(self) -> bool:
        is_in_step = (self.steps, self._count.num_stepped) < self._first and self._daemon.is_open
        return self._is_over or self.steps < self._mixed.position or is_in_step

    @property
    def _is_over(self) -> bool:
        """Whether the loop skips all its further steps."""
        return self._mixed.is_over or self._stopped_at is not None

    @property
    def _is_current(self) -> bool:
        """Whether the model is the mean after a training that has gone on meanwhile."""
        return self._has_mean and not self.is_premature

    def _before_step(self, weight: float, *_: object) -> bool:
        """Return whether the optimizer makes its step with its own gradient; otherwise `add_up` follows. weight: its samples."""
        if self._model is None and self._daemon.is_open:
            self._begin()
        self._follow_parameters()
        optimizer, count, last = self.gradients.summing, self._count, self._mixed.last
        if optimizer is None or not self._daemon.is_open:
            self._weight, self._has_trained_alone = weight, self.has_trained and not self._is_over
            return weight > 0 and not self._is_over
        is_new = count.is_new(parameters := _trained_ids(optimizer))
        if is_new and last is not None and self.steps >= last and not (self._skips or self._request.keeps_training):
            self._stop(last)
        if is_new and count.in_loop == 1 and self._has_own_data and not self._is_over:
            self._agree_on_length()
        count.add_gradient(parameters)
        self._weight = 0.0 if self._skips else weight
        if self._weight and count.applies and count.key[1] < MAX_RATES:
            self._rates[count.key[1]] = rate_of(optimizer.param_groups)
        return (
            self._weight > 0 and not (self._slots or self._mixing) and count.accumulation == 1 and not self._mixed.rates
        )

    def _stop(self, last: int) -> None:
        """Take the common model, and skip the rest of the loop."""
        made = self._count.in_loop
        self.end_loop()
        self._stopped_at = made
        print_notice(STOPPED.format(last))

    def _agree_on_length(self) -> None:
        self._planned = self._request.site_steps or planned_steps(self.gradients.optimizers) or self._phases.planned
        own = Lengths() if self._has_line_search else Lengths(self._planned, self.batches.epoch)
        self._daemon.send(own)
        began, self._awaits_reply = time.monotonic(), True
        if isinstance(shortest := self._next_reply(), Lengths):
            self._count.accumulation, self._stepped_at = own.over(shortest), self._stepped_at + time.monotonic() - began
            self._report_at = 0.0
            if self._request.site_steps and not shortest.planned:
                print_warning(IGNORED)
            if sentence := describe(own, shortest):
                self._say_once(sentence)

    @property
    def _has_line_search(self) -> bool:
        """Such an optimizer needs the loss of its gradient, so it makes its own steps."""
        return any(isinstance(each, LBFGS) for each in self.gradients.optimizers)

    def _after_step(self, optimizer: Optimizer) -> None:
        if self._model is None or not self._daemon.is_open:
            return
        self._end.watch()
        self._phases.after_step(self.steps)
        if not (self._model.has(optimizer) and self._model.fits):
            if self._model.fits:
                self.end_loop()
                self._daemon.finish(self._save)
            self._daemon.lose(OTHER_MODEL)
            return
        if self._stopped_at is not None:
            self._count.add_step(_trained_ids(optimizer))
            self.batches.skip()
            if self._count.in_loop > max(SPARE_FACTOR * (self._stopped_at + 1), 2 * self._planned):
                raise ClusterError(
                    f"{ENDLESS}; end it after a number of steps, or add --keep-training", ExitCode.CONFIG
                )
            return
        self._has_mean = self._has_replaced = False
        if (
            self._mixed.is_over
            and not self._has_own_data
            and self.steps > 2 * self._mixed.averaged.most_steps + SPARE_STEPS
        ):
            self._daemon.finish(self._save)
            self._daemon.lose(ENDLESS)
            return
        if self._slots is None:
            self._is_stale |= self._skips
            self._new.has_moved |= self._weight > 0 and self._count.applies
        if self._count.add_step(_trained_ids(optimizer)):
            self._count_step()
        if self.gradients.is_between_steps and self._count.applies:
            self._between_steps()

    def _between_steps(self) -> None:
        if self._slots is None:
            self._restore()
        else:
            self._applied = max(self._applied, self._count.key) if self._mixed.sum is not None else self._applied
        is_asked = False
        while (message := self._daemon.receive(waits=False)) is not None:
            is_asked |= isinstance(message, channel.Opened)
            if isinstance(message, channel.Save):
                self._save()
        if self._slots is not None:
            if self._skips and time.monotonic() >= self._report_at:
                self._report()
        elif self._is_stale and not self._skips:
            self._new, self._is_stale = _Unreported(), False
            self._report(is_full=True)
        elif self._in_round >= self._local_steps and not self._skips:
            self._report(is_full=True)
        elif ((is_asked or self.steps <= WHOLE_STEPS) and not self._skips) or time.monotonic() >= self._report_at:
            self._report()
        self._use_part()

    def _count_step(self) -> None:
        now, new, weight = time.monotonic(), self._new, self._weight
        if weight:
            whole = max(self.batches.num_whole, weight)
            self._in_round += self._count.applies
            new.num_steps, new.samples, new.whole = new.num_steps + 1, new.samples + weight, new.whole + whole
            new.seconds += now - self._stepped_at if self.pace.num_steps else 0.0
            self._measure(weight, whole)
        self._stepped_at = now

    def _measure(self, own: float, whole: float) -> None:
        """Record a step for the summary. If the machines have different batches, all of them together count as one batch."""
        share = self._mixed.share
        if self._has_own_data or self._whole_batches:
            whole = own / self._mixed.work
        self.pace.use(share._replace(part=Part(0.0, min(own / whole, 1.0))))
        self.pace.add(0.0, own, whole)

    def _follow_parameters(self) -> None:
        """Begin a new phase if the present step trains other parameters. Raises ClusterError."""
        if (model := self._model) is None or not self._daemon.is_open:
            return
        if not (model.lacks(self.gradients.optimizers) or (self._has_mean and not model.fits)):
            return
        planned = self._planned if self._count.in_loop else 0
        if model.fits:
            self.end_loop()
        if not self._has_mean:
            return
        # The optimizers belong to the next phase already, so the last checkpoint of this one lacks their settings.
        state = partial(packed_apart, self.gradients, model.vector, self._applied, has_own=False)
        self._phases.end_phase(lambda: self._daemon.send_optimizers(state() if self._slots else None, self.steps))
        if self._daemon.is_open:
            self._phases.keep_missing(self._mixed.averaged)
            self.earlier_steps, self._count, self._in_round = self.earlier_steps + self.steps, StepCount(), 0
            self._mixed, self._state, self._rates, self._phases.planned = Mixed(), None, {}, planned
            self._first = self._applied = 0, 0
            self._has_mean = self._is_stale = False
            self.gradients.forget_dropped()
            self._begin()

    def _begin(self) -> None:
        """Join the cluster, and continue with its model. Raises ClusterError."""
        if self._model is None:
            self.on_first_step()
        earlier = self._model.parameters if self._model else ()
        try:
            self._model = ModelVector(self.gradients.optimizers, earlier, has_own_data=self._has_own_data)
            sums = self._request.sums_gradients and not self._has_line_search
            mixes = mixes_gradients(self._request, self.gradients.optimizers)
            slots = GradientSlots(self._model) if sums or mixes else None
            self._slots, self._mixing = (None, slots) if mixes else (slots, None)
            if mixes and not self._has_own_data:
                self.pace.cure = CURE_OF_MIXING
        except OSError as error:
            raise ClusterError(f"can't share the model with the daemon: {error.strerror}") from None
        message = self._model.message
        try:
            if self._request.compress_ratio and slots is None:
                raise ClusterError(NO_GRADIENTS, ExitCode.CONFIG)
            message = message._replace(gradient_path=str(slots.path), shapes=slots.shapes) if slots else message
            self._phases.begin(self._model, message)
        finally:
            if slots is not None:
                channel.remove(slots.path)
            channel.remove(Path(self._model.message.path))
        self._report()
        self._daemon.can_go_on = True
        self._first, self._files.began_at = (self._mixed.position, self._mixed.num_stepped), self._mixed.began_at
        if self._mixed.position == channel.LATER_PHASE:
            print_notice(
                "the run is in a later phase; the script skips the steps before it, so its figures for them are wrong"
            )
        elif self._mixed.position:
            print_notice(
                f"the run is at step {self._mixed.position}; the script skips the steps before it, so its figures for them are wrong"
            )

    def _report(self, *, is_full: bool = False, leaves: bool = False, offer: Offer | None = None) -> None:
        """Send the steps since the last report to the daemon, and continue with the model that it returns."""
        assert self._model is not None
        if self._awaits_reply:  # the script has caught a ctrl-C that came during the last report
            self._receive()
        new, self._new, began = self._new, _Unreported(), time.monotonic()
        if new.has_moved:
            self._model.read()
        if began >= self._gain_at:
            self._gain_at, self._gain = began + REPORT_SECONDS, channel.Gain(self.pace.gain, *self.pace.limit())
        losses = self.gradients.whole_loss if self._loss is None else [self._loss]
        moved = Moved(
            self.steps,
            self._mixed.opened,
            has_moved=new.has_moved,
            is_full=is_full,
            leaves=leaves,
            num_steps=new.num_steps,
            samples=max(round(new.samples), 1),
            fraction=new.samples / new.whole if new.whole else 1.0,
            seconds=new.seconds,
            loss=sum(map(float, losses))
            if losses and (new.has_moved or new.num_steps) and not self._has_own_data
            else math.nan,
            batch_size=self.batches.batch_size,
            min_samples=self.batches.min_samples,
            gain=self._gain,
            num_stepped=self._count.num_stepped,
            rates=() if self._skips else tuple(self._rates.values()),
            offer=offer,
        )
        self._daemon.send(moved)
        self._awaits_reply = True
        if leaves and self._daemon.is_open and not self._daemon.has_message(PATIENT_SECONDS):
            print_notice("the training loop has ended; waiting for the other machines, and for the mean of all models")
        self._receive()
        self._use(self._mixed.share, time.monotonic() - began, has_copied=new.has_moved)

    def _next_reply(self) -> Mixed | Lengths | MixGradient | None:
        """Wait for the reply to the last request. None: the daemon has ended."""
        while True:
            if self._daemon.is_open and not self._daemon.has_message(SLOW_SECONDS):
                self._say_once(SLOW_SITE)
            if isinstance(message := self._daemon.receive(), Mixed | Lengths | MixGradient | None):
                self._awaits_reply = False
                return message
            if isinstance(message, channel.Save):
                self._save()

    def _receive(self) -> None:
        """Wait for the reply to a report, and load its model."""
        assert self._model is not None
        if not isinstance(message := self._next_reply(), Mixed):
            return
        was_over, self._mixed = self._mixed.is_over, message
        if message.applied is not None:  # after a partition, the script can be ahead of the run
            self._applied, self._count.steps = message.applied, min(self.steps, message.applied[0])
            self._is_outdated = self._model.has_changed and self.gradients.summing is not None
        if message.state or message.moments:
            self._state = Received(message)
        if message.has_model:
            self._model.write()
        self.pace.has_unequal_sites |= message.has_unequal_sites
        if message.rates:
            self._say_once(ONE_RATE)
        if message.has_drifted:
            self._say_once(DRIFTED)
        if message.is_over and not was_over:
            print_notice(
                f"the others have ended their training, so this machine skips its steps after step {self.steps}"
            )

    def _use(self, share: Share, seconds: float, *, has_copied: bool) -> None:
        """Handle the end of a report that has taken so many seconds."""
        assert self._model is not None
        self._stepped_at += seconds
        if has_copied:
            self._report_seconds = min(self._report_seconds or seconds, seconds)
        self._report_at = time.monotonic() + (REPORT_SECONDS if self._skips else self._report_seconds / REPORTING)
        self.pace.add_wait(seconds, max(self._in_round, 1), self._model.vector.nbytes)
        self._in_round *= not self._mixed.has_model and self._slots is None
        for sentence in self.pace.news():
            print_notice(sentence)
        is_needed = share.num_machines > 1 and not (self.pace.is_undivided or self._has_own_data or self._whole_batches)
        if is_needed and (problem := self.batches.problem) is not None:
            self.pace.is_undivided = True
            print_notice(f"{problem}. Now each machine computes whole batches, so the steps get no shorter")

    # parts

    def _divide(self) -> None:
        self._divides = True
        self._use_part()

    def _use_part(self) -> None:
        if not self._daemon.is_open or not (self._divides or self.batches.problem is not None):
            return
        # A loader requests batches in advance, and the first one after the skipped steps must have its samples.
        is_far = self._is_over or self.steps + self.batches.num_ahead + 2 < self._mixed.position
        part = WHOLE if self._has_own_data and self._whole_batches else self._mixed.share.part
        self.batches.use_part(part, 0, self._daemon.join().peer)
        if is_far:
            self.batches.skip()

    def _continue_alone(self, reason: str) -> None:
        self._mixed, self._has_mean = Mixed(), False
        self.batches.use_part(WHOLE, 0)
        print_warning(f"{reason}; the loop continues without the cluster, with whole batches")

    # the state of the optimizers

    def _save(self) -> None:
        assert self._model is not None
        if self._slots is None:
            state = packed(self.gradients.state)
        elif self._state is not None:
            state = None
        else:
            model = self._model.vector if self._has_mean else self._model.copy()
            state = packed_apart(self.gradients, model, self._applied)
        self._daemon.send_optimizers(state, self.steps)

    def _restore(self) -> None:
        """Load the state from the daemon, if the loop has reached it."""
        assert self._model is not None
        if (state := self._state) is not None and self.steps >= state.steps:
            self._state = None
            state.restore(self.gradients, is_in_step=self._slots is not None)
            if self._slots is not None:
                self._model.write()


def _trained_ids(optimizer: Optimizer) -> list[int]:
    return [id(each) for each in parameters_of(optimizer) if each.requires_grad]
