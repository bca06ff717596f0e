"""Seeded properties of repaired schedules: valid mixing matrices, also while views differ, consensus, and local changes."""

from collections.abc import Callable, Mapping
from random import Random

import networkx as nx
import numpy as np
import pytest

from grapevine_topology import (
    TOPOLOGIES,
    AlternatingSchedule,
    FixedSchedule,
    MatchaSchedule,
    PairSchedule,
    RandomGraphSchedule,
    Schedule,
    build,
    build_varying,
)
from grapevine_topology.graph import Matrix
from grapevine_topology.healing import HealingSchedule, repaired
from grapevine_topology.repair import bridges, cycle

N = 12
SCHEDULES: Mapping[str, Callable[[], Schedule]] = {
    "ring": lambda: FixedSchedule(build("ring", N)),
    "star": lambda: FixedSchedule(build("star", N)),
    "torus": lambda: FixedSchedule(build("torus", N)),
    "matcha-ring": lambda: MatchaSchedule(build("ring", N), 0.5),
    "matcha-geometric": lambda: MatchaSchedule(build("geometric", N), 0.3),
    "matcha-turns": lambda: MatchaSchedule(build("geometric", N), 0.3, takes_turns=True),
    "random": lambda: RandomGraphSchedule("random-regular", N, 3, 0, degree=3),
    "base-2": lambda: build_varying("base", N),
    "base-5": lambda: build_varying("base", N, k=4),
    "equidyn": lambda: build_varying("equidyn", N),
    "alternating": lambda: AlternatingSchedule(tuple(FixedSchedule(build("ring", N).relabelled(k)) for k in range(3))),
}


def draw_members(draw: Random) -> frozenset[int]:
    return frozenset(draw.sample(range(N + draw.choice((0, 6))), draw.randint(2, N - 1)))


def planned_weights(views: Mapping[int, Schedule], round: int) -> Matrix:
    """Return the weights that these peers give to each other, without the diagonal."""
    weights = np.zeros((2 * N, 2 * N))
    for i, view in views.items():
        plan = view.plan(round, i)
        assert set(plan.neighbors) <= set(view.control_graph(round).neighbors(i)) <= set(view.links(round, i))
        weights[i, list(plan.neighbors)] = plan.weights
    return weights


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.slow
def test_any_members_reach_consensus(name: str) -> None:
    base, draw = SCHEDULES[name](), Random(0)
    for _ in range(8):
        members = draw_members(draw)
        ids, error = sorted(members), np.eye(len(members)) - 1 / len(members)
        for round in range(60):
            planned = planned_weights(dict.fromkeys(ids, repaired(base, members)), round)
            weights = planned[np.ix_(ids, ids)]
            assert np.count_nonzero(weights) == np.count_nonzero(planned), "an exchange with a missing peer"
            assert np.array_equal(weights, weights.T)
            mixing = weights + np.diag(1 - weights.sum(1))
            assert mixing.min() >= 0
            error = mixing @ error
        assert np.linalg.norm(error, 2) < 0.3


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULES)
def test_different_views_never_drive_the_models_apart(name: str) -> None:
    base, draw = SCHEDULES[name](), Random(1)
    for round in range(30):
        members = draw_members(draw)
        views = {i: repaired(base, (members ^ {draw.randrange(N + 2)}) | {i}) for i in members}
        views |= {i: base for i in members if i < N and draw.random() < 0.2}
        planned = planned_weights(views, round)
        weights = np.minimum(planned, planned.T)
        # MATCHA's own matrices contract only on average.
        original = planned_weights(dict.fromkeys(range(N), base), round)
        norm, allowed = (np.linalg.norm(each + np.diag(1 - each.sum(1)), 2) for each in (weights, original))
        assert weights.min() >= 0
        assert norm <= allowed + 1e-9


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_original_schedule_returns_with_all_members(name: str) -> None:
    base = SCHEDULES[name]()
    schedule = HealingSchedule(base, 0)
    assert schedule.follow(frozenset({0, 5, N}))
    assert schedule.follow(frozenset(range(N)))
    assert schedule.digest() == base.digest()
    for round in range(8):
        assert (schedule.plan(round, 0), schedule.links(round, 0)) == (base.plan(round, 0), base.links(round, 0))


@pytest.mark.slow
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_a_repair_is_local_and_at_most_doubles_a_degree(name: str) -> None:
    graph, draw = build(name, 36), Random(2)
    for size in range(2, 36):
        members = frozenset(draw.sample(range(36), size))
        neighbors = {i: repaired(FixedSchedule(graph), members).plan(0, i).neighbors for i in members}
        assert nx.is_connected(nx.from_dict_of_lists(dict(neighbors)))
        for i in members:
            before, after = set(graph.neighbors(i)), set(neighbors[i])
            assert before & members <= after
            assert len(after - before) <= 2 * len(before - members)
        if name == "ring":
            assert {(i, j) for i in members for j in neighbors[i] if i < j} == cycle(sorted(members))


def test_a_grown_graph_has_a_small_degree_and_diameter() -> None:
    graph = repaired(FixedSchedule(build("ring", 4)), frozenset(range(128))).control_graph(0)
    assert graph.max_degree == 5
    assert nx.diameter(nx.Graph(list(graph.edges))) <= 2 * 7


@pytest.mark.parametrize("takes_turns", [False, True])
def test_matcha_keeps_its_budget(takes_turns: bool) -> None:
    schedule = repaired(MatchaSchedule(build("ring", N), 0.3, takes_turns=takes_turns), frozenset(range(N)) - {0, 6})
    degrees = [len(schedule.plan(round, 1).neighbors) for round in range(2000)]
    assert np.mean(degrees) == pytest.approx(2 * 0.3, abs=0.05)


def test_an_asynchronous_peer_answers_a_peer_with_another_view() -> None:
    asking, answering = (HealingSchedule(PairSchedule(build("ring", N), 0), peer) for peer in (1, 3))
    asking.follow(frozenset(range(N)) - {2})
    answering.extra_links = (1,)
    assert asking.plan(0, 1).neighbors == (3,)
    assert answering.plan(0, 3).requesters == (1, 2)


def test_only_edges_between_components_become_bridges() -> None:
    assert bridges([(0, 1), (1, 2), (3, 4)], [(2, 4), (0, 2), (1, 3), (4, 5)]) == {(1, 3), (4, 5)}
