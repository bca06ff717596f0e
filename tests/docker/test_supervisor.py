"""Tests docker/supervisor.py with a simulated restart policy and clock."""

from pathlib import Path

import pytest

from docker.join import CannotJoin
from docker.supervisor import BACKOFF_SECONDS, MAX_FAILURES, STEADY_SECONDS, Attempt, Supervisor


class Container:
    def __init__(self, folder: Path, policy: str = "unless-stopped") -> None:
        self.seconds = 1000.0
        self.idled: list[int] = []
        self.supervisor = Supervisor(folder / "note", policy=policy, idle=self.idled.append, now=lambda: self.seconds)

    def attempts(self, outcome: Attempt, seconds: float = 1.0, starts: int = 20) -> int:
        """Start the container again until it is idle. Return how often it has worked."""
        began = self.seconds

        def work() -> Attempt:
            self.seconds += seconds
            return outcome

        self.idled.clear()
        for _ in range(starts):
            assert self.supervisor.run(work) == outcome.code
            if self.idled:
                break
        return round((self.seconds - began) / seconds)


@pytest.mark.parametrize(
    ("code", "expected"), [(0, 1), (2, 1), (9, 1), (10, 1), (8, MAX_FAILURES), (137, MAX_FAILURES)]
)
def test_no_outcome_loops_and_the_user_can_try_again(code: int, expected: int, tmp_path: Path) -> None:
    container = Container(tmp_path)
    for _ in range(2):
        assert container.attempts(Attempt(code, has_checkpoints=True)) == expected
        assert container.idled == [code]


def test_stops_and_rare_crashes_never_end_a_run(tmp_path: Path) -> None:
    assert Container(tmp_path).attempts(Attempt(0, is_stopped=True)) == 20
    assert Container(tmp_path).attempts(Attempt(137), STEADY_SECONDS) == 20


def test_a_finished_run_without_checkpoints_never_trains_again(tmp_path: Path) -> None:
    container = Container(tmp_path)
    assert container.attempts(Attempt(0)) == 1
    container.seconds += 1e6
    assert container.attempts(Attempt(0)) == 0


def test_a_start_that_cannot_come_from_the_policy_works(tmp_path: Path) -> None:
    assert Container(tmp_path, "no").attempts(Attempt(2)) == 20
    assert Container(tmp_path, "on-failure").attempts(Attempt(0)) == 20
    container = Container(tmp_path)
    container.attempts(Attempt(2), starts=1)
    container.seconds += BACKOFF_SECONDS
    assert container.attempts(Attempt(2)) == 1


def test_an_error_does_not_loop_if_the_note_cannot_be_written(tmp_path: Path) -> None:
    def fail() -> Attempt:
        raise CannotJoin(2, "the disk is read-only")

    container = Container(tmp_path / "missing" / "folder")
    assert container.supervisor.run(fail) == 2
    assert container.idled == [2]
