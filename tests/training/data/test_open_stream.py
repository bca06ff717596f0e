"""A real friend joins a host that has long trained alone on a sharded stream with loader workers."""

import signal
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from grapevine.training.data.dealing import RESERVE_FROM
from tests.launch.forked_command import ForkedCommand
from tests.ports import free_address
from tests.tasks.launch.test_up import DONE_WITHIN

TASK = """
import itertools, os, torch
from grapevine import Task


class Numbers(torch.utils.data.IterableDataset):
    def __init__(self, first):
        self.first = first

    def __iter__(self):
        return (([1.0], number) for number in itertools.count(self.first))


def collate(samples):
    return torch.tensor([each for each, _ in samples]), torch.tensor([each for _, each in samples])


class Corpus(Task):
    loader = {"num_workers": 1, "collate_fn": collate}

    def model(self):
        return torch.nn.Linear(1, 1)

    def train_data(self):
        return Numbers(-10**9)

    def test_data(self):
        return [([1.0], -1)]

    def shard_stream(self, dataset, index, count):
        assert count <= 4, "there are only four files"
        return Numbers(index * 10**9)

    def loss(self, outputs, targets):
        with open(os.path.join(os.path.dirname(__file__), f"seen-{os.getpid()}"), "a") as file:
            print(*targets.tolist(), file=file)
        return (outputs - targets[:, None] % 2).square().mean()
"""
BATCH = 128


@pytest.mark.processes
def test_a_late_friend_trains_on_other_samples_of_the_shards(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(TASK)
    common = ("--task", str(tmp_path / "job.py"), "--save", "none", "--secret-file", str(secret := tmp_path / "secret"))
    secret.write_text("0123456789abcdef" * 4)
    secret.chmod(0o600)

    def samples(command: ForkedCommand, at_least: int = 0) -> list[int]:
        path, deadline = tmp_path / f"seen-{command.pid}", time.monotonic() + 4 * DONE_WITHIN
        while len(words := path.read_text().split() if path.exists() else []) < at_least:
            assert time.monotonic() < deadline
            time.sleep(0.2)
        return [*map(int, words)]

    with ExitStack() as processes:
        options = ("--address", address := free_address(), "--batch-size", str(BATCH), "--chunks", "1")
        host = processes.enter_context(ForkedCommand(("peer", *options, "--chunk-seconds", "0.02", *common)))
        alone = samples(host, 4 * RESERVE_FROM)
        friend = processes.enter_context(ForkedCommand(("join", address, *common)))
        samples(friend, 2 * RESERVE_FROM)
        for process in (friend, host):
            process.send_signal(signal.SIGTERM)
        ends = [process.communicate(DONE_WITHIN) for process in (host, friend)]
    assert [host.returncode, friend.returncode] == [0, 0], ends
    of_host, of_friend = ({number for number in samples(each) if number >= 0} for each in (host, friend))
    assert {number // 10**9 for number in alone if number >= 0} == {0, 1, 2, 3}
    trained = {number for number in of_friend if number % 10**9 >= 2 * BATCH}  # the warm-up uses the first samples
    assert {number // 10**9 for number in trained} == {1, 3}
    assert not trained & of_host
    assert min(number % 10**9 for number in trained) < RESERVE_FROM // 2, "it does not first read up to the host"
