"""The recipes can tell whether sites learn from each other."""

import pytest

from tests.sites.conformance import own_loops
from tests.sites.conformance.places import Place, Recipe


@pytest.mark.parametrize("recipe", [own_loops.master_weights, own_loops.schedule_free])
def test_a_site_alone_learns_only_half_of_the_classes(recipe: Recipe) -> None:
    assert recipe(Place(site=0)).accuracy < 0.55
    assert recipe(Place()).accuracy > 0.95
