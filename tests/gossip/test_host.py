"""Tests the interpreter of rounds without a network and a clock. The tests carry out its actions, and choose the time of each event."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from grapevine.assembly.parts import make_algorithm, make_policy, make_schedule, make_state
from grapevine.gossip.actions import (
    Action,
    Advance,
    CloseBatch,
    Compute,
    OpenBatch,
    Stopped,
    WaitForChange,
    WaitForExchanges,
)
from grapevine.gossip.core.coordination import Coordination
from grapevine.gossip.core.effects import Accumulated, Exchange
from grapevine.gossip.core.round import RoundReport, Timing, advance
from grapevine.gossip.interpreter import RoundInterpreter, RoundSettings
from grapevine.members.deadlines import DeadlineBounds
from grapevine.members.records import Closed
from tests.daemon.rig import config

SETTINGS = RoundSettings(drains=False, round_timeout=100.0, start_timeout=100.0, bounds=DeadlineBounds(2.0, 20.0))


@dataclass(eq=False)
class FakeExchange:
    peer: int
    round: int
    vector: Tensor | None = None
    lost: str = ""
    ended_at: float = math.inf
    cancelled: str = ""
    progress_at: float = -math.inf
    weights: tuple[float, float] = (1 / 3, 1 / 3)

    def reply(self, vector: Tensor) -> None:
        raise AssertionError("dpsgd sends no replies")

    def cancel(self, reason: str) -> None:
        self.cancelled = reason


class Scene:
    """Peer 0 of three peers that run dpsgd with a barrier. Its first round begins at the time 0."""

    def __init__(self) -> None:
        chosen = config(algorithm="dpsgd", peers=3, topology="ring", closing="barrier", mixing_order="mix-first")
        schedule, algorithm = (
            make_schedule(chosen),
            make_algorithm(chosen, make_state(chosen, 0, torch.zeros(2), Mock())),
        )
        self.exchanges: dict[int, FakeExchange] = {}
        self.driver = Mock(typical_round_seconds=lambda: 0.0, is_batch_done=lambda: False, num_started=lambda: 0)
        self.coordination = Coordination(
            0, schedule, make_policy(chosen, 0), Mock(), payload_means_closed=False, round_timeout=100.0, all_train=True
        )
        for peer in (1, 2):
            self.coordination.link_up(peer, 0, 0.0)
        carrier = Mock(open_exchanges=self._open)
        self.interpreter = RoundInterpreter(algorithm, schedule, self.coordination, self.driver, carrier, SETTINGS)
        self.interpreter.begin()
        assert self.resume(0.0) == WaitForChange(25.0)  # the first check of its progress

    def _open(self, round: int, effect: Exchange, peers: Iterable[int]) -> list[FakeExchange]:
        self.exchanges = {peer: FakeExchange(peer, round) for peer in peers}
        return list(self.exchanges.values())

    def resume(self, now: float, result: object = None) -> Action | RoundReport:
        """Continue the round until it waits or ends."""
        while isinstance(action := self.interpreter.resume(now, result), Advance | OpenBatch | CloseBatch | Compute):
            if isinstance(action, Advance):
                result = advance(action.generator, action.answer)
            elif isinstance(action, Compute):
                result = action.work()
            else:
                result = Accumulated(torch.zeros(2), 8, 1, 0.0, (0,), "barrier")
        return action

    def finish_batch(self, now: float) -> Action | RoundReport:
        self.driver.is_batch_done = lambda: True
        return self.resume(now)

    def receive_closed(self, now: float, *peers: int) -> Action | RoundReport:
        for peer in peers:
            self.coordination.receive_closed(peer, Closed(peer, 0), now)
        return self.resume(now)

    def end_exchange(self, now: float, peer: int) -> None:
        exchange = self.exchanges[peer]
        exchange.vector, exchange.lost, exchange.ended_at = torch.zeros(2), exchange.cancelled, now
        self.interpreter.exchanger.update(exchange, now)

    def awaited(self, now: float) -> tuple[set[int], float]:
        peers, seconds = self.interpreter.waits.awaited(now)
        return set(peers), seconds


def test_a_round_names_the_peers_for_which_it_waits_and_counts_its_times() -> None:
    scene = Scene()
    assert scene.awaited(0.5) == (set(), 0.0), "the peer still computes"
    scene.finish_batch(1.0)
    assert scene.awaited(1.5) == ({1, 2}, 0.5)
    scene.receive_closed(2.0, 1)
    assert scene.awaited(2.5) == ({2}, 1.5)
    assert scene.receive_closed(3.0, 2) == WaitForExchanges(5.0)
    scene.end_exchange(3.25, 2)
    assert scene.awaited(3.25) == ({1}, 0.25)
    scene.end_exchange(3.5, 1)
    report = scene.resume(3.5, True)
    assert isinstance(report, RoundReport)
    assert report.timing == Timing(began=0.0, total=3.5, computing=1.0, accumulating=3.0, exchanging=0.5, mixing=0.0)
    assert (report.num_received, scene.interpreter.waits.waited, scene.coordination.round) == (2, {1: 0.5}, 1)
    assert scene.awaited(4.0) == (set(), 0.0)


def test_an_exchange_is_cancelled_at_its_deadline_and_its_neighbour_becomes_a_suspect() -> None:
    scene = Scene()
    scene.finish_batch(1.0)
    scene.receive_closed(1.0, 1, 2)
    scene.end_exchange(1.0, 1)
    assert scene.resume(3.0, False) == WaitForExchanges(21.0)
    assert not scene.exchanges[2].cancelled
    assert scene.resume(21.0, False) == WaitForExchanges(math.inf)
    scene.end_exchange(21.0, 2)
    report = scene.resume(21.0, True)
    assert isinstance(report, RoundReport)
    assert (report.lost, list(scene.coordination.suspects)) == ({2: "deadline"}, [2])


def test_a_stop_cancels_the_exchanges_and_abandons_the_gradients() -> None:
    scene = Scene()
    scene.finish_batch(1.0)
    scene.receive_closed(1.0, 1, 2)
    scene.interpreter.waits.is_stopping = True
    scene.resume(1.5, False)
    assert [exchange.cancelled for exchange in scene.exchanges.values()] == ["left", "left"]
    with pytest.raises(Stopped) as stopped:
        scene.resume(1.5, True)
    scene.interpreter.cancel_round(stopped.value)
    scene.driver.revoke.assert_called_once_with(8, "abandoned")


def test_a_cancelled_round_waits_for_no_peer() -> None:
    scene = Scene()
    scene.finish_batch(1.0)
    scene.interpreter.cancel_round(Stopped())
    assert scene.awaited(5.0) == (set(), 0.0)
    assert [exchange.cancelled for exchange in scene.exchanges.values()] == ["left", "left"]
