"""The built-in training algorithms. `METHODS` in grapevine/options/methods.py lists their names, and each has a module of that name."""

from collections.abc import Mapping
from importlib import import_module

from grapevine.gossip.core.algorithm import Algorithm
from grapevine.options.methods import METHODS


def _built_in(name: str) -> type[Algorithm]:
    module = import_module(f"{__name__}.{name.replace('-', '_')}")
    classes = [each for each in vars(module).values() if isinstance(each, type) and issubclass(each, Algorithm)]
    (found,) = (each for each in classes if vars(each).get("name") == name)
    return found


ALGORITHMS: Mapping[str, type[Algorithm]] = {name: _built_in(name) for name in METHODS}


def traits_of(name: str) -> type[Algorithm]:
    """Return a class with the `has_rounds`, `shares_batches` and `has_parameter_server` of an algorithm, without importing a plug-in.

    Every plug-in has the values of the base class."""
    return ALGORITHMS.get(name, Algorithm)
