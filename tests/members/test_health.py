"""The time limits for hung work and old checkpoints."""

from grapevine.members.health import CheckpointHealth, HangDetector


def test_only_a_duration_that_recurs_becomes_normal() -> None:
    detector, found = HangDetector(10.0), []
    for work in range(3):
        assert not detector.check(work, 100.0 * work)
        found.append(detector.check(work, 100.0 * work + 99))
    assert found == [99, 99, 0]
    assert detector.check(2, 401.0) == 201
    assert not detector.check(None, 402.0)
    assert not detector.check(None, 1e6)


def test_only_unsaved_rounds_make_a_checkpoint_old() -> None:
    health = CheckpointHealth(30.0, cost=2.0)
    health.advance(0.0)
    assert not health.problems(1000.0)
    health.advance(1000.0)
    assert [*health.problems(1000.0)] == ["checkpoint_old"]
    health.begin_write(1000.0)
    health.end_write(1001.0)
    assert not health.problems(1001.0)


def test_a_slow_disk_lengthens_the_interval_but_one_hung_write_does_not() -> None:
    health = CheckpointHealth(30.0, cost=2.0)
    for began, interval in (0.0, 30.0), (1000.0, 1000.0):
        health.begin_write(began)
        assert [*health.problems(began + 121)] == ["checkpoint_old"]
        health.end_write(began + 500)
        assert (health.interval, health.problems(began + 500)) == (interval, {})
