"""Tests the totals that a script reports to its daemon."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from torch.utils.data import DataLoader

from grapevine.balancing.summary import total_speedup_message
from grapevine.members.script_status import BOTTLENECKS
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.loading.feed import BatchFeed
from grapevine.scripts.forward.hooks.loading.skipping import LoaderHistory
from grapevine.scripts.forward.hooks.profile.advice import FIXES
from grapevine.scripts.forward.hooks.profile.profiler import Profiler
from grapevine.scripts.forward.hooks.profile.sharding_spec import ARGUMENTS, UNCHECKED, ShardingSpec
from grapevine.scripts.forward.hooks.profile.signatures import CallSignature
from grapevine.scripts.forward.hooks.profile.time_breakdown import TimeBreakdown, describe, seconds_by_category
from grapevine.scripts.forward.protocol.encoding import Message
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.local_messages import DaemonReply, ScriptTotals
from grapevine.scripts.forward.protocol.messages import Obstacle, ShardingPlan, ShardReport
from grapevine.scripts.runtime.start_cost import StartCost
from grapevine.scripts.system.loader_internals import fed_iterator


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A clock. A test sets `waited` to the part of the current interval in which the script waited for a core."""
    clock = SimpleNamespace(now=0.0)
    clock.take = lambda: vars(clock).pop("waited", 0.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr("grapevine.scripts.runtime.local_time.time", clock)
    monkeypatch.setattr("grapevine.scripts.runtime.start_cost.time", clock)
    for module in ("forward.hooks.profile.time_breakdown", "runtime.start_cost"):
        monkeypatch.setattr(f"grapevine.scripts.{module}.RunQueue", lambda: clock)
    return clock


def make_steps(gain: Profiler, clock: SimpleNamespace, count: int, alone: float) -> ScriptTotals:
    """Make steps of one second. alone: how long each would take on one machine."""
    for _ in range(count):
        with gain.breakdown.on("shards"):
            clock.now += 1
        gain.add("alone", alone)
        gain.step()
        totals = gain.report()[1]
    return totals


def test_the_reported_gain_is_that_of_the_recent_steps(clock: SimpleNamespace) -> None:
    gain = Profiler(0)
    gain.begin()
    assert make_steps(gain, clock, 50, alone=1.0).gain == pytest.approx(1.0)
    assert make_steps(gain, clock, 50, alone=3.0).gain == pytest.approx(3.0)
    assert gain.gain == pytest.approx(2.0), "the summary describes all steps"


def test_the_seconds_go_on_after_a_fast_forward_and_a_difference_ends_with_it(clock: SimpleNamespace) -> None:
    gain = Profiler(0)
    gain.begin()
    make_steps(gain, clock, 20, alone=1.0)
    gain.set_problem("has other weights", differs=True)
    gain.interrupt()
    assert make_steps(gain, clock, 3, alone=1.0).problem
    gain.begin()
    totals = make_steps(gain, clock, 5, alone=1.0)
    assert (totals.seconds, totals.problem) == (25, "")


def test_each_moment_belongs_to_one_part(clock: SimpleNamespace) -> None:
    breakdown = TimeBreakdown()
    breakdown.backdate(-8.0)
    breakdown.enter("script")
    with breakdown.on("whole 1"):
        clock.now += 1
        with breakdown.on("shards"):
            clock.now += 2
    breakdown.queue("whole 1", 3.0)
    clock.now += 4
    breakdown.enter("fast_forward")
    with breakdown.on("shards"):
        clock.now += 0.5
    assert describe(seconds_by_category(breakdown.read())) == (
        "time breakdown of 15.5 s: startup 8.0 s, replicated passes 4.0 s, sharded passes 2.0 s, "
        "data loading and other script code 1.0 s, fast-forward 0.5 s"
    )


@pytest.mark.parametrize(("longest", "waiting"), [(2.0, 0), (5.0, 3), (50.0, 4), (None, 4)])
def test_a_wait_is_for_the_slowest_machine_and_then_for_the_link(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, longest: float | None, waiting: float
) -> None:
    def ask(*_: Message) -> list[Message]:
        clock.now += 4
        communicator.link.view = DaemonReply(busy=longest)
        return []

    communicator = Communicator(Mock(), 0)
    monkeypatch.setattr(communicator.link, "answers", ask)
    clock.now += 2
    communicator.gather(ShardReport((1, 0), "", Fingerprint()), Mock(), Fingerprint)
    parts = seconds_by_category(communicator.profiler.breakdown.read())
    assert (parts["waiting"], parts["link"]) == (waiting, 4 - waiting)


@pytest.mark.parametrize(
    ("seconds", "plan", "compressed", "ending"),
    [
        ({"shards": 1, "link gradients": 3}, ShardingPlan(), 0.1, "expect a speedup of up to 3.1"),
        ({"shards": 1, "link gradients": 3}, ShardingPlan(), 1.0, "or gradient accumulation"),
        ({"whole 1": 4, "script": 1}, ShardingPlan({}, {1: "gradients"}), 0.1, "expect a speedup of up to 2.5"),
        ({"whole 1": 1, "script": 5}, ShardingPlan({}, {1: "rows"}), 0.1, "--min-batch-norm"),
        ({"shards": 3, "script": 2, "waiting": 1}, ShardingPlan(), 0.1, "every peer repeats this work"),
        ({"shards": 1, "optimizer": 2, "script": 1}, ShardingPlan(), 0.1, "a fused optimizer"),
        ({"shards": 1, "codec": 2, "link gradients": 1}, ShardingPlan(), 1.0, "on a fast link"),
    ],
)
def test_the_advice_is_for_the_largest_part_that_can_shrink(
    clock: SimpleNamespace, seconds: dict[str, float], plan: ShardingPlan, compressed: float, ending: str
) -> None:
    gain, signature = Profiler(0), CallSignature(1, "Net", 0)
    signature.sharding_spec = ShardingSpec("", uses_batch_statistics=True)
    signature.compressed, signature.costs.trained_bytes = compressed, 10**8
    gain.signatures = [signature]
    gain.begin()
    gain.handle_reply(DaemonReply(plan, num_peers=4))
    for account, each in seconds.items():
        with gain.breakdown.on(account):
            clock.now += each
    gain.add("alone", 4 * seconds.get("shards", 0))
    gain.step()
    assert gain.reason().endswith(ending)


def test_every_limit_has_a_name_in_the_metrics() -> None:
    assert FIXES.keys() == BOTTLENECKS.keys()


@pytest.mark.parametrize(
    ("round_trip", "link_seconds", "limit"),
    [(0.04, 0.16, "latency"), (0.04, 1.0, "gradients"), (0.0, 0.16, "gradients")],
)
def test_latency_is_named_if_it_explains_the_time_on_the_link(
    clock: SimpleNamespace, round_trip: float, link_seconds: float, limit: str
) -> None:
    gain, signature = Profiler(0), CallSignature(1, "Net", 0)
    signature.costs.trained_bytes, gain.signatures = 400_000, [signature]
    gain.begin()
    gain.handle_reply(DaemonReply(num_peers=2, round_trip=round_trip))
    with gain.breakdown.on("link gradients"):
        clock.now += link_seconds
    gain.step()
    gain.handle_reply(DaemonReply())  # the other machine has ended
    gain.report_at_once()
    assert gain.report()[1].limit == limit
    assert ("40 ms per round trip" in gain.reason()) == (limit == "latency")


def started(*signatures: CallSignature, plan: ShardingPlan | None = None) -> Profiler:
    """Return the measurement of the first of two processes of a host."""
    gain = Profiler(0)
    gain.signatures, gain.num_local = [*signatures], 2
    gain.begin()
    gain.handle_reply(DaemonReply(plan or ShardingPlan(), num_peers=2))
    return gain


def signature_of(number: int, label: str, obstacle: str = "") -> CallSignature:
    signature = CallSignature(number, label, 0)
    signature.sharding_spec, signature.costs.trained_bytes, signature.last_step = ShardingSpec(obstacle), 1000, 99
    return signature


def make_step(gain: Profiler, clock: SimpleNamespace, seconds: dict[str, float]) -> None:
    for account, each in seconds.items():
        with gain.breakdown.on(account):
            clock.now += each
    gain.steps += 1
    gain.step()


@pytest.mark.parametrize("largest", ["whole 1", "whole 2", "link results", "sharing"])
@pytest.mark.parametrize(("loader", "option"), [(0.1, "use --split loader"), (0.0, "with grapevine.part")])
def test_the_advice_names_the_outer_module_that_cannot_be_sharded(
    clock: SimpleNamespace, largest: str, loader: float, option: str
) -> None:
    outer, inner = signature_of(1, "Detector", ARGUMENTS), signature_of(2, "Backbone")
    gain = started(outer, inner, plan=ShardingPlan({}, {2: "short"}))
    with gain.calling(outer, 1), gain.calling(inner, 1):
        gain.add("loader", loader)
    make_step(gain, clock, {"whole 1": 1, "whole 2": 1, largest: 3})
    assert f"Detector can't be sharded: {ARGUMENTS}; " in gain.reason()
    assert option in gain.reason()
    assert ("--split loader" in gain.reason()) == bool(loader)


@pytest.mark.parametrize(("loader", "is_advised"), [(0.0, False), (0.5, False), (3.0, True)])
def test_splitting_the_loader_is_advised_only_if_loading_is_slow(
    clock: SimpleNamespace, loader: float, is_advised: bool
) -> None:
    gain = started(signature_of(1, "Net"))
    gain.add("loader", loader)
    gain.add("alone", 4)
    make_step(gain, clock, {"shards": 2, "script": 4})
    assert gain.reason().startswith("67% of the step time goes to data loading")
    assert ("--split loader" in gain.reason()) == is_advised


def test_the_time_in_a_loader_is_measured(clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    def collate(samples: list[int]) -> list[int]:
        clock.now += 2
        return samples

    loader, skipping = DataLoader([1], collate_fn=collate), Mock(is_behind=False)  # type: ignore[arg-type,var-annotated]
    next(fed_iterator(loader, BatchFeed(loader, LoaderHistory("", "", 0), lambda: skipping, None)))
    skipping.communicator.profiler.add.assert_called_once_with("loader", 2)


def test_a_negligible_part_is_not_named_as_the_cause(clock: SimpleNamespace) -> None:
    gain = started(signature_of(1, "Net"), plan=ShardingPlan({}, {1: "rows"}))
    make_step(gain, clock, {"whole 1": 0.001, "script": 1})
    assert gain.reason().startswith("100% of the step time goes to data loading and other")


@pytest.mark.parametrize(("link", "cause"), [(3.0, "too short to outweigh"), (0.1, "takes 2.0 times as long")])
def test_shards_are_blamed_only_if_they_lose_more_than_the_exchanges(
    clock: SimpleNamespace, link: float, cause: str
) -> None:
    signature = signature_of(1, "Net")
    signature.costs.work, signature.costs.efficiency, signature.costs.call_timer.paces["whole"] = 1, 0.5, 1.0
    signature.costs.call_timer.sharded_accounts.update({"shards": 1.0, "link results": link})
    gain = started(signature, plan=ShardingPlan({}, {1: "short"}))
    make_step(gain, clock, {"whole 1": 1})
    assert cause in gain.reason()


@pytest.mark.parametrize(
    ("obstacle", "thread_ratio", "num_peers", "seconds", "limit"),
    [
        ("short", 2, 2, 1.0, "threads"),
        ("slower", 2, 2, 1.0, "threads"),
        pytest.param("slower", 1, 2, 1.0, "slower", id="fixed threads"),
        pytest.param("slower", 2, 3, 1.0, "slower", id="another host"),
        pytest.param("short", 2, 2, 0.005, "short", id="short steps"),
        pytest.param("rows", 2, 2, 1.0, "rows", id="small batches"),
    ],
)
def test_the_advice_says_that_one_process_took_all_threads(
    clock: SimpleNamespace, obstacle: Obstacle, thread_ratio: int, num_peers: int, seconds: float, limit: str
) -> None:
    plan = ShardingPlan({}, {1: obstacle}, is_worth_sharding=False)
    profiler = started(signature_of(1, "Net"), plan=plan)
    profiler.timer.thread_ratio = thread_ratio
    profiler.handle_reply(DaemonReply(plan, num_peers=num_peers))
    profiler.add("work", 1)
    make_step(profiler, clock, {"whole 1": seconds})
    profiler.report_at_once()
    assert profiler.report()[1].limit == limit
    assert any("one process with all threads" in line for line in profiler.summary()) == (limit == "threads")


@pytest.mark.parametrize("step_seconds", [0.1, 3.0, 25.0])
def test_the_advice_comes_within_a_minute_and_leaves_out_the_first_step(
    clock: SimpleNamespace, capsys: pytest.CaptureFixture[str], step_seconds: float
) -> None:
    gain, view = started(signature_of(1, "Net", ARGUMENTS)), DaemonReply(num_peers=2)
    make_step(gain, clock, {"trials": 30})
    gain.handle_reply(view)
    assert not capsys.readouterr().err
    while clock.now + step_seconds < 60:
        make_step(gain, clock, {"whole 1": step_seconds})
        gain.handle_reply(view)
    (line,) = capsys.readouterr().err.splitlines()
    assert "2 peers: speedup 1.0" in line
    assert "Net can't be sharded" in line


@pytest.mark.parametrize(("obstacle", "advice"), [("", "a longer run"), (ARGUMENTS, "Net can't be sharded")])
def test_a_longer_run_is_advised_only_for_a_shardable_model(clock: SimpleNamespace, obstacle: str, advice: str) -> None:
    profiler = started(signature_of(1, "Net", obstacle))
    make_step(profiler, clock, {"trials": 5, "whole 1": 3})
    assert advice in profiler.reason()


@pytest.mark.parametrize("account", ["whole 1", "link gradients"])
def test_the_diagnosis_does_not_compare_all_pairs_of_layers(clock: SimpleNamespace, account: str) -> None:
    """It runs five times per second, and a detector has hundreds of call signatures."""
    compare = Mock(return_value=True)
    label = type("Label", (str,), {"__eq__": compare})("Conv")
    signatures = [signature_of(number, label, ARGUMENTS) for number in range(1, 301)]
    signatures[0].costs.trained_bytes = 10**8
    profiler = started(*signatures)
    make_step(profiler, clock, {account: 3})
    assert profiler.reason()
    assert compare.call_count < 10 * len(signatures)


def test_the_overhead_of_the_first_sharded_step_causes_no_advice(
    clock: SimpleNamespace, capsys: pytest.CaptureFixture[str]
) -> None:
    profiler = started(signature_of(1, "Net"))
    for seconds in ({"whole 1": 30.0}, {"shards": 15.0, "sharing": 10.0}, *[{"shards": 15.0}] * 5):
        profiler.add("alone", 2 * seconds.get("shards", 0))
        make_step(profiler, clock, seconds)
        profiler.handle_reply(DaemonReply(num_peers=2))
    assert not capsys.readouterr().err


def test_the_share_counts_time_if_only_a_small_module_is_sharded(clock: SimpleNamespace) -> None:
    outer, inner = signature_of(1, "Net", ARGUMENTS), signature_of(2, "Head")
    gain, inner.costs.num_sharded = started(outer, inner), 1
    gain.add_rows(500, 1000, is_training=True)
    gain.add_shard(inner, 0.5, 1.0)
    make_step(gain, clock, {"whole 1": 8, "shards": 1})
    assert "this peer computed 90% of the model's work" in next(gain.summary())


def test_the_whole_command_counts_checks_waits_and_the_time_after_the_last_step(clock: SimpleNamespace) -> None:
    gain = Profiler(0)
    for account, seconds in {"start": 5, "trials": 2, "start waiting": 1}.items():
        with gain.breakdown.on(account):
            clock.now += seconds
    gain.begin()
    gain.handle_reply(DaemonReply(num_peers=2))
    make_steps(gain, clock, 10, alone=2.0)
    with gain.breakdown.on("trials"):  # of the final evaluation
        clock.now += 2
    assert gain.gain == pytest.approx(2.0)
    assert gain.saved_seconds == pytest.approx(5.0)
    assert total_speedup_message("the whole command", clock.now, 5.0) == (
        "speedup of the whole command: 1.25 (20.0 s; an estimated 25.0 s without Grapevine)"
    )
    gain.interrupt()
    assert gain.saved_seconds is None


def test_a_single_machine_would_not_wait_for_a_core(clock: SimpleNamespace) -> None:
    signature = signature_of(1, "Net")
    gain = started(signature)
    clock.now, clock.waited = 3.0, 1.0  # the script's own code
    with gain.calling(signature, 100):
        with gain.breakdown.on("shards"):
            clock.now, clock.waited = 10.0, 2.0
        gain.add_shard(signature, 0.5, 7.0)
    gain.step()
    assert gain.saved_seconds == pytest.approx(2 + 2 * 5 - 10)


def test_the_startup_counts_each_second_that_grapevine_adds_once(clock: SimpleNamespace) -> None:
    cost = StartCost()
    cost.begin_script(1.0)
    clock.now, clock.waited = 50.0, 2.0  # the script's own imports
    with cost.counted(is_last=True), cost.counted():
        clock.now, clock.waited = 54.0, 3.0
    clock.waited = 8.0  # the engine counts this
    with cost.counted():
        pass
    assert cost.seconds == 1 + 2 + 4


@pytest.mark.parametrize("largest", ["whole 1", "whole 2"])
def test_a_detector_with_unchecked_batches_gets_the_advice_of_its_failed_check(
    clock: SimpleNamespace, largest: str
) -> None:
    first, later = signature_of(1, "Detector", ARGUMENTS), signature_of(2, "Detector", UNCHECKED)
    gain = started(first, later)
    first.last_step, gain.steps = 0, 99
    make_step(gain, clock, {"whole 1": 1, "whole 2": 1, largest: 3})
    assert f"Detector can't be sharded: {ARGUMENTS}; " in gain.reason()
