"""Ends the loop of one unchanged script early, with real daemons. The others must train to their end."""

from typing import Any

import pytest

from grapevine.sites.channel.messages import LeftCluster
from tests.virtual.gossip.cluster import Fault, Plan, simulate
from tests.virtual.gossip.oracles import CLOCK, PROBLEM, TALLY, clock_after, common_model, same_weights

pytestmark = pytest.mark.slow

LEFT = LeftCluster(others_train_on=True)
ENGINES = {
    "graph": {"algorithm": "dpsgd"},
    "barrier": {"algorithm": "dpsgd", "closing": "barrier"},
    "ring": {"algorithm": "ring-all-reduce"},
}
each_engine = pytest.mark.parametrize("options", ENGINES.values(), ids=ENGINES)


def _plan(options: dict[str, Any], leaver: int, step: int, **fields: Any) -> Plan:
    return Plan(PROBLEM, {**options, "whole_batches": True}, [Fault("break", leaver, step)], **fields)


@each_engine
def test_a_shorter_loop_gets_the_final_model_if_that_comes_soon(options: dict[str, Any]) -> None:
    result = simulate(_plan(options, 0, 4, peers=2, steps=30))
    assert common_model(result, range(2))[TALLY][0] > 0
    assert max(result.finished[1].samples) == 29


@each_engine
@pytest.mark.parametrize(("peers", "leaver"), [(2, 0), pytest.param(3, 1, marks=pytest.mark.nightly)])
def test_a_shorter_loop_leaves_a_long_run(options: dict[str, Any], peers: int, leaver: int) -> None:
    result = simulate(_plan(options, leaver, 4, peers=peers, steps=24, slowness=dict.fromkeys(range(peers), 16.0)))
    left = result.finished.pop(leaver)
    assert not any(each.error or each.reply.averaged.num_lost for each in (left, *result.finished.values()))
    assert [each.left for each in (left, *result.finished.values())] == [LEFT] + [LeftCluster()] * (peers - 1)
    assert all(max(each.samples) == 23 for each in result.finished.values())
    final = same_weights(result.finished.values())
    assert 0 < left.weights[CLOCK] < final[CLOCK]
    assert final[TALLY][leaver] > 0.95 * left.weights[TALLY][leaver] > 0


@pytest.mark.parametrize("engine", ["graph", "ring"])
def test_a_straggler_with_a_longer_loop_skips_only_the_steps_of_the_shorter_one(engine: str) -> None:
    result = simulate(_plan(ENGINES[engine], 0, 20, peers=2, steps=30, slowness={1: 5.0}))
    fast, slow = result.finished[0], result.finished[1]
    assert fast.error == slow.error == ""
    assert [fast.left, slow.left] == [LEFT, LeftCluster()]
    assert {*range(21, 30)} <= slow.samples.keys()
    assert 19 not in slow.samples
    assert slow.weights[CLOCK] - fast.weights[CLOCK] > 0.6 * (clock_after(30) - clock_after(21))


@pytest.mark.parametrize("engine", [pytest.param("graph", marks=pytest.mark.nightly), "ring"])
def test_a_restarted_script_does_not_return_to_the_mean_of_one_that_has_left(engine: str) -> None:
    faults = Fault("break", 2, 2), Fault("kill", 0, 14, 5.0)
    options = {**ENGINES[engine], "whole_batches": True}
    result = simulate(Plan(PROBLEM, options, faults, steps=20, slowness=dict.fromkeys(range(3), 32.0)))
    left = result.finished.pop(2).left
    assert left is not None
    assert left == LEFT
    assert not any(each.reply.has_drifted for each in result.scripts)
    assert common_model(result, range(2))[CLOCK] > 0.7 * clock_after(20)
