"""Tests that AD-PSGD has no deadlock (Lian et al. 2018, arXiv 1710.06952). For small clusters, the test tries all orders of events.

In AD-PSGD, a peer averages its model with that of another peer, its partner. It sends a request with its model, and the partner sends its
own model in the reply. Meanwhile, the partner computes its gradient. The possible events are:

    begin     a peer begins a round and chooses a partner
    done      a peer has finished its gradient
    take      a partner receives a request
    answer    a peer receives the reply of its partner
    vote      a partner receives the confirmation that its reply has arrived
    lose      an exchange is dropped
    away      a partner is not available, so the peer chooses another one
"""

import pytest
import torch
from torch import Tensor

from grapevine.gossip.algorithms.ad_psgd import ADPSGD
from grapevine.gossip.core.algorithm import PeerState, RoundGenerator, Update
from grapevine.gossip.core.effects import Accumulated, Answer, Effect, Either, EitherAnswer, Exchange, Inbox, Reply
from grapevine.gossip.core.round import advance
from grapevine_topology import PairSchedule, RoundPlan, build
from tests.gossip.lockstep import PlainSGD

type Event = tuple[str, int, int]
Partners = dict[int, tuple[int, ...]]  # for each peer: the peers to which it may send requests


class Cluster:
    """The peers of a small cluster. Each event changes their state. After its last round, a peer only replies to requests.

    rounds: how many rounds each peer makes. losses: how often an exchange may be dropped or a partner may be unavailable."""

    def __init__(self, partners: Partners, rounds: int, losses: int) -> None:
        self.peers = [ADPSGD(_state(i, len(partners))) for i in range(len(partners))]
        self.rounds = [0] * len(partners)
        self.start = self.total()
        self._partners = partners
        self._num_rounds = rounds
        self._losses = losses
        self._generators: list[RoundGenerator | None] = [None] * len(partners)
        self._steps: list[Effect | Update | None] = [None] * len(partners)
        self._chosen = [-1] * len(partners)  # the partner of each peer in its current round
        # (peer, partner): the reply has arrived, but the partner has no confirmation yet.
        self._votes: set[tuple[int, int]] = set()

    def total(self) -> Tensor:
        return torch.stack([peer.state.params for peer in self.peers]).double().sum(0)

    @property
    def over(self) -> bool:
        return all(done >= self._num_rounds for done in self.rounds) and all(
            isinstance(step, Either) for step in self._steps
        )

    @property
    def settled(self) -> bool:
        """Whether no exchange is half done. In a half-done exchange, only one of the two peers has averaged the models."""
        return not self._votes

    def key(self) -> tuple[object, ...]:
        names = tuple((type(step).__name__, self._partner(i)) for i, step in enumerate(self._steps))
        return names, tuple(self._chosen), tuple(self.rounds), tuple(sorted(self._votes)), self._losses

    def _partner(self, i: int) -> int:
        step = self._steps[i]
        return next(iter(step.send)) if isinstance(step, Exchange | Reply) else -1

    def events(self) -> list[Event]:
        found: list[Event] = []
        for i, step in enumerate(self._steps):
            if step is None:
                is_last = self.rounds[i] >= self._num_rounds
                found += [("begin", i, j) for j in (not is_last and self._partners[i]) or (-1,)]
            elif isinstance(step, Either) and self.rounds[i] < self._num_rounds:
                found.append(("done", i, -1))
            elif isinstance(step, Exchange):
                found += self._request_events(i, self._partner(i))
        return found + [("vote", i, j) for i, j in self._votes]

    def _request_events(self, i: int, j: int) -> list[Event]:
        found: list[Event] = [("lose", i, j)] if self._losses else []
        if isinstance(self._steps[j], Either):
            found.append(("take", i, j))
        if isinstance(self._steps[j], Reply) and self._partner(j) == i and (i, j) not in self._votes:
            found.append(("answer", i, j))
        elif self._losses:
            found.append(("away", i, j))
        return found

    def apply(self, event: Event) -> None:
        kind, i, j = event
        if kind == "begin":
            self._chosen[i] = j
            neighbors = (j,) if j >= 0 else ()
            alternatives = tuple(other for other in self._partners[i] if other != j)
            requesters = tuple(other for other, partners in self._partners.items() if i in partners)
            plan = RoundPlan(self.rounds[i], i, neighbors, (0.5,) * len(neighbors), 0.5, (), alternatives, requesters)
            self._generators[i] = self.peers[i].round(plan)
            self._advance(i, None)
        elif kind == "done":
            nothing = Accumulated(torch.zeros(2), 0, 0, 0.0, (), "quota")
            self._advance(i, EitherAnswer(nothing, Inbox({})))
        elif kind == "take":
            waiting = self._steps[j]
            assert isinstance(waiting, Either)
            assert i in waiting.gather.receive, "a peer accepts requests from all peers that may send them"
            self._advance(j, EitherAnswer(None, Inbox({i: self._sent(i, j)})))
        elif kind == "answer":
            self._votes.add((i, j))
            self._advance(i, Inbox({j: self._sent(j, i)}))
        elif kind == "vote":
            self._votes.discard((i, j))
            self._advance(j, Inbox({}))
        elif kind == "away":
            self._losses -= 1
            self._advance(i, Inbox({}, {j: "suspect"}))
        else:
            self._losses -= 1
            if isinstance(self._steps[j], Reply) and self._partner(j) == i and (i, j) not in self._votes:
                self._advance(j, Inbox({}, {i: "declined"}))
            self._advance(i, Inbox({}, {j: "deadline"}))

    def _sent(self, sender: int, receiver: int) -> Tensor:
        step = self._steps[sender]
        assert isinstance(step, Exchange | Reply)
        return step.send[receiver].clone()

    def _advance(self, i: int, answer: Answer | None) -> None:
        generator = self._generators[i]
        assert generator is not None
        step = self._steps[i] = advance(generator, answer)
        if isinstance(step, Update):
            self.rounds[i] += 1
            self._steps[i], self._chosen[i] = None, -1


def _state(i: int, n: int) -> PeerState:
    params = torch.randn(2, generator=torch.Generator().manual_seed(i))
    return PeerState(i, n, params, PlainSGD(params, 0.1), batch_size=4, weighting="peers")


def touched(event: Event) -> set[int]:
    """Return the peers that an event changes or depends on. The result also contains -1 if the event uses one of the allowed losses."""
    kind, i, j = event
    if kind in ("begin", "done"):
        return {i}
    return {i, j, -1} if kind in ("lose", "away") else {i, j}


def explore(partners: Partners, rounds: int, losses: int = 0) -> tuple[int, list[list[Event]]]:
    """Try all orders of events. Return the number of states that were reached, and for each deadlock the events that lead to it.

    If two events change different peers, both orders lead to the same state, so the search tries only one order. It uses the sleep sets of
    Godefroid 1996 (doi 10.1007/3-540-60761-7): `asleep` contains the events that another branch of the search already tries first."""
    seen: dict[tuple[object, ...], set[Event]] = {}  # for each state: the events that the search skipped at all visits
    stuck: list[list[Event]] = []
    border: list[tuple[list[Event], set[Event]]] = [([], set())]
    cluster, past = Cluster(partners, rounds, losses), list[Event]()
    while border:
        applied, asleep = border.pop()
        # Generators can't be copied, so the search starts again and repeats all events.
        if applied[: len(past)] != past:
            cluster, past = Cluster(partners, rounds, losses), []
        for event in applied[len(past) :]:
            cluster.apply(event)
        past, key, events = applied, cluster.key(), cluster.events()
        assert not cluster.settled or torch.allclose(cluster.total(), cluster.start, atol=1e-5), applied
        if not events and not cluster.over and key not in seen:
            stuck.append(applied)
        awake = [event for event in events if event in seen.get(key, events) and event not in asleep]
        asleep = seen[key] = asleep & seen.get(key, asleep)
        for event in awake:
            border.append(([*applied, event], {other for other in asleep if not touched(other) & touched(event)}))
            asleep = asleep | {event}
    return len(seen), stuck


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partners", "rounds"),
    [
        pytest.param({0: (1, 2), 1: (2,), 2: ()}, 1, id="triangle"),
        pytest.param({0: (1,), 1: (2,), 2: ()}, 2, id="path"),
    ],
)
def test_no_order_of_events_leads_to_a_deadlock_and_each_averaging_keeps_the_mean(
    partners: Partners, rounds: int
) -> None:
    """One exchange may be dropped. Peers send requests only to neighbours with a higher id. So they can't wait for each other in a
    circle."""
    states, stuck = explore(partners, rounds, losses=1)
    assert states > 400
    assert not stuck, stuck[0]


def test_the_search_finds_the_deadlock_of_circular_requests() -> None:
    _, stuck = explore({0: (1,), 1: (2,), 2: (0,)}, rounds=1)
    assert stuck
    assert any({("begin", 0, 1), ("begin", 1, 2), ("begin", 2, 0)} <= set(events) for events in stuck)


def test_a_peer_tries_another_partner_only_if_the_first_one_is_unavailable() -> None:
    for reason, expected_partner in [("suspect", 2), ("left", 2), ("deadline", -1), ("link_down", 2)]:
        cluster = Cluster({0: (1, 2), 1: (), 2: ()}, 1, 0)
        cluster.apply(("begin", 0, 1))
        cluster.apply(("done", 0, -1))
        assert cluster._partner(0) == 1
        cluster._advance(0, Inbox({}, {1: reason}))
        assert cluster._partner(0) == expected_partner
        assert cluster.rounds[0] == (expected_partner < 0)


@pytest.mark.parametrize("topology", ["ring", "star", "complete", "exponential", "torus"])
def test_over_time_a_peer_chooses_all_neighbors_with_a_higher_id(topology: str) -> None:
    graph = build(topology, 9)
    schedule = PairSchedule(graph, seed=2)
    for peer in range(9):
        chosen = {j for k in range(200) for j in schedule.plan(k, peer).neighbors}
        assert chosen == {j for j in graph.neighbors(peer) if j > peer}
    assert schedule.digest() != PairSchedule(graph, seed=3).digest()


@pytest.mark.parametrize("value", [torch.nan, 1e4])
def test_neither_end_averages_a_vector_that_is_not_finite_or_an_outlier(value: float) -> None:
    cluster = Cluster({0: (1,), 1: ()}, 1, 0)
    cluster.peers[1].state.params[0] = value
    before = cluster.peers[0].state.params.clone()
    for event in [("begin", 0, 1), ("begin", 1, -1), ("done", 0, -1), ("take", 0, 1), ("answer", 0, 1), ("vote", 0, 1)]:
        cluster.apply(event)
    assert torch.equal(cluster.peers[0].state.params, before)
    assert cluster.rounds == [1, 0]
