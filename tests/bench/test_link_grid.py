"""Runs a few cells of bench/link_grid.py. They use virtual time, so their figures do not depend on the computer."""

import pytest
from support.link_cells import Cell, run_daemons, run_simulator

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("cell", "link"),
    [
        (Cell(4, "ring", 1.5, 0.5, "jitter", steps=30), 0.0),
        pytest.param(Cell(4, "base", 5, 500, steps=40), 0.6, marks=pytest.mark.nightly),
        pytest.param(Cell(4, "matcha", 0.3, 100, "changing", steps=30), 0.6, marks=pytest.mark.nightly),
    ],
    ids=str,
)
def test_devices_and_links_stay_busy_as_the_simulator_predicts(cell: Cell, link: float) -> None:
    real = run_daemons(cell)
    assert real["utilization"] >= 0.9
    assert real["link"] > link
    assert run_simulator(cell)["utilization"] == pytest.approx(real["utilization"], abs=0.05)


def test_a_fast_link_learns_like_whole_models_although_it_begins_with_slices() -> None:
    cell = Cell(4, "ring", 0.01, 0.01, steps=15)
    assert run_daemons(cell)["loss"] == pytest.approx(run_daemons(cell, mixing_order="step-first")["loss"], rel=0.01)


def test_slices_learn_faster_than_late_models() -> None:
    cell = Cell(4, "random", 0.3, 20, steps=40)
    assert run_daemons(cell)["loss"] < 0.95 * run_daemons(cell, mixing_order="mix-first")["loss"]
