"""Import plug-in classes, and build plug-in topologies. This module avoids torch, so `grapevine plan` starts quickly."""

import inspect
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from typing import Any

from grapevine.options.plug_in_options import option_values
from grapevine.system.exit_codes import ConfigError
from grapevine.system.user_errors import describe_error, note_user_module
from grapevine.system.user_modules import searched_first
from grapevine_topology import Topology, TopologyError
from grapevine_topology.custom import from_rounds
from grapevine_topology.directed import DirectedSchedule
from grapevine_topology.suggestion import suggest
from grapevine_topology.varying import PeriodicSchedule


@contextmanager
def reporting_errors(option: str, spec: str, action: str) -> Iterator[None]:
    """Convert an exception in the code of a plug-in to a ConfigError that names the option, the plug-in and the action."""
    try:
        yield
    except ConfigError, TopologyError:
        raise
    except (Exception, SystemExit) as error:
        raise ConfigError(f"{option}: {spec} failed {action}: {describe_error(error)}") from error


def load_class(option: str, spec: str, base: type, public_module: str) -> Any:
    """Import and return a plug-in class. The current folder is searched first, as with `python -m`.

    Args:
        option: The flag that names the class, for error messages.
        spec: `module:Class`. It must come from the local user.
        base: The required base class.
        public_module: The module from which users import `base`.

    Raises:
        ConfigError: If the import fails, or the module has no such subclass of `base`.
    """
    module_name, _, class_name = spec.partition(":")
    if module_name.endswith(".py") or not all(module_name.split(".")) or not class_name.isidentifier():
        raise ConfigError(
            f"{option}: {spec!r} is not module:Class; for the class Mine in lab/ideas.py, write lab.ideas:Mine"
        )
    folder = os.getcwd()
    with reporting_errors(option, spec, "on import"), searched_first(folder):
        try:
            module = import_module(module_name)
        except ModuleNotFoundError as error:
            if not f"{module_name}.".startswith(f"{error.name}."):
                raise
            raise ConfigError(
                f"{option}: there is no module {module_name!r} in {folder} or on the Python path; every host needs a copy of it"
            ) from None
    note_user_module(module_name, getattr(module, "__file__", None))
    found = getattr(module, class_name, None)
    if found is None:
        names = [name for name, value in vars(module).items() if inspect.isclass(value) and issubclass(value, base)]
        hint = suggest(class_name, names) if names else f"define it as a subclass of {public_module}.{base.__name__}"
        raise ConfigError(f"{option}: module {module_name!r} has no class {class_name!r}; {hint}")
    if not inspect.isclass(found) or not issubclass(found, base):
        raise ConfigError(f"{option}: {spec} must be a subclass of {public_module}.{base.__name__}")
    return found


def with_options(option: str, spec: str, plug_in: type, given: tuple[str, ...]) -> Any:
    """Return a subclass whose attributes have the values of the plug-in's options, or the class if it has none. Raise ConfigError."""
    with reporting_errors(option, spec, "to declare its options"):
        values = option_values(f"{option}-option", spec, plug_in, given)
        return type(plug_in.__name__, (plug_in,), values) if values else plug_in


@lru_cache(maxsize=8)
def load_topology(
    spec: str, num_peers: int, seed: int, options: tuple[str, ...] = ()
) -> Topology | PeriodicSchedule | DirectedSchedule:
    """Return the graph of a plug-in topology, or its schedule if it is time-varying or directed. Raise ConfigError or TopologyError."""
    plug_in = load_class("--topology", spec, Topology, "grapevine.topology")
    for method in ("make_edges", "make_rounds"):
        if inspect.isfunction(inspect.getattr_static(plug_in, method)):
            raise ConfigError(f"--topology: {spec} must define {method}(cls, num_peers, seed) with @classmethod")
    plug_in = with_options("--topology", spec, plug_in, options)
    with reporting_errors("--topology", spec, f"for {num_peers} peers"):
        return from_rounds(spec, num_peers, plug_in.make_rounds(num_peers, seed), is_directed=plug_in.directed is True)
