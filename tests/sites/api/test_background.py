"""A loop trains while its daemon mixes, and each of its steps is in the model exactly once."""

import math
import random
import time
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn

from grapevine import Gossip
from grapevine.channel.shared_memory import remove_file
from grapevine.launch.addresses import free_address
from grapevine.members.site_lengths import SitePlan
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.shards import local_of
from grapevine.sites.channel.connection import Message
from grapevine.sites.channel.gossip import MeanReply, MeanRequest, MixedModel, RunStep, StepReached, StepsReport
from grapevine.sites.channel.messages import SaveState, StateWritten
from grapevine.sites.core import background, model_vector
from grapevine.sites.core import site as site_module
from grapevine.sites.core.background import SHARE, SMALL, BackgroundSite, can_train_on, report_interval
from grapevine.sites.core.shared_model import SharedModel
from grapevine.sites.core.step_times import StepTimes
from grapevine.sites.core.transfers import Transfers
from grapevine.sites.daemon.background_loop import MAX_UNREAD, BackgroundLoop
from grapevine.sites.daemon.script_trainer import ScriptTrainer
from tests.sites.api.groups import StartGroup, flat, wrapped

#: A step adds this to each weight.
UNIT: Final = 1.0
#: A mixing adds this, which bfloat16 rounds away at first.
MIXED: Final = 2.0**-9
COPY_SECONDS: Final = 0.02


class Daemon:
    """Runs a real `ScriptTrainer`, and replies only in `work`, or if the loop waits."""

    is_open, seconds_per_model = True, 1.0

    def __init__(self, vector: Tensor) -> None:
        self.params, self.trainer = vector.clone(), ScriptTrainer(vector, "", 1, lambda _: None)
        self.trainer.open(0, self.params, nullcontext())
        self.sent: list[Message] = []
        self.replies, self._requests = deque[Message](), deque[Message]()
        self.num_mixed = self.num_waits = self.num_invalid = 0
        self.rejects = self.interrupts = False

    def send(self, message: Message) -> None:
        self.sent.append(message)
        if isinstance(message, StepsReport | MeanRequest):
            assert not self._requests
            self._requests.append(message)

    def mix(self) -> None:
        displacement = self.trainer.close(0, "quota").displacement
        assert displacement is not None
        self.params.add_(displacement).add_(MIXED)
        self.num_mixed += 1
        self.trainer.open(0, self.params, nullcontext())

    def work(self) -> None:
        if not self._requests:
            return
        request, trainer = self._requests.popleft(), self.trainer
        report: Any = request.report if isinstance(request, MeanRequest) else request
        is_valid = report.has_update and trainer.add(report, 1.0, is_last=False)
        self.num_invalid += report.num_steps * (not is_valid)
        if isinstance(request, MeanRequest):
            trainer.show(torch.full_like(self.params, 77.0))
            self.replies.append(MeanReply(True))
            return
        if report.is_full and report.round_id == trainer.round_id:
            self.mix()
        has_model = report.round_id != trainer.round_id or not is_valid
        is_rejected, self.rejects = has_model and (self.rejects or not is_valid), False
        reply = MixedModel(trainer.give() if has_model else report.round_id, has_model, is_rejected=is_rejected)
        self.replies.append(reply._replace(seconds_per_model=self.seconds_per_model))

    def has_message(self, seconds: float) -> bool:
        return True

    def receive(self, *, waits: bool = True) -> Message | None:
        if waits and not self.replies:
            if self.interrupts:
                self.interrupts = False
                raise KeyboardInterrupt
            self.num_waits += 1
            self.work()
        return self.replies.popleft() if self.replies else None


class Loop:
    """A site in virtual time. A step adds `UNIT` to all weights and statistics."""

    skips, plan = False, SitePlan()

    def __init__(self, dtype: torch.dtype, local_steps: int) -> None:
        self.steps, self.now, self.copying = 0, 1.0, 0.0
        self.model: Any = nn.Sequential(nn.Conv2d(3, 4, 2), nn.BatchNorm2d(4))
        self.model.to(dtype=dtype, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.model.register_parameter("scalar", nn.Parameter(torch.zeros((), dtype=dtype)))
        transfers = Transfers()
        replica = Replica(self.model, [torch.optim.SGD(self.model.parameters())])
        self.vector = replica.make_vector(transfers, has_own_data=False)
        remove_file(Path(self.vector.message.path))
        self.vector.vector.zero_()
        self.vector.write()
        self.vector.transfers = Mock(wraps=transfers)
        self.vector.transfers.to_host.side_effect = self._copy
        daemon: Any = Daemon(self.vector.vector)
        request = ClusterRequest([], {"algorithm": "dpsgd", "local_steps": local_steps})
        times = StepTimes(
            request,
            Mock(num_whole=0.0, batch_size=0, min_samples=1, num_ahead=0, problem=None, picks_own_batches=False),
        )
        shared = SharedModel(self.vector, None, None, self.vector.message)
        self.daemon, self.site = daemon, BackgroundSite(daemon, request, times, shared, self)

    def _copy(self, *arguments: Any) -> None:
        self.now, self.copying = self.now + COPY_SECONDS, self.copying + COPY_SECONDS
        Transfers().to_host(*arguments)

    def step(self, change: float = UNIT, seconds: float = 0.1) -> None:
        for each in self.vector.tensors():
            each.detach().add_(change)
        self.steps, self.now, self.site.has_update = self.steps + 1, self.now + seconds, True
        self.site.add_step(1, counts=True)
        self.site.report_if_due(is_asked=self.site.poll())

    def values(self) -> Tensor:
        return torch.cat([each.detach().flatten().float() for each in self.vector.tensors()])

    def end(self) -> Tensor:
        """Report the last steps, and return the daemon's model without the mixing."""
        self.site.report(is_full=True)
        self.daemon.mix()
        result: Tensor = self.daemon.params - MIXED * self.daemon.num_mixed
        return result

    def reports(self) -> list[StepsReport]:
        found = (each.report if isinstance(each, MeanRequest) else each for each in self.daemon.sent)
        return [each for each in found if isinstance(each, StepsReport)]

    def shareable_optimizers(self) -> list[Any]:
        return []

    def complete(self, report: StepsReport) -> StepsReport:
        return report

    def load(self, reply: MixedModel, load_model: Callable[[], object]) -> None:
        load_model()

    def save(self) -> None:
        self.site.save(lambda writer: {})


@pytest.fixture
def make_loop(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Loop]:
    def make(dtype: torch.dtype = torch.float32, local_steps: int = 1, *, is_large: bool = True) -> Loop:
        monkeypatch.setattr(background, "SMALL", 0 if is_large else SMALL)
        loop = Loop(dtype, local_steps)
        for module in (background, site_module):
            monkeypatch.setattr(module, "time", Mock(monotonic=lambda: loop.now))
        return loop

    monkeypatch.setattr(model_vector, "PIECE", 16)
    monkeypatch.setattr(site_module, "write_state", lambda *_: "")
    return make


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [1, 3])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("seed", range(6))
def test_no_step_is_lost_or_counted_twice(make_loop: Any, seed: int, dtype: torch.dtype, local_steps: int) -> None:
    chance, loop = random.Random(seed), make_loop(dtype, local_steps, is_large=seed % 3 > 0)
    site, daemon = loop.site, loop.daemon

    def show_mean() -> None:
        mean, own = site.get_mean(1.0), loop.values()
        loop.vector.show(mean)
        assert loop.values().eq(77).all()
        loop.vector.write()
        assert torch.equal(loop.values(), own)

    def interrupt() -> None:
        daemon.interrupts = True
        with suppress(KeyboardInterrupt):
            site.finish_request()
        daemon.interrupts = False

    total = torch.zeros_like(loop.values())
    events = [daemon.work, daemon.mix, show_mean, interrupt, lambda: daemon.replies.append(SaveState())]
    for _ in range(60):
        before = loop.values()
        change = chance.choice([-1, 1, 2]) * 2.0**-4
        total = total + (before.to(dtype) + change).float() - before
        loop.step(change, chance.choice([0.1, 1.0]))
        for event in chance.choices(events, [6, 2, 1, 1, 1], k=chance.randrange(3)):
            event()

    assert sum(each.trains_on for each in loop.reports()) > 10
    is_variance = torch.arange(len(total)) >= len(total) - 4  # a negative one is repaired
    assert torch.equal(loop.end()[~is_variance], total[~is_variance])
    assert daemon.trainer.samples.applied == sum(each.num_steps for each in loop.reports()) == 60


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_loop_gets_the_mixed_model_plus_its_later_steps(make_loop: Any, dtype: torch.dtype) -> None:
    loop = make_loop(dtype)
    for _ in range(4):
        loop.step()
    loop.daemon.params += 100
    loop.daemon.work()
    loop.step(seconds=0.0)
    assert loop.values().round().eq(105).all()
    assert loop.end().eq(105).all()


@pytest.mark.parametrize("at", range(1, 12))
def test_a_step_that_is_not_finite_costs_only_the_steps_around_it(make_loop: Any, at: int) -> None:
    loop = make_loop()
    for step in range(60):
        loop.step(math.nan if step == at else UNIT)
        if step % 2:
            loop.daemon.work()
    result, samples = loop.end(), loop.daemon.trainer.samples
    assert loop.values().isfinite().all()
    assert result.eq(samples.applied).all()
    assert samples.nonfinite > 0
    assert samples.applied >= 48


def test_the_steps_that_build_on_a_withheld_update_are_discarded(make_loop: Any) -> None:
    loop = make_loop()
    for _ in range(3):
        loop.step()
    loop.daemon.rejects = True
    loop.daemon.work()
    loop.step(1000.0, seconds=0.0)
    assert loop.values().round().eq(2).all()
    loop.step()
    assert loop.end().eq(3).all()
    assert loop.daemon.trainer.samples.applied == 3


def test_a_copy_that_ctrl_c_interrupts_counts_nothing_twice(make_loop: Any) -> None:
    loop = make_loop()
    for _ in range(3):
        loop.step()
    loop.daemon.work()
    loop.vector.transfers.from_host.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        loop.step()
    loop.vector.transfers.from_host.side_effect = None
    loop.step()
    loop.step()
    result = loop.end()
    assert (result == result[0]).all()
    assert 3 <= result[0] <= 6


def test_a_large_model_is_copied_within_its_share_and_never_waits(make_loop: Any) -> None:
    loop = make_loop()
    for _ in range(200):
        loop.step()
        loop.daemon.work()
    assert loop.daemon.num_waits == 1
    assert 0.8 * SHARE < loop.copying / loop.now < 1.1 * SHARE
    known = [each.steps for each in loop.daemon.sent if isinstance(each, StepsReport | StepReached)]
    assert known == [*range(1, 201)]


def test_a_slow_link_gets_fewer_copies() -> None:
    assert [report_interval(0.06, seconds) for seconds in (0, 16, 160, 1e6)] == pytest.approx([1, 1, 5, 10])


@pytest.mark.parametrize("seconds_per_model", [0.0, 5.0])
def test_a_small_model_mixes_in_each_step(make_loop: Any, seconds_per_model: float) -> None:
    loop = make_loop(is_large=False)
    loop.daemon.seconds_per_model = seconds_per_model
    for _ in range(20):
        loop.step(seconds=0.001)
    assert [each.num_steps for each in loop.reports()] == [1] * 20
    assert [each.trains_on for each in loop.reports()[1:]] == [bool(seconds_per_model)] * 19


def test_a_round_has_its_local_steps(make_loop: Any) -> None:
    loop = make_loop(local_steps=10)
    for _ in range(60):
        loop.step(seconds=0.001)
        loop.daemon.work()
    ends = [each.steps for each in loop.reports() if each.is_full]
    assert [later - end for end, later in pairwise(ends)] == [10] * 4


def test_a_loop_waits_for_a_reply_that_is_overdue(make_loop: Any) -> None:
    loop = make_loop()
    for _ in range(40):
        loop.step(seconds=1.0)
    assert loop.daemon.num_waits == 2


def test_a_checkpoint_has_the_step_of_the_daemon_s_model(make_loop: Any) -> None:
    loop = make_loop()
    for _ in range(4):
        loop.step()
    loop.daemon.replies.extend([SaveState(), RunStep(9)])
    loop.step()
    assert [each.steps for each in loop.daemon.sent if isinstance(each, StateWritten)] == [2]
    assert loop.site.reply.standing.step == 9


def test_a_paused_loop_gets_a_bounded_number_of_steps() -> None:
    told: list[RunStep] = []
    (loop := BackgroundLoop(told.append)).reach(StepReached(5))
    for step in range(1000):
        loop.tell(step)
    assert [each.step for each in told] == [*range(6, 6 + MAX_UNREAD)]


@pytest.mark.parametrize("options", [{"closing": "barrier"}, {"partition": "own"}, {"algorithm": "ring-all-reduce"}])
def test_sites_that_stay_in_step_wait_for_the_mixing(options: dict[str, str]) -> None:
    assert can_train_on(ClusterRequest([], {"algorithm": "dpsgd"}))
    assert not can_train_on(ClusterRequest([], {"algorithm": "dpsgd"} | options))


def _counting_site(number: int, layout: str, address: str) -> tuple[Tensor, int, bool]:
    """Add 1/1024 to all weights in each step, and its negative at the other site. Return whether that has arrived in the loop."""
    inner = nn.Sequential(nn.Linear(1501, 1400, bias=False), nn.Linear(3, 5))
    for each in inner.parameters():
        nn.init.ones_(each)
    model, count, has_mixed = wrapped(inner, layout), 0, False
    optimizer, sign = torch.optim.SGD(model.parameters()), 1 - 2 * number
    with Gossip(model, optimizer, address, peers=2, batch_size=1, weighting="peers", metrics_port=-1) as gossip:
        for _ in gossip.steps(120):
            time.sleep(0.05 * (1 + number))
            for each in model.parameters():
                local_of(each).detach().add_(sign / 1024)
            optimizer.step()
            if (count := count + 1) == 20:
                with gossip.mean() as has_mean:
                    assert has_mean
        has_mixed = bool(flat(model).sub(1 + sign * count / 1024).abs().max() > 1 / 1024)
    return flat(model), count, has_mixed


@pytest.mark.slow
@pytest.mark.processes
def test_the_final_mean_of_large_models_has_each_step_once(group: StartGroup) -> None:
    address = free_address()
    sites = [group(2, _counting_site, number, layout, address) for number, layout in enumerate(("fsdp", "ddp"))]
    ranks = [each for site in sites for each in site.results()]
    (weights, fast, _), (_, slow, _) = ranks[::2]

    assert all(torch.equal(each, weights) and has_mixed for each, _, has_mixed in ranks)
    assert slow < fast  # it has followed the step of the run
    assert (1024 * (weights - 1) - (fast - slow) / 2).abs().max() < 0.1
