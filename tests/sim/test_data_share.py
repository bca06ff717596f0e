"""Tests the share of each peer's data in the model, as reports contain it. It must agree with the definition in
docs/reference/report.md."""

from pathlib import Path

import pytest

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate

# The slow peer needs 1.25 rounds for a chunk. So it contributes to 80 % of the rounds, with one chunk of eight.
PRESENT = 0.8
OTHERS = 3


def _share(slow: float, other: float) -> float:
    return slow / ((slow + OTHERS * other) / (1 + OTHERS))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "weighting", "share"),
    [
        ("dpsgd", "peers", _share(PRESENT, 1.0)),
        ("dpsgd", "samples", _share(PRESENT / 8, 1.0)),
        ("ring-all-reduce", "peers", _share(PRESENT / 4, PRESENT / 4 + (1 - PRESENT) / 3)),
        ("sync-sgd", "peers", _share(PRESENT / 4, PRESENT / 4 + (1 - PRESENT) / 3)),
        ("ring-all-reduce", "samples", _share(PRESENT / 25, PRESENT * 8 / 25 + (1 - PRESENT) / 3)),
        ("sync-sgd", "samples", _share(PRESENT / 25, PRESENT * 8 / 25 + (1 - PRESENT) / 3)),
    ],
)
def test_the_slow_peer_has_the_least_share(tmp_path: Path, algorithm: str, weighting: str, share: float) -> None:
    instant = tmp_path / "instant.toml"
    instant.write_text("[network]\nlatency = 1e-9\n")
    slow = 3 if algorithm == "sync-sgd" else 0  # peer 0 of sync-sgd is the parameter server
    report = simulate(
        validated(
            {
                "algorithm": algorithm,
                "weighting": weighting,
                "task": "timing",
                "peers": 1 + OTHERS,
                "chunks": 8,
                "batch_size": 8,
                "chunk_seconds": 1.0,
                "straggler": (f"{slow}=10x",),
                "scenario": str(instant),
                "max_rounds": 200,
                "round_timeout": 1e6,
                "preset": "wan",
            }
        )
    )
    assert report["least_share"] == pytest.approx(share, rel=0.03)
    assert report["least_share_peer"] == slow
