"""Tests `grapevine up --alone`, which compares a cluster with one machine alone. The launcher emulates this machine."""

import pytest

from grapevine.monitoring.report.observation import Observation, compare
from grapevine.monitoring.terminal.live import gain_of, gain_text, progress_text, reason_of
from grapevine.options.config import validated
from grapevine.tasks.launch.single_machine import SingleMachine
from grapevine.wire.gossip_pb2 import StatusReply


def curve(*losses: float, every: float = 10.0) -> list[Observation]:
    return [Observation(every * i, i, loss, 0.0, i) for i, loss in enumerate(losses)]


def test_the_single_machine_is_as_fast_as_the_fastest_peer_without_idle_time() -> None:
    config = validated({"lr": 0.3, "eval_samples": 200})
    machine = SingleMachine(config)
    slow = StatusReply(seconds=10.0, samples_started=160, idle_fraction=0.0)
    fast = StatusReply(seconds=10.0, samples_started=320, idle_fraction=0.5)
    machine.match_fastest([None, slow, fast])
    assert machine.speed == 4.0  # 20 batches of 16 samples in 5 s
    machine.train_until(5.0, lambda: False)
    assert [(seen.seconds, seen.rounds) for seen in machine.curve] == [(0.0, 0), (5.0, 20)]
    machine.catch_up(0.8 * machine.curve[0].loss, lambda: False)
    last = machine.curve[-1]
    assert last.loss <= 0.8 * machine.curve[0].loss
    assert last.seconds == last.rounds / 4.0 > 5.0


def test_curves_are_compared_at_the_lowest_loss_that_both_reach() -> None:
    fast, slow = curve(2.0, 1.0, 0.5), curve(2.0, 1.5, 1.0, 0.75)
    assert compare(fast, slow, 0.0) == (0.75, 15.0, 30.0)
    assert compare(slow, fast, 0.0) == (0.75, 30.0, 15.0)
    assert compare(fast, slow, 1.0) == (1.0, 10.0, 20.0)
    assert compare(fast, [], 0.0) is None
    assert compare(fast, curve(2.0, 1.0, 0.5)[1:], 1.0) == (1.0, 10.0, 10.0), "the first evaluation was late"
    assert compare(fast, curve(2.0, float("nan")), 0.0) is None


@pytest.mark.parametrize(
    ("compared", "text"),
    [
        (
            (0.1, 56.0, 156.0),
            "2 peers saved 1 min 40 s compared with the fastest single machine; peer 1 contributed 10% of the samples\n"
            " loss 0.1 after 56 s instead of 2 min 36 s",
        ),
        (
            (0.1, 8.0, 5.5),
            "2 peers lost 2.5 s compared with the fastest single machine; peer 1 contributed 10% of the samples\n"
            " loss 0.1 after 8.0 s instead of 5.5 s",
        ),
        ((None, None, None), "peer 1 contributed 10% of the samples, the least of 2 peers"),
    ],
)
def test_the_text_of_the_comparison(compared: tuple[float | None, ...], text: str) -> None:
    peers = [{"peer": i, "samples": samples, "samples_started": 100} for i, samples in enumerate((90, 10))]
    names = ("compared_loss", "compared_seconds", "compared_seconds_alone")
    report = {"config": {"algorithm": "dpsgd"}, "peers": peers, **dict(zip(names, compared, strict=True))}
    assert gain_text(report) == text


def test_the_summary_of_shared_batches_has_the_speed_up() -> None:
    peers = [
        {"peer": 0, "samples": 90, "samples_started": 90, "seconds_computing": 9.0},
        {"peer": 1, "samples": 10, "samples_started": 10, "seconds_computing": 5.0},
    ]
    compared = {"compared_loss": None, "compared_seconds": None, "compared_seconds_alone": None}
    report = {"config": {"algorithm": "shared-batch"}, "peers": peers, "samples": 100, "wall_seconds": 5.0, **compared}
    text = "2 peers: speedup 2.0 over the fastest single machine; peer 1 contributed 10% of the samples"
    assert gain_text(report) == text
    assert gain_text({**report, "peers": [{**row, "gain": 1.1} for row in peers]}) == text.replace("2.0", "1.1")


@pytest.mark.parametrize(
    ("algorithm", "names"),
    [("dpsgd", ("the mean model", "one machine   ")), ("shared-batch", ("the model  ", "one machine"))],
)
def test_both_curves_are_drawn_with_the_same_axes(algorithm: str, names: tuple[str, str]) -> None:
    config = validated({"algorithm": algorithm})
    cluster, alone = progress_text(config, curve(2.0, 0.5, every=20.0), curve(2.0, 1.0, 1.0)).plain.split("\n")
    assert cluster == f"  20.0 s  loss of {names[0]} 0.5000 " + 25 * "█" + "▁"
    assert alone == f"  20.0 s  loss of {names[1]} 1.0000 " + 12 * "█" + 14 * "▅"


def test_the_gain_and_its_reason_are_those_of_the_peer_that_computes_most() -> None:
    slow = StatusReply(samples=10, further={"gain": 7.0}, gain_reason="the steps are too short")
    assert reason_of([slow, None]).endswith("because the steps are too short")
    both = [slow, StatusReply(samples=90, further={"gain": 6.5})]
    assert reason_of(both) == reason_of([None]) == ""
    resting = StatusReply(samples=900, further={"gain": 1.0})
    assert (gain_of(both), gain_of([resting, *both]), gain_of([None])) == (6.5, 6.5, 0.0)
