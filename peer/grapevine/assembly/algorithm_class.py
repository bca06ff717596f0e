"""Find the class for a value of --algorithm, and report mistakes in plug-in algorithms as errors of the user's code."""

import dis
import inspect
from functools import cache, lru_cache
from typing import Any

from grapevine.assembly.checked_round import CheckedRound
from grapevine.assembly.plug_ins import load_class, reporting_errors, with_options
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.algorithm import (
    Algorithm,
    PeerState,
    RoundBroken,
    RoundGenerator,
    ScheduleOptions,
)
from grapevine.gossip.core.algorithm_metrics import AlgorithmMetric
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm
from grapevine.options.config import Config
from grapevine.options.methods import METHODS, PlugInOptions
from grapevine.options.plug_in_options import declarations
from grapevine.options.plug_ins import PlugInFailed
from grapevine.system.exit_codes import ConfigError, ExitCode
from grapevine.system.user_errors import describe_error
from grapevine_topology import RoundPlan, Schedule
from grapevine_topology.declared_option import DeclaredOption

#: A plug-in's own state may assume fresh averages and fixed neighbours. So such a plug-in has these traits only if it declares them.
_TRAITS_WITHOUT_STATE = frozenset({"tolerates_staleness", "supports_healing", "supports_growth"})


def algorithm_class(name: str) -> type[Algorithm]:
    """Return a built-in algorithm, or import the plug-in `module:Class`, which the local user must have named. Raise ConfigError."""
    return ALGORITHMS[name] if name in ALGORITHMS else _load(name)


def configured_class(config: Config) -> type[Algorithm]:
    """Return the class of a run's algorithm, with the values of --algorithm-option. Raise ConfigError."""
    kind = algorithm_class(config.algorithm)
    return kind if config.algorithm in ALGORITHMS else _configured(kind, config.algorithm_options)


def option_names(algorithm: str) -> set[str]:
    """Return the names that --algorithm-option accepts for this algorithm."""
    return set(declarations(algorithm_class(algorithm), DeclaredOption))


@lru_cache(maxsize=8)  # a simulator calls this for each of its peers
def _configured(kind: type[Algorithm], given: tuple[str, ...]) -> type[Algorithm]:
    configured: type[Algorithm] = with_options("--algorithm", kind.name, kind, given)
    return configured


@cache
def _load(spec: str) -> type[Algorithm]:
    plug_in: Any = load_class("--algorithm", spec, Algorithm, "grapevine.algorithms")
    if problem := _problem_of(plug_in):
        raise ConfigError(f"--algorithm: {spec} {problem}")

    class CheckedPlugIn(plug_in):  # type: ignore[misc]
        name = spec

        def __init__(self, state: PeerState) -> None:
            with reporting_errors("--algorithm", spec, "in __init__(state)"):
                super().__init__(state)
                if not hasattr(self, "outliers"):
                    raise TypeError("it must call super().__init__(state)")
                for attribute in self.saved_attributes:
                    if not hasattr(self, attribute):
                        raise TypeError(f"it must set {attribute!r}, which is in saved_attributes")
                _check_attributes(plug_in, self)

        @classmethod
        def make_schedule(cls, options: ScheduleOptions) -> Schedule:
            with reporting_errors("--algorithm", spec, "in make_schedule()"):
                schedule = super().make_schedule(options)
                if not isinstance(schedule, Schedule):
                    raise TypeError(f"it must return a Schedule, not {type(schedule).__name__}")
                return schedule

        def round(self, plan: RoundPlan) -> RoundGenerator:
            try:
                return (yield from CheckedRound(self.state, plan).run(super().round(plan)))
            except RoundBroken:
                raise
            except Exception as error:
                message = f"--algorithm: {spec} failed in round {plan.round}: {describe_error(error)}"
                raise PlugInFailed(ExitCode.CONFIG, message) from error

    CheckedPlugIn.__name__ = plug_in.__name__  # Python's own error messages contain this name
    own = [item for each in plug_in.__mro__ if not _is_built_in(each) for item in vars(each).items()]
    if plug_in.saved_attributes or any(_may_keep_state(name, member) for name, member in own):
        for trait in _TRAITS_WITHOUT_STATE - dict(own).keys():
            setattr(CheckedPlugIn, trait, False)
    return CheckedPlugIn


def _check_attributes(plug_in: type, algorithm: object) -> None:
    """Raise TypeError if an instance attribute would make an option or a metric ineffective."""
    options, metrics = declarations(plug_in, DeclaredOption), declarations(plug_in, AlgorithmMetric)
    for name, value in vars(algorithm).items():
        if name in options:
            raise TypeError(f"the attribute self.{name} hides the option {name!r}; rename the option")
        if isinstance(value, DeclaredOption | AlgorithmMetric) and name not in metrics:
            raise TypeError(f"{name!r} must be declared in the body of the class")


def _is_built_in(kind: type) -> bool:
    return kind in GossipAlgorithm.__mro__ or kind in ALGORITHMS.values()


def _may_keep_state(name: str, member: object) -> bool:
    """Return False only for a constant, option or metric, or a method that assigns to no attribute, item or global."""
    if name.startswith(("__", "_abc_")):
        return name == "__init__"
    if (code := getattr(getattr(member, "__func__", member), "__code__", None)) is not None:
        stores = {"STORE_ATTR", "STORE_SUBSCR", "STORE_GLOBAL"}
        return any(each.opname in stores for each in dis.get_instructions(code))
    return not isinstance(member, int | float | str | tuple | DeclaredOption | AlgorithmMetric)


def _problem_of(plug_in: type[Algorithm]) -> str | None:
    """Return why a class can't be a plug-in, or None."""
    if inspect.isabstract(plug_in):
        return f"must implement {', '.join(sorted(plug_in.__abstractmethods__))}()"
    metrics = declarations(plug_in, AlgorithmMetric)
    for name in (*declarations(plug_in, DeclaredOption), *metrics):
        if name == "name" or hasattr(GossipAlgorithm, name):
            return f"has an option or metric {name!r}, but the base class uses this name; rename it"
    for name in metrics:
        if not name.isascii() or name.rpartition("_")[2] in ("total", "info", "created"):
            return f"has the metric {name!r}; use an ASCII name that does not end in total, info or created, which Prometheus reserves"
    for trait in ("has_rounds", "shares_batches", "has_parameter_server"):
        if getattr(plug_in, trait) != getattr(Algorithm, trait):
            return f"sets {trait} = {getattr(plug_in, trait)}, which only built-in algorithms support"
    for name, built_in in ALGORITHMS.items():
        if issubclass(plug_in, built_in) and not issubclass(PlugInOptions, METHODS[name]):
            return f"extends {name}, whose options a plug-in does not have; subclass GossipAlgorithm instead"
    if not plug_in.wire_dtypes or not set(plug_in.wire_dtypes) <= set(GossipAlgorithm.wire_dtypes):
        return f"has wire_dtypes = {plug_in.wire_dtypes!r}; use a tuple with some of {GossipAlgorithm.wire_dtypes}"
    return None
