"""Tests which graph dpsgd gets without --topology."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from grapevine.assembly.parts import make_schedule
from grapevine.assembly.planning import plan_of
from grapevine.checkpoints.resumed import resumed_graph
from grapevine.cli import selecting
from grapevine.launch.slots import graph_of_run
from grapevine.launch.slots.start import InvitationAnswer, Slot, local_slot
from grapevine.options.config import Config, options_of_run, validated
from grapevine.options.scripts import read_options
from grapevine.options.sources import load
from grapevine.wire.gossip_pb2 import Invitation, StatusReply
from tests.conftest import Grapevine
from tests.transport.rig import KEYRING

BY_SIZE = {1: "ring", 2: "ring", 3: "ring", 4: "ring", 5: "base", 6: "base", 7: "base", 8: "base"}
BY_SIZE |= {9: "random-regular", 200: "random-regular"}
ONLY_RING: list[dict[str, Any]] = [{"wire_dtype": "int8"}, {"wire_dtype": "top-k:0.1"}, {"clipped_gossip": 1}]


def dpsgd(**options: object) -> Config:
    return validated({"algorithm": "dpsgd", **options})


@pytest.mark.parametrize(("peers", "graph"), BY_SIZE.items())
def test_the_number_of_peers_decides(peers: int, graph: str) -> None:
    config = dpsgd(peers=str(peers))
    assert make_schedule(config).control_graph(0).name == local_slot(config, 0, KEYRING).config.topology == graph
    assert f"; topology {graph};" in plan_of(config).describe()
    if peers > 1:
        request = read_options({"algorithm": "dpsgd", "peers": peers}).request(["127.0.0.1:7000"])
        assert validated(request.options).topology == graph


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "graph"), [(4, "ring"), (5, "random-regular"), (8, "random-regular")])
def test_non_iid_data_get_no_graph_of_pairs(peers: int, graph: str, grapevine: Grapevine) -> None:
    assert make_schedule(dpsgd(peers=peers, partition="sorted")).control_graph(0).name == graph
    request = read_options({"algorithm": "dpsgd", "peers": peers, "partition": "own"}).request(["127.0.0.1:7000"])
    assert validated(request.options).topology == graph
    assert graph in grapevine("plan", "--algorithm", "dpsgd", "--peers", str(peers), "--partition", "own").out


@pytest.mark.slow
def test_the_plan_of_dpsgd_has_all_edges_and_nothing_of_matcha(grapevine: Grapevine) -> None:
    words = "plan", "--algorithm", "dpsgd", "--peers", "4"
    shown = grapevine(*words).out
    assert "edges of each round: 0-1 0-3 1-2 2-3" in shown
    assert "matching" not in shown
    assert json.loads(grapevine(*words, "--json").out)["spectral_gap"] == pytest.approx(2 / 3)
    assert "--matchings: dpsgd does not have this option" in grapevine(*words, "--matchings", "random").err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "graph"),
    [
        *((each | more, "ring") for each in ONLY_RING for more in ({}, {"base_k": 1})),
        ({"topology": "ring"}, "ring"),
        ({"algorithm": "matcha"}, "ring"),
        ({"algorithm": "examples.plug_ins:ExactDiffusion"}, "ring"),
        ({"degree": 3}, "random-regular"),
        ({"degree": 3, "clipped_gossip": 2}, "random-regular"),
        ({"random_graph_every": 3}, "random-regular"),
        ({"base_k": 2}, "base"),
        ({"base_k": 1}, "base"),
    ],
    ids=str,
)
@pytest.mark.parametrize("peers", [4, 8, 12])
def test_other_options_take_precedence(peers: int, options: dict[str, Any], graph: str) -> None:
    config = dpsgd(peers=peers, **options)
    make_schedule(config)
    assert config.topology == graph


def test_two_hosts_exchange_less_than_on_a_ring() -> None:
    def between_hosts(config: Config) -> int:
        schedule = make_schedule(config)
        return sum(j >= 4 for round in range(3) for i in range(4) for j in schedule.plan(round, i).neighbors)

    assert (between_hosts(dpsgd()), between_hosts(dpsgd(topology="ring"))) == (4, 6)


@pytest.mark.parametrize(
    ("saved", "options", "kept"),
    [
        ({}, {}, "ring"),
        ({"topology": "base"}, {}, None),
        ({"topology": "random-regular"}, {}, "random-regular"),
        ({"topology": "graph.json"}, {}, None),
        ({"topology": "base"}, {"wire_dtype": "int8"}, None),
        ({"algorithm": "relay"}, {}, None),
        ({}, {"peers": 7}, None),
        ({}, {"topology": "base"}, None),
    ],
    ids=str,
)
def test_the_graph_of_a_resumed_run(saved: dict[str, Any], options: dict[str, Any], kept: str | None) -> None:
    assert resumed_graph(dpsgd(**options), {"algorithm": "dpsgd", "peers": 8, **saved}) == kept


def test_a_host_that_joins_a_resumed_run_gets_its_graph_and_algorithm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selecting, "_resumed_settings", lambda config: {"algorithm": "dpsgd", "peers": 8})
    config = load({"closing": "barrier"}, {}, select=selecting.select, kept_graph=selecting.kept_graph)
    joined = validated(options_of_run(config.model_dump(mode="json", exclude_unset=True)))
    assert (joined.algorithm, joined.topology) == (config.algorithm, config.topology) == ("dpsgd", "ring")


@pytest.mark.parametrize(("run", "adopts"), [("grapevine", True), ("another", False)])
async def test_a_peer_without_checkpoints_adopts_the_graph_of_its_run(
    run: str, adopts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = StatusReply(run=run, algorithm="dpsgd", num_peers=8, topology="ring")
    answer = InvitationAnswer(KEYRING, status, Invitation())
    monkeypatch.setattr(graph_of_run, "request_invitation", AsyncMock(return_value=answer))
    slot = await graph_of_run.with_graph_of_run(Slot(0, dpsgd(), KEYRING, {0: "127.0.0.1:1", 1: "127.0.0.1:2"}))
    assert (slot and slot.config.topology) == ("ring" if adopts else None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "graph"),
    [
        ("", "ring"),
        ("--algorithm dpsgd", "base"),
        ("--algorithm dpsgd --topology star", "star"),
        ("--base-k 3", "base"),
    ],
)
def test_plan_prints_the_graph(grapevine: Grapevine, words: str, graph: str) -> None:
    assert f"{graph}, 8 peers" in grapevine("plan", *words.split()).out


def test_the_terminal_and_the_report_name_the_graph(grapevine: Grapevine, tmp_path: Path) -> None:
    words = "simulate --task timing --closing barrier --max-rounds 3 --report"
    done = grapevine(*words.split(), str(file := tmp_path / "report.json"))
    assert "topology base" in done.out
    assert json.loads(file.read_text())["config"]["topology"] == "base"
