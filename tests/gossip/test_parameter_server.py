"""Tests that a parameter server and its workers refuse invalid messages, and continue or end as they should."""

import math

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.async_sgd import MAX_UNREPORTED, AsyncSGD
from grapevine.gossip.algorithms.sync_sgd import SyncSGD
from grapevine.gossip.core.algorithm import (
    MAX_FLOAT32_INTEGER,
    PeerState,
    RoundBroken,
    Update,
    copy_model,
    read_count,
    write_clock,
)
from grapevine.gossip.core.effects import Accumulate, Accumulated, Both, Exchange, Gather, Inbox, Reply
from grapevine.gossip.core.round import advance
from grapevine.options import methods
from tests.gossip.lockstep import PlainSGD
from tests.gossip.test_contract import schedule_of

D = 5
INVALID_COUNTS = (0.5, -1.0, 1.5, math.nan, math.inf, 2.0 * MAX_FLOAT32_INTEGER, 1e38)


@pytest.mark.parametrize(
    "clock",
    [0, 1, MAX_FLOAT32_INTEGER - 1, MAX_FLOAT32_INTEGER, 123 * MAX_FLOAT32_INTEGER + 7, MAX_FLOAT32_INTEGER**2 - 1],
)
def test_a_sample_clock_is_sent_exactly(clock: int) -> None:
    sent, params = torch.zeros(D + 2), torch.ones(D)
    write_clock(clock, sent[D:])
    assert copy_model(0, sent, params) == clock
    assert torch.equal(params, torch.zeros(D))


@pytest.mark.parametrize(
    "digits", [(-1.0, 0.0), (0.0, 0.5), (0.0, float(MAX_FLOAT32_INTEGER)), (math.nan, 0.0), (0.0, math.inf)]
)
def test_an_invalid_sample_clock_changes_nothing(digits: tuple[float, float]) -> None:
    params = torch.ones(D)
    with pytest.raises(RoundBroken, match="corrupt"):
        copy_model(0, torch.tensor([0.0] * D + list(digits)), params)
    assert torch.equal(params, torch.ones(D))


@pytest.mark.parametrize("reported", [(0, 9), (0, -1), (0, 0.5), (1, 0), (0, math.nan)])
def test_a_worker_refuses_an_invalid_number_of_used_samples(reported: tuple[float, float]) -> None:
    """The server reports how many samples of this worker are in the model. The worker has sent 8 samples, so a greater number is invalid. A
    number smaller than the one before is invalid, too."""
    params = torch.zeros(D)
    options = methods.AsyncSGDOptions()
    state = PeerState(1, 3, params, PlainSGD(params, 0.5), batch_size=4, weighting="peers", options=options)
    worker, schedule = AsyncSGD(state), schedule_of(AsyncSGD, 3)
    done = Accumulated(torch.ones(D), 4, 2, 6.0, (0, 0), "quota")
    for round, used in enumerate((0, 4)):
        generator = worker.round(schedule.plan(round, 1))
        advance(generator, None)
        advance(generator, done)
        update = advance(generator, Inbox({0: torch.tensor([1.0] * D + [0.0, 4.0, 0.0, used])}))
        assert isinstance(update, Update)
        assert update.accumulated[1:4] == ((4, 2, 6.0) if used else (0, 0, 0.0))
    generator = worker.round(schedule.plan(2, 1))
    advance(generator, None)
    advance(generator, done._replace(num_samples=0))
    with pytest.raises(RoundBroken, match="corrupt"):
        advance(generator, Inbox({0: torch.tensor([1.0] * D + [0.0, 4.0, *reported])}))


@pytest.mark.parametrize("count", INVALID_COUNTS)
def test_an_invalid_count_is_refused(count: float) -> None:
    assert read_count(torch.tensor([1.0, 2.0, count])) is None
    assert read_count(torch.tensor([math.nan, 2.0, 3.0])) is None
    assert read_count(torch.tensor([1.0, 2.0, 3.0])) == 3
    assert read_count(torch.tensor([1.0, 2.0, float(MAX_FLOAT32_INTEGER)])) == MAX_FLOAT32_INTEGER


@pytest.mark.parametrize("count", INVALID_COUNTS)
@pytest.mark.parametrize("weighting", ["samples", "peers"])
def test_the_server_of_sync_sgd_omits_a_gradient_with_an_invalid_count(count: float, weighting: str) -> None:
    """Worker 2 sends an invalid number of samples. The server makes its step without the gradient of worker 2, but sends worker 2 the new
    model."""
    params = torch.zeros(D)
    options = methods.SyncSGDOptions()
    state = PeerState(0, 3, params, PlainSGD(params, 0.5), batch_size=4, weighting=weighting, options=options)
    generator = SyncSGD(state).round(schedule_of(SyncSGD, 3).plan(0, 0))
    step = advance(generator, None)
    assert isinstance(step, Both)
    step = advance(generator, (Accumulated(torch.full((D,), 4.0), 4, 4, 0.0, (0,), "quota"), Inbox({})))
    assert isinstance(step, Gather)
    good, bad = (torch.tensor([4.0] * D + [number]) for number in (4.0, count))
    step = advance(generator, Inbox({2: bad, 1: good}))
    assert isinstance(step, Reply)
    assert step.send.keys() == {1, 2}
    assert step.send[2][D + 2 :].tolist() == [1, 1, 0], "the reply reports that the gradient of worker 2 was not used"
    step = advance(generator, Inbox({}))
    assert isinstance(step, Update)
    assert step.lost == {2: "corrupt"}
    assert torch.equal(params, torch.full((D,), -0.5))
    assert state.samples_clock == 8


def async_server(waiting: int = 0) -> tuple[AsyncSGD, Tensor]:
    params = torch.zeros(D)
    options = methods.AsyncSGDOptions(simulate_staleness=waiting)
    state = PeerState(0, 3, params, PlainSGD(params, 0.5), batch_size=4, weighting="peers", options=options)
    return AsyncSGD(state), params


@pytest.mark.parametrize("count", INVALID_COUNTS)
@pytest.mark.parametrize("waiting", [0, 1])
def test_the_server_of_async_sgd_omits_a_gradient_with_an_invalid_count(count: float, waiting: int) -> None:
    server, params = async_server(waiting)
    generator = server.round(schedule_of(AsyncSGD, 3).plan(0, 0))
    step = advance(generator, None)
    good, bad = (torch.tensor([4.0] * D + [number, 0.0, 0.0, 0.0]) for number in (4.0, count))
    for worker, message in [(1, bad), (1, good), (2, good)]:
        assert isinstance(step, Gather)
        assert torch.equal(params, torch.zeros(D))
        step = advance(generator, Inbox({worker: message.clone()}))
        assert isinstance(step, Reply)
        assert step.send[worker].isfinite().all()
        step = advance(generator, Inbox({}))
        if isinstance(step, Update):
            break
    assert isinstance(step, Update)
    assert step.lost == {1: "corrupt"}
    assert torch.equal(params, torch.full((D,), -0.5))


def sync_worker() -> SyncSGD:
    params = torch.zeros(D)
    options = methods.SyncSGDOptions()
    return SyncSGD(PeerState(1, 3, params, PlainSGD(params, 0.5), batch_size=4, weighting="samples", options=options))


def finish_round(worker: SyncSGD, round: int, answer: Inbox) -> object:
    """Let a worker compute its gradient and send it to the server. `answer` is the result of this exchange. Return what the worker does
    next."""
    generator = worker.round(schedule_of(SyncSGD, 3).plan(round, 1))
    assert isinstance(advance(generator, None), Accumulate)
    assert isinstance(advance(generator, Accumulated(torch.ones(D), 4, 4, 0.0, (0,), "quota")), Exchange)
    return advance(generator, answer)


@pytest.mark.parametrize("reason", ["declined", "stale"])
def test_a_worker_continues_after_a_round_that_the_server_closed_without_it(reason: str) -> None:
    worker = sync_worker()
    update = finish_round(worker, 0, Inbox({0: model_of(0)}))
    assert isinstance(update, Update)
    update = finish_round(worker, 1, Inbox({}, {0: reason}))
    assert isinstance(update, Update)
    assert (update.lost, update.dropped, update.accumulated.num_samples) == ({0: reason}, 4, 0)
    missed = advance(worker.round(schedule_of(SyncSGD, 3).plan(2, 1)), None)
    assert isinstance(missed, Exchange), "without x(2), the worker can't compute a gradient"


@pytest.mark.parametrize("reason", ["link_down", "deadline", "left", "suspect", "corrupt", "restarted"])
def test_a_worker_ends_if_the_server_is_lost(reason: str) -> None:
    with pytest.raises(RoundBroken) as broken:
        finish_round(sync_worker(), 0, Inbox({}, {0: reason}))
    assert (broken.value.peer, broken.value.reason, broken.value.needs) == (0, reason, "its parameter server")


def model_of(round: int) -> Tensor:
    """Return the message that the server sends after a round.

    It contains the model, the sample clock as two numbers, and for each of the three peers whether its gradient was used."""
    return torch.tensor([float(round)] * D + [0.0, 4.0] + [1.0, 1.0, 1.0])


@pytest.mark.slow
@pytest.mark.parametrize(("reported", "ends_after"), [(0, MAX_UNREPORTED + 3), (4, None), (4 * 10**6, 1)])
def test_the_memory_of_a_worker_for_unreported_gradients_is_bounded(reported: int, ends_after: int | None) -> None:
    """A worker stores the sample counts of its gradients until the server reports that it has used them.

    The server reports that it has used none of them, all of them, or more than the worker has sent. In the first and the last case, the
    worker must end with an error. Otherwise its memory would grow without limit."""
    params = torch.zeros(D)
    options = methods.AsyncSGDOptions(simulate_staleness=2)
    state = PeerState(1, 3, params, PlainSGD(params, 0.5), batch_size=4, weighting="samples", options=options)
    worker, samples = AsyncSGD(state), 0
    for round in range(1, MAX_UNREPORTED + 10):
        generator = worker.round(schedule_of(AsyncSGD, 3).plan(round, 1))
        assert isinstance(advance(generator, None), Accumulate)
        assert isinstance(advance(generator, Accumulated(torch.ones(D), 4, 4, 0.0, (0,), "quota")), Exchange)
        samples += reported
        answer = torch.zeros(D + 4)
        write_clock(samples, answer[D + 2 :])
        if round == ends_after:
            with pytest.raises(RoundBroken, match="corrupt"):
                advance(generator, Inbox({0: answer}))
            return
        update = advance(generator, Inbox({0: answer}))
        assert isinstance(update, Update)
        assert update.accumulated.num_samples == reported
    assert ends_after is None
