"""Tests `GradientProcess`, which computes gradients in a process of its own. Each check runs in a new process, which has no threads yet."""

from collections.abc import Callable

import pytest

from grapevine.launch.forking.forkserver import context
from tests.training.chunks import gradient_process_checks as checks


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "check",
    [
        checks.gradients_have_the_same_bits,
        checks.random_numbers_depend_on_the_seed_only,
        checks.an_error_of_the_task_is_raised_and_the_process_continues,
        checks.the_error_names_the_signal_that_killed_the_process,
        checks.close_interrupts_a_chunk,
        checks.a_split_check_at_the_start_has_a_deadline,
        checks.files_of_the_task_stay_open_and_its_sockets_are_closed,
        checks.pipes_of_the_task_survive_a_fork,
        checks.loader_workers_end_with_the_process,
    ],
    ids=lambda check: check.__name__,
)
def test_gradient_process(check: Callable[[], None]) -> None:
    run_in_new_process(check)


def run_in_new_process(check: Callable[[], None]) -> None:
    """Run a check in a new process, which has no threads yet."""
    process = context().Process(target=check)
    process.start()
    process.join(40)
    if process.exitcode is None:
        process.kill()
    assert process.exitcode == 0, "the traceback of the check is on standard error"
