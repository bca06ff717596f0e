"""The estimates of the time left follow the number of peers."""

import pytest

from grapevine.daemon.time_left import TimeLeft
from grapevine.sites.daemon.time_left import TimeLeft as ScriptTimeLeft


def test_the_time_left_follows_a_lost_peer_at_once() -> None:
    task, script, samples = TimeLeft(), ScriptTimeLeft(), 0
    for now in range(1, 104):
        num_peers = 2 if now <= 100 else 1
        samples += num_peers
        task.set_num_peers(num_peers)
        script.set_num_peers(num_peers)
        task.add(now, [samples])
        script.add(samples / 500, now)
    assert task.estimate(103, [samples], [500], 103, float("inf"))["seconds_left"] == 500 - samples
    assert script.seconds(103) == pytest.approx(500 - samples)
