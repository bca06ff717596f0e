"""Keeps the module paths of earlier releases importable. A module exists only once, whichever name a program uses.

Grapevine itself never uses a former name, so a user's own `peer.py` is no problem. `import grapevine` runs this module while the user's
folder is still first on the path. It therefore imports only modules that a file of the user is unlikely to hide.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import MappingProxyType, ModuleType
from typing import Any, Final

from grapevine.system.moved_modules import MOVED


def _resolved(name: str, paths: Mapping[str, str]) -> str:
    former = name
    while former and former not in paths:
        former = former.rpartition(".")[0]
    return _resolved(paths[former] + name.removeprefix(former), paths) if former else name


def _with_present_packages(moved: Mapping[str, str]) -> dict[str, str]:
    """Add the paths that Python tries for `from PACKAGE import MODULE`. It uses the current name of a package that has moved."""
    paths = dict(moved)
    for former, present in moved.items():
        package, _, name = former.rpartition(".")
        if package:
            paths[f"{_resolved(package, moved)}.{name}"] = present
    return {former: present for former, present in paths.items() if former != present}


_PATHS: Final = MappingProxyType(_with_present_packages(MOVED))


def present_name(name: str) -> str:
    """Return the current import path of the module `name`."""
    return _resolved(name, _PATHS)


class _FormerNames:
    """A finder and loader for the former paths below one top-level package."""

    def __init__(self, package: str) -> None:
        self._prefix = f"{package}."

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        # grapevine.topology is a real module, so that type checkers find it. Only the modules below it have moved.
        if not name.startswith(self._prefix) or name.endswith(".__main__") or name == "grapevine.topology":
            return None
        if (present := present_name(name)) == name:
            return None
        module = import_module(present)
        loader: Any = self
        return ModuleSpec(name, loader, loader_state=(module, module.__spec__))

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module: ModuleType = spec.loader_state[0]
        return module

    def get_code(self, name: str) -> object:
        """Return the code for `python -m`. The ssh launcher of an earlier release starts the agent by its former path."""
        loader: Any = sys.modules[present := present_name(name)].__loader__
        return loader.get_code(present)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state[1]  # the import system replaced it with the alias's spec


def install(package: str) -> None:
    """Let `import` find the former paths below a top-level package."""
    sys.meta_path.insert(0, _FormerNames(package))


def share_modules(name: str) -> None:
    """Register the loaded submodules of a moved package under its former path `name`, without importing them.

    An import of `grapevine.topology.describe` would replace the function `describe` of that package by the module."""
    prefix = f"{MOVED[name]}."
    for present, module in list(sys.modules.items()):
        if present.startswith(prefix):
            leaf = present.removeprefix(prefix)
            sys.modules[f"{name}.{leaf}"] = module
            if not hasattr(sys.modules[name], leaf):
                setattr(sys.modules[name], leaf, module)


def keep(name: str) -> None:
    """Populate the former top-level module `name`, during its import, with the contents of the package that replaced it."""
    module, package = sys.modules[name], import_module(MOVED[name])
    module.__dict__.update(__all__=package.__all__, __getattr__=lambda attribute: getattr(package, attribute))
    module.__dict__.setdefault("__path__", [])
    install(name)
