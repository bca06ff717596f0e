"""Tests the option `--wire-dtype` with real peers. It chooses the format in which they send vectors.

The tests check the number of sent bytes, and the combinations of options that must be refused.
"""

import pytest
import torch

from grapevine.assembly.parts import handshake_options, make_schedule, make_wire
from grapevine.daemon.parts import identity
from grapevine.gossip.mixing.gossip_round import payload_bytes
from grapevine.options.config import flag, validated
from grapevine.sim.simulator import Simulation
from grapevine.system.exit_codes import ConfigError
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.task import build_model
from grapevine.transport.handshake import check_hello
from grapevine.wire.compression import wire_format
from grapevine.wire.wire_dtype import WireDtype
from tests.daemon.rig import Rig, assert_samples_add_up, config

ROUNDS = 12
OTHER: dict[str, object] = {
    "wire_dtype": "bf16",
    "weighting": "peers",
    "consensus_step": 0.5,
    "outer_lr": 0.9,
    "outer_momentum": 0.6,
}


def expected_bytes(algorithm: str, wire: str, peers: int) -> int:
    """Return how many bytes of vectors all peers of a ring send in a run, computed from the size of the format."""
    created = wire_format(WireDtype.parse(wire))
    d = FlatModel(build_model(load_task("digits"), 0)).vector.numel()
    if algorithm == "dpsgd":
        return ROUNDS * peers * 2 * payload_bytes(created, d)
    if wire == "fp32":  # such a small vector is not divided into shards
        return ROUNDS * peers * (peers - 1) * 4 * (d + 2)
    shards = [shard.numel() for shard in torch.empty(d + 1).tensor_split(peers)]
    payloads = [created.num_bytes(d) for d in (*shards[:-1], shards[-1] - 1)]
    return ROUNDS * 2 * (peers - 1) * (sum(payloads) + 8)


@pytest.mark.parametrize(
    ("algorithm", "explicit"),
    [
        ("dpsgd", {"wire_dtype": "fp32"}),
        ("ring-all-reduce", {"weighting": "relative"}),
        ("choco-sgd", {"consensus_step": 1.0}),
        ("slowmo", {"outer_lr": 1.0, "outer_momentum": 0.7, "weighting": "samples"}),
        ("noloco", {"consensus_step": 1.0}),
    ],
)
def test_an_explicit_default_is_equal_to_an_option_that_is_left_out(
    algorithm: str, explicit: dict[str, object]
) -> None:
    """One peer sets an option to its default value, and the other one leaves it out. They must accept each other, and both must report the
    default value. A peer with another value must be refused."""
    settings = [config(algorithm=algorithm, **explicit), config(algorithm=algorithm)]
    mine, theirs = (identity(settings[i], i, make_schedule(settings[i]), "same") for i in range(2))
    assert check_hello(mine, theirs, 1) is None
    effective = {name: None if name == "consensus_step" else value for name, value in explicit.items()}
    for name, value in effective.items():
        assert handshake_options(settings[0])[name] == handshake_options(settings[1])[name] == value
    others = [config(algorithm=algorithm, **{name: OTHER[name]}) for name in explicit]
    for other, name in zip(others, explicit, strict=True):
        refusal = check_hello(mine, identity(other, 1, make_schedule(other), "same"), 1)
        assert refusal is not None
        option, value = flag(name), effective[name] or "none"
        assert refusal.message == f"peer 1 has {option} {OTHER[name]}, but this peer has {option} {value}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "wire", "ratio"),
    [
        ("dpsgd", "fp32", 1.0),
        ("dpsgd", "fp16", 0.501),
        ("dpsgd", "top-k:0.2", 0.2),
        ("ring-all-reduce", "fp32", 1.0),
        ("ring-all-reduce", "bf16", 1 / 3),
        ("ring-all-reduce", "int8", 0.251 * 2 / 3),
    ],
)
async def test_peers_send_the_expected_number_of_bytes_over_grpc(algorithm: str, wire: str, ratio: float) -> None:
    """The test computes the expected number from the sizes of the vectors. Headers and control messages may add up to 2 %."""
    settings = config(
        algorithm=algorithm, wire_dtype=wire, task="digits", closing="barrier", chunks=1, max_rounds=ROUNDS, peers=3
    )
    expected = expected_bytes(algorithm, wire, 3)
    assert expected / expected_bytes(algorithm, "fp32", 3) == pytest.approx(ratio, rel=0.02)
    summaries = await (rig := Rig(settings, "grpc")).run()
    final_mean = 4 * rig.peers[0].final_model()[0].nbytes * (algorithm == "dpsgd")  # up and down a tree with two edges
    assert sum(summary.bytes_sent for summary in summaries) - final_mean == pytest.approx(expected, rel=0.02)
    simulated = Simulation(settings)
    simulated.run()
    assert sum(peer.bytes_sent for peer in simulated.peers) == expected


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "matcha", "ring-all-reduce"])
def test_the_timing_task_simulates_the_right_number_of_bytes(algorithm: str) -> None:
    # An edge begins with the whole model only if that is small, and a ring cuts only a large one into parts.
    d, sent = 50_826 if algorithm == "ring-all-reduce" else 30_826, {}
    for wire in ("fp32", "bf16", "int8"):
        settings = config(algorithm=algorithm, task="timing", wire_dtype=wire, max_rounds=5, peers=8)
        simulated = Simulation(settings, num_parameters=d)
        simulated.run()
        sent[wire] = sum(peer.bytes_sent for peer in simulated.peers)
    for wire in ("bf16", "int8"):
        assert sent[wire] / sent["fp32"] == pytest.approx(wire_format(WireDtype(wire)).num_bytes(d) / (4 * d), rel=1e-3)


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        (
            {"algorithm": "ring-all-reduce", "wire_dtype": "top-k:0.1"},
            "--wire-dtype: ring-all-reduce does not converge with top-k:0.1",
        ),
        (
            {"algorithm": "dpsgd", "wire_dtype": "int8", "topology": "random-regular", "random_graph_every": 5},
            "--wire-dtype: int8 needs fixed edges",
        ),
        (
            {"algorithm": "dpsgd", "wire_dtype": "bf16", "consensus_step": 0.5},
            "--consensus-step: this option has no effect with --wire-dtype bf16",
        ),
        (
            {"algorithm": "ring-all-reduce", "wire_dtype": "int8", "consensus_step": 0.5},
            "--consensus-step: ring-all-reduce does not have this option",
        ),
    ],
)
def test_invalid_combinations_of_options_are_refused_at_the_start(options: dict[str, object], sentence: str) -> None:
    def build() -> None:
        created = validated(options)
        make_schedule(created)
        make_wire(created)

    with pytest.raises(ConfigError, match=sentence) as error:
        build()
    assert "\n" not in str(error.value)
    with pytest.raises(ConfigError, match=sentence):
        Simulation(config(**options))


def test_a_wrong_name_is_refused_by_the_config() -> None:
    with pytest.raises(ConfigError, match=r"^--wire-dtype: unknown format 'bf61'; did you mean bf16\?"):
        validated({"wire_dtype": "bf61"})
    assert validated({"wire_dtype": "top-k:0.10"}).wire_dtype == "top-k:0.1"


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "wire"), [("matcha", "int8"), ("dpsgd", "top-k:0.2")])
async def test_no_edge_is_lost_if_rounds_are_cut_short_and_vectors_compressed(algorithm: str, wire: str) -> None:
    uneven = {"chunks": 2, "chunk_seconds": 0.004, "straggler": ("0=4x",)}
    settings = config(
        task="tests.daemon.tasks:Pretrained", algorithm=algorithm, wire_dtype=wire, max_rounds=12, **uneven
    )
    rig = Rig(settings, "grpc")
    for summary in await rig.run():
        assert summary.rounds == 12
        assert not {"corrupt", "restarted"} & set(summary.edges_lost)
        assert_samples_add_up(summary)
        assert summary.samples_dropped == 0


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "wire"), [("dpsgd", "fp16"), ("ring-all-reduce", "bf16")])
async def test_a_large_encoded_vector_gives_the_same_bits_as_in_the_simulator(algorithm: str, wire: str) -> None:
    options = {"chunks": 1, "closing": "barrier", "peers": 2, "max_rounds": 2}
    settings = config(task="tests.daemon.tasks:Wide16", algorithm=algorithm, wire_dtype=wire, **options)
    rig = Rig(settings, "grpc")
    assert [summary.edges_lost for summary in await rig.run()] == [{}, {}]
    simulated = Simulation(settings, exact=True)
    simulated.run()
    assert torch.equal(simulated.models(), torch.stack([peer.runner.master.params for peer in rig.peers]))
