"""Tests the messages about slow edges and the learning rate, and when a gossip script prints them."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from grapevine.assembly.parts import check_method
from grapevine.balancing import pace
from grapevine.balancing.gossip_advice import SlowEdge, edge_advice, scaling_advice, traffic_fixes
from grapevine.balancing.shards import ShardAssignment
from grapevine.daemon.watches.ring_watch import RingWatch
from grapevine.options.config import validated
from grapevine.options.methods import METHODS
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.gossip import MixedModel
from grapevine.sites.core.step_times import StepTimes
from grapevine.system.exit_codes import ConfigError

DPSGD = {"algorithm": "dpsgd"}
THIN = SlowEdge(3, 2, 20.0, "link")


@pytest.mark.parametrize(("cause", "peer"), [("cpu", 3), ("neighbor", 2)])
def test_the_message_names_the_peer_whose_cpu_is_the_limit(cause: str, peer: int) -> None:
    assert f"limited by the CPU of peer {peer};" in edge_advice(THIN._replace(cause=cause), DPSGD)


def test_a_few_slices_get_no_message() -> None:
    assert not edge_advice(THIN._replace(rounds=3.0), DPSGD)


def test_the_factor_of_the_rate_is_suggested_only_where_it_exists_and_matters() -> None:
    assert "--scale-lr raises" in scaling_advice(8, DPSGD, None)
    assert not scaling_advice(2, DPSGD, None)
    assert not scaling_advice(8, DPSGD, THIN)
    assert not scaling_advice(8, {"algorithm": "relay"}, None)


def summary_of_script(monkeypatch: pytest.MonkeyPatch, edge: SlowEdge | None, **request: Any) -> str:
    """Return the summary of one of four scripts that compute for 0.2 s and wait for 0.2 s, with a round trip of 50 ms."""
    now = 0.0
    monkeypatch.setattr(pace, "time", SimpleNamespace(monotonic=lambda: now))
    request = {"options": DPSGD, "split": "loader", **request}
    times = StepTimes(ClusterRequest([], **request), cast(Any, SimpleNamespace(num_whole=32)))
    reply = MixedModel(share=ShardAssignment(speed=1.0, num_peers=4, round_trip=0.05), work=0.25, slow_edge=edge)
    for _ in range(10):
        now += 0.2
        times.add_step(8, reply)
        now += 0.2
        times.add_wait(0.2, 1, 1000)
    return "\n".join(times.pace.summary())


def test_a_script_with_slices_blames_the_bandwidth_and_not_the_latency(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "latency" in summary_of_script(monkeypatch, None)
    text = summary_of_script(monkeypatch, THIN)
    assert "latency" not in text
    assert text.count(edge_advice(THIN, DPSGD)) == 1


def test_a_site_is_advised_to_accumulate(monkeypatch: pytest.MonkeyPatch) -> None:
    text = summary_of_script(monkeypatch, None, options={"algorithm": "ring-all-reduce", "partition": "own"})
    assert "gradient accumulation" in text
    assert "--local-steps" not in text


@pytest.mark.parametrize(
    "options",
    [
        *({"algorithm": name} for name in METHODS if name not in ("shared-batch", "choco-sgd")),
        DPSGD | {"mix_gradients": True},
        DPSGD | {"clipped_gossip": 1, "topology": "complete"},
        DPSGD | {"random_graph_every": 4},
    ],
    ids=str,
)
def test_an_option_is_suggested_if_the_run_would_accept_it(options: dict[str, Any]) -> None:
    def accepts(**more: object) -> bool:
        try:
            check_method(validated({"peers": 4} | options | more))
        except ConfigError:
            return False
        return True

    assert accepts()
    assert ("more --local-steps" in traffic_fixes(options)) == accepts(local_steps=4)
    assert ("--wire-dtype int8" in traffic_fixes(options)) == accepts(wire_dtype="int8")


@pytest.mark.parametrize(
    ("options", "suggests"),
    [
        ({"algorithm": "diloco"}, True),
        ({"algorithm": "diloco", "wire_dtype": "int8"}, False),
        ({"algorithm": "dpsgd", "wire_dtype": "top-k:0.1"}, False),
        ({"algorithm": "choco-sgd"}, False),
    ],
)
def test_int8_is_not_suggested_to_a_run_that_compresses(options: dict[str, Any], suggests: bool) -> None:
    times = StepTimes(ClusterRequest([], options), Mock())
    assert ("int8" in times.pace.fix) == suggests
    times.mixes_gradients()
    assert ("int8" in times.pace.fix) == suggests
    assert ("int8" in RingWatch(Mock(), validated(options).model_dump(), prints=False)._fix) == suggests
