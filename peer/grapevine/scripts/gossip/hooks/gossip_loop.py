"""Runs a training loop under a gossip algorithm, by forwarding its hook events to the current phase's `Participant`."""

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.allreduce.contribution import SKIPPED, AllReduceResult, Contribution
from grapevine.balancing.shards import WHOLE
from grapevine.channel.events import EndedInsideLoop, Event, emit
from grapevine.scripts.gossip.hooks.common_steps import CommonSteps
from grapevine.scripts.gossip.hooks.first_statistics import FirstStatistics
from grapevine.scripts.gossip.hooks.life_cycle import SKIPPING_TO_END, STOPPED_BY_SITE, WITH_MEAN, LifeCycle
from grapevine.scripts.gossip.hooks.loop_end import LoopEnd
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.gossip.hooks.moving_averages import average_over_peers
from grapevine.scripts.gossip.hooks.outcome import Outcome
from grapevine.scripts.gossip.hooks.own_steps import OwnSteps
from grapevine.scripts.gossip.hooks.participant import Participant, trained_ids
from grapevine.scripts.gossip.hooks.pauses import Pauses
from grapevine.scripts.gossip.hooks.phases import Phases
from grapevine.scripts.gossip.hooks.site_rules import SiteRules
from grapevine.scripts.gossip.hooks.skipped_reads import SkippedReads
from grapevine.scripts.gossip.hooks.skipped_state import Moment
from grapevine.scripts.runtime import stop_signals
from grapevine.scripts.runtime.engine import Engine, ScriptContext
from grapevine.scripts.runtime.file_access.stage import ScriptPosition
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.scripts.runtime.step_gradients.site_hooks import SiteGradients
from grapevine.sites.channel.gossip import LATER_PHASE
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.ending import warn_about_missing
from grapevine.sites.core.shared_model import shared_model
from grapevine.sites.core.step_times import StepTimes
from grapevine.system.own_process import print_notice, print_warning

#: After the other peers finish, a loop skips steps up to twice their count plus this margin. It may be waiting for a target loss.
SPARE_STEPS: Final = 100
ENDLESS: Final = "the other peers finished, but this training loop keeps running even with their averaged model"
UNTRAINED: Final = (
    "this peer did not train, because its loop ended within the steps that the run had already completed; the script "
    "received the averaged model, but files saved inside the loop do not contain it"
)
SAME_ORDER: Final = (
    "each peer keeps the order of this DataLoader, because the script may rely on it. Unless that order is random, all peers compute "
    "the same batches, and gain nothing; then use shuffle=True, or add --whole-batches if the script takes nothing by position"
)
OTHER_MODEL: Final = (
    "gossip can't average new tensors that are not an nn.Parameter, or weights whose shapes change inside the loop"
)


class GossipLoop(Engine):
    """Connects a training loop to its gossip daemon."""

    def __init__(self, context: ScriptContext) -> None:
        super().__init__(context)
        daemon, request = context.daemon, context.request
        is_whole = request.has_whole_batches
        seed = None if request.has_own_data else context.seed
        self.batches = Batches(seed, self._divide, are_whole=is_whole, keeps_order=not request.whole_batches)
        make: Callable[..., Gradients] = Gradients
        if request.has_own_data:
            make = partial(SiteGradients, trusts_optimizer=request.trust_optimizer)
        self.gradients = gradients = make(
            self,
            self._samples_of_step,
            print_warning,
            keeps_own=self._before_step,
            on_step=self._after_step,
            on_refusal=daemon.lose,
            num_whole=lambda: 0 if request.has_own_data else self.batches.num_whole,
            num_copies=lambda: self.batches.num_copies,
        )
        self.batches.random.accelerators = gradients.accelerators
        # The weight of a site's gradient must not reveal the tokens or the class weights in its loss.
        gradients.losses.is_idle = request.has_own_data or (is_whole and not request.sums_gradients)
        gradients.losses.declared_reduction = request.loss_reduction
        gradients.losses.num_batches = lambda: self.batches.num_in_step
        gradients.sums_buffers = False
        gradients.skips = lambda: self._script is not None and self._script.skips
        gradients.rate_scale = lambda: 1.0 if self._script is None else self._script.scaled.standing.rate_scale(1.0)
        daemon.on_lost = self._continue_alone
        self._pid, self._patches, self._end = os.getpid(), ExitStack(), LoopEnd(self.end_loop, self._see_line)
        self._times = StepTimes(request, self.batches)
        self._has_caught_up = False  # the steps that a straggler skips after that have a valid model
        self._sites: SiteRules | None = None
        if isinstance(gradients, SiteGradients):
            self._sites = SiteRules(request, gradients, self.batches, self._take_mean)
        self._phases = Phases(daemon, request)
        self._outcome, self._pauses = Outcome(request), Pauses()
        self._first_statistics = FirstStatistics()
        self._reads = SkippedReads(self.batches)
        context.inventory.shard = self.batches.shard
        self._script: Participant | None = None
        self._earlier_steps, self._steps_alone, self._divides = 0, 0, False
        self._num_in_loop = 0  # the steps that the script's moving averages have followed since the last agreement

    def activate(self) -> None:
        optimizers = self._context.optimizers
        self.gradients.is_whole_process = self._phases.frozen.is_whole_process = optimizers is None
        if (scope := self._context.scope) is not None:  # so that older tensors stay out of the state
            self._patches.enter_context(scope.tracking_followers())
            self._patches.enter_context(scope.keeping_results_private())
        self._patches.enter_context(self._pauses.active())  # early, because later handlers look at their callers
        self._patches.enter_context(self._first_statistics.active())
        self._patches.enter_context(self._phases.frozen.active())
        self._patches.enter_context(self.batches.active(has_seed=torch.initial_seed() < 2**32))
        self._patches.enter_context(self.gradients.active())
        self._patches.enter_context(self._context.pausing_time_limits(self._is_behind))
        self._patches.enter_context(self._reads.active())
        if self._sites:
            self._patches.enter_context(self._sites.first_inputs.counted())
        self._patches.enter_context(self._end.active())
        self._patches.enter_context(patched(nn.Module, "load_state_dict", self._seeing_load))
        if self._phases.batch_norm.warm_up:
            self._patches.enter_context(self._phases.batch_norm.active())
        if optimizers is None:
            return
        self.batches.norm_layers.add_existing()
        for optimizer in optimizers:
            self.gradients.register(optimizer)
        self._begin()

    def _seeing_load(self, load: Method) -> Method:
        @wraps(load)
        def new(*args: Any, **options: Any) -> Any:
            result, script = load(*args, **options), self._script
            self._first_statistics.forget()
            if (
                script is not None
                and script.life_cycle in WITH_MEAN
                and script.model.fits
                and self._times.pace.num_peers > 1
            ):
                self._outcome.has_replaced = script.model.has_changed
                self._outcome.is_mean = script.provenance.is_mean
            return result

        return new

    def _is_behind(self) -> bool:
        return self._script is not None and self._script.is_behind

    # for the cluster

    @property
    def steps(self) -> int:
        """The number of steps that the loop has run or skipped, over all phases."""
        return self._earlier_steps + (0 if self._script is None else self._script.count.steps)

    @property
    def position(self) -> ScriptPosition:
        steps = self.steps + self._steps_alone
        is_straggler = self._has_caught_up and isinstance(self._script, OwnSteps)
        return ScriptPosition(steps, steps, self._is_behind() and not is_straggler)

    @property
    def has_trained(self) -> bool:
        return self._script is not None

    def step(self, samples: int, loss: float | None) -> None:
        """Record the loss of the last step. This engine counts the samples itself."""
        self._times.loss = None if loss is None else float(loss)

    @property
    def saved_seconds(self) -> float | None:
        return self._times.pace.saved_seconds

    @property
    def is_first_part(self) -> bool:
        return self.batches.is_first_part

    @property
    def gain(self) -> float:
        return self._times.pace.gain

    @property
    def failure(self) -> ClusterError | None:
        if self._script is None:
            return None
        return self._outcome.failure(self._script) or (self._sites.failure if self._sites else None)

    @property
    def missing_sites(self) -> str:
        return "" if self._script is None else self._outcome.missing_sites(self._script.reply.averaged)

    def summary(self) -> list[str]:
        if (script := self._script) is None:
            return []
        pace = self._times.pace
        pace.rate_advice = script.rate_advice() if self.batches.are_whole else ""
        return [
            *(pace.summary() if pace.num_steps else ()),
            *self._outcome.messages(script, is_common=pace.num_peers > 1 and not self._phases.difference),
            *self._phases.missing,
            *("warning: " * bool(each.cause) + each.message(has_ended=True) for each in script.reply.averaged.missing),
        ]

    def end_loop(self) -> None:
        """Wait until the other loops have ended too, and continue with the means of the model and of its moving averages."""
        if (script := self._script) is None or os.getpid() != self._pid:
            return
        num_steps, self._num_in_loop = 0 if self.position.is_replaying else self._num_in_loop, 0
        self._take_mean()
        self.batches.end_loop()
        is_final = script.life_cycle is LifeCycle.AVERAGED and not script.reply.averaged.has_longer
        is_alone = self._times.pace.num_steps and self._times.pace.num_peers <= 1  # skipped steps count no peers
        if num_steps and is_final and script.model.fits and self._daemon.is_open and not is_alone:
            # With all-reduced gradients, there are no pauses that distinguish a best model from an average.
            needs_name = self._request.has_own_data or isinstance(script, CommonSteps)
            average_over_peers(script, num_steps, needs_name=needs_name)
            self._phases.end_loop(script.model)

    def _take_mean(self) -> None:
        if (script := self._script) is None:
            return
        self._reads.end_loop()
        if not stop_signals.received:
            self._pauses.suspend()
        if script.life_cycle in STOPPED_BY_SITE:
            if self._sites:
                self._sites.end_stopped_loop(script, has_run_out=self._end.has_run_out)
            script.end_stopped_loop()
            self._phases.end_loop(script.model)
            self._use_part()
        # A signal is not the end of the training, so it must not end the others.
        if script.life_cycle in WITH_MEAN or not self._daemon.is_open or stop_signals.received:
            return
        script.skipped.reach(Moment.AFTER_LOOP)
        script.end_loop()
        self._context.files.update()
        self._phases.after_step(script.count.steps, script.reply.frozen_at)
        self._phases.end_loop(script.model)
        warn_about_missing(script.reply.averaged, names_sites=not self.gradients.is_whole_process)

    def _see_line(self, line: int) -> None:
        if self._script is not None:
            self._script.skipped.see_line(line)

    def blame(self, error: BaseException) -> BaseException:
        """If the script exits inside its loop, keep its variables for the last checkpoint. Only the exception still refers to them."""
        if isinstance(error, SystemExit) and not error.code and self._script is not None and os.getpid() == self._pid:
            self._pauses.suspend()
            try:
                self._script.skipped.reach(Moment.AFTER_LOOP)
            except ClusterError as failure:
                return failure
        return error

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the cluster. `is_complete` is whether the script ended normally."""
        if os.getpid() != self._pid:
            return
        self._pauses.suspend()
        if is_complete and self._script is not None:
            self._finish(self._script)
        # At the very end, so that no output of the script hides them.
        self._pauses.files.report()
        if isinstance(self._phases.difference, Event):
            emit(self._phases.difference)
        elif self._phases.difference:
            print_warning(self._phases.difference)
        if self._sites:
            self._sites.close()
        self._patches.close()
        if self._script is not None and not self.gradients.is_whole_process:
            self._outcome.end_block(self._script.reply.averaged)
        self._daemon.close()

    def _finish(self, script: Participant) -> None:
        # A finished script can no longer use the averaged model. With all-reduced gradients, it already had that model.
        is_late = (
            self.gradients.is_whole_process and script.life_cycle not in WITH_MEAN and isinstance(script, OwnSteps)
        )
        if self._request.has_own_data or not self.gradients.is_whole_process:
            self.end_loop()
        if not self._daemon.is_open:
            return
        if (is_late or script.life_cycle not in WITH_MEAN) and self._daemon.num_others:
            self._phases.difference = EndedInsideLoop()
        if script.life_cycle is LifeCycle.AVERAGED and not self._times.pace.num_steps:
            print_warning(UNTRAINED)
        if script.life_cycle in WITH_MEAN:
            self._phases.end_script(script.model, script.save)
        else:
            script.skipped.reach(Moment.AFTER_LOOP)
            self._daemon.finish(script.save)

    # `Reducer`

    def allocate(self, num_elements: int) -> Tensor:
        return torch.empty(num_elements, dtype=torch.float32, device="cpu")

    def all_reduce(self, vector: Tensor, contribution: Contribution) -> AllReduceResult:
        if self._script is None or self.gradients.summing is None or not self._daemon.is_open:
            return SKIPPED
        return self._script.all_reduce(self.gradients.summing, contribution)

    # steps

    def _samples_of_step(self) -> float:
        if self._sites is None:
            return self.batches.samples_of_step()
        return self._sites.samples_of_step(is_following=self._script is not None and self._script.count.is_following)

    def _before_step(self, samples: float, *_: object) -> bool:
        """Return whether the optimizer steps with its local gradient. If not, `all_reduce` is called next."""
        self._pauses.end()
        if self._daemon.is_open and (self._script is None or self._end_phase(self._script)):
            self._begin()
        if (script := self._script) is None or (optimizer := self.gradients.summing) is None:
            return samples > 0
        if not self._daemon.is_open:
            self._outcome.was_alone |= script.life_cycle not in SKIPPING_TO_END
            return samples > 0 and script.life_cycle not in SKIPPING_TO_END
        if not script.count.is_following:
            self._reads.before_step()
        if self._sites and script.count.is_new(trained_ids(optimizer)):
            self._sites.before_step(script, samples, self._phases.planned)
        return script.before_step(optimizer, samples)

    def _after_step(self, optimizer: Optimizer) -> None:
        self._pauses.suspend()
        if (script := self._script) is None or not self._daemon.is_open:
            self._steps_alone += 1
            return
        self._reads.restore_counters()
        self._end.watch()
        is_endless = (
            script.life_cycle is LifeCycle.OVERTAKEN
            and script.count.steps > 2 * script.reply.averaged.most_steps + SPARE_STEPS
        )
        if not (script.model.has(optimizer) and script.model.fits):
            if script.model.fits:
                self.end_loop()
                self._daemon.finish(script.save)
            self._daemon.lose(OTHER_MODEL)
        elif self._sites and script.life_cycle in STOPPED_BY_SITE:
            self._sites.leave_out(script, optimizer)
        elif is_endless and not self._request.has_own_data:
            self._daemon.finish(script.save)
            self._daemon.lose(ENDLESS)
        else:
            self._outcome.has_replaced, script.may_repeat = False, self.batches.may_repeat
            self._num_in_loop += not script.count.is_following
            script.after_step(optimizer)
            self._has_caught_up |= not self._is_behind()
            self._phases.after_step(script.count.steps, script.reply.frozen_at)
            if self._sites:
                self._sites.after_step(script, optimizer)
            if self.gradients.is_between_steps:
                self._use_part()
            if isinstance(script, OwnSteps) and script.life_cycle not in WITH_MEAN:
                self._pauses.watch(script)

    # phases

    def _end_phase(self, script: Participant) -> bool:
        """End the phase if the current step trains other parameters, or needs its own gradient. Return whether a new one must begin."""
        if script.count.is_following:
            return False
        model = script.model
        needs_own = self.gradients.is_opaque and (script.slots is not None or script.moments is not None)
        if not (
            needs_own or model.lacks(self.gradients.optimizers) or (script.life_cycle in WITH_MEAN and not model.fits)
        ):
            return False
        planned = self._sites.planned if self._sites and script.count.in_loop else 0
        if model.fits:
            self._take_mean()
        if script.life_cycle not in WITH_MEAN:
            return False
        self._phases.end_phase(partial(script.save, ends_phase=True))
        if self._daemon.is_open:
            self._outcome.end_phase(script.reply.averaged)
            self._phases.after_step(script.reply.averaged.began)  # also right if the script has skipped this phase
            self._phases.keep_missing(script.reply.averaged)
            self._earlier_steps, self._phases.planned = self.steps, planned
            self.gradients.forget_dropped()
        return self._daemon.is_open

    def _begin(self) -> None:
        """Join the cluster, and continue with its model. Raises ClusterError."""
        if self._script is None:
            self._context.begin_training()
            self._first_statistics.undo_large_changes()
        self._reads.begin_phase()
        script = self._join()
        script.begin()
        self._daemon.can_go_on, self._has_caught_up = True, not script.reply.position
        if script.reply.position:
            self._context.files.rejoin(script.reply.began_at)
        self._context.files.update()
        if script.reply.position == LATER_PHASE:
            print_notice(
                "the run is in a later phase; the script skips the steps before it, so the metrics that it reports for them are wrong"
            )
        elif script.reply.position and self._reads.is_replaying:
            print_notice(f"the run is at step {script.reply.position}; the script skips the steps before it")
        elif script.reply.position:
            print_notice(
                f"the run is at step {script.reply.position}; the script skips the steps before it, so the metrics that it "
                "reports for them are wrong"
            )

    def _join(self) -> Participant:
        request, optimizers = self._request, self.gradients.optimizers
        earlier = self._script.model.parameters if self._script else ()
        means = self._script.provenance.means if self._script else ()
        make_vector = partial(ScriptVector, optimizers, earlier, has_own_data=request.has_own_data)
        with shared_model(make_vector, request, optimizers, self.gradients.find_opaque()) as shared:
            exchanges, message = shared.gradients is not None, shared.message
            self.gradients.losses.is_local = not exchanges
            if exchanges and not (request.sums_gradients or request.has_own_data):
                self._times.mixes_gradients()
            parts = self._daemon, request, self.gradients, self._times, shared, self._reads, self._context.inventory
            self._script = CommonSteps(*parts) if exchanges and request.sums_gradients else OwnSteps(*parts)
            self._script.provenance.means.extend(means)
            may_freeze = isinstance(self._script, CommonSteps) and self._script.may_freeze
            if self._context.sources is not None:
                message = message._replace(sources=tuple(self._context.sources.current().items()))
            self._phases.begin(shared.model, message, may_freeze=may_freeze)
        return self._script

    # shards

    def use_shards(self) -> None:
        if self.batches.are_whole and not (self._request.whole_batches or self._request.has_own_data):
            self._request = self._request._replace(split="loader")
            self.batches.are_whole = self.gradients.losses.is_idle = False
            self._times.use_shards()

    def _divide(self) -> None:
        self._divides = True
        self._use_part()

    def _use_part(self) -> None:
        if (
            (script := self._script) is None
            or not self._daemon.is_open
            or not (self._divides or self.batches.problem is not None)
        ):
            return
        part = WHOLE if self._request.has_own_data else script.reply.share.part
        self.batches.use_part(part, script.reply.share.delay, self._daemon.join().peer)
        if self.batches.may_repeat and self.batches.has_loader and self._daemon.num_others:
            script.site.say_once(SAME_ORDER)
        # Loaders prefetch, and the first batch after the skipped steps must contain its real samples.
        lead = (self.batches.num_ahead + 2) * script.count.plan.stride
        # No replay restores the sums of a straggler after the end of the run. So it computes them, with the final model.
        is_idle = script.life_cycle in SKIPPING_TO_END and (self._request.has_own_data or not self.batches.are_whole)
        if is_idle or script.count.steps + lead < script.reply.position:
            self.batches.skip()

    def _continue_alone(self, reason: str) -> None:
        if self._script is not None:
            self._script.lose_daemon()
        self.batches.use_part(WHOLE, 0)
        print_warning(f"{reason}; the loop continues without the cluster, with full batches")
