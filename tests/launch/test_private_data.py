"""Tests `--partition own`, with which each machine trains on its own data set."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.tasks.launch.test_up import DONE_WITHIN, start_command


@pytest.mark.processes
def test_standalone_peers_train_on_all_samples_of_their_own_machine(tmp_path: Path) -> None:
    data = [tmp_path / "a.txt", tmp_path / "b.txt"]
    data[0].write_text("1\n" * 3)
    data[1].write_text("2\n" * 20)
    common = ["peer", "--peers", "2", "--partition", "own", "--task", "tests.training.private_data:Private"]
    common += ["--algorithm", "ring-all-reduce", "--closing", "barrier", "--max-rounds", "60", "--metrics-port", "-1"]
    common += [word for port in free_ports(2) for word in ("--address", f"127.0.0.1:{port}")]
    with ExitStack() as running:
        peers = [
            running.enter_context(
                start_command(
                    *common, "--peer", str(i), "--report", str(tmp_path / f"{i}.json"), PRIVATE_DATA=str(file)
                )
            )
            for i, file in enumerate(data)
        ]
        ends = [peer.communicate(timeout=DONE_WITHIN) for peer in peers]
        assert [peer.returncode for peer in peers] == [0, 0], ends
    for file, size in zip(data, (3, 20), strict=True):
        assert {int(i) for i in Path(f"{file}.read").read_text().split()} == set(range(size))
    for i in range(2):
        report = json.loads((tmp_path / f"{i}.json").read_text())
        assert report["samples"] == 60 * 16
        # All samples of one machine are 1, and those of the other are 2. Both data sets have the same weight, so the model learns the mean,
        # 1.5. So the loss of each peer is 0.5^2.
        assert report["train_loss"] == pytest.approx(0.25, abs=0.02)
