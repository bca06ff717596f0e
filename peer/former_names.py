"""Keeps the module names of version 0.1: `peer` for `grapevine`, and `topology` for `grapevine.topology`.

A module exists only once, whichever name a program uses. Grapevine itself never uses the former names. So a user's own `peer.py` is no
problem.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import MappingProxyType, ModuleType
from typing import Final

NAMES: Final = MappingProxyType({"peer": "grapevine", "topology": "grapevine.topology"})
#: Modules of version 0.1 whose content is in another one.
JOINED: Final = MappingProxyType({"topology.mixing": "schedule"})


class _Submodules(MetaPathFinder, Loader):
    """Finds `peer.x` as `grapevine.x`. package: "peer" or "topology"."""

    def __init__(self, package: str) -> None:
        self._package = package

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        package, _, rest = name.partition(".")
        if package != self._package or not rest or rest == "__main__":
            return None
        module = import_module(f"{NAMES[package]}.{JOINED.get(name, rest)}")
        return ModuleSpec(name, self, loader_state=(module, module.__spec__))

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module: ModuleType = spec.loader_state[0]
        return module

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state[1]  # Python has replaced it by that of the former name


def keep(name: str) -> None:
    """Give the module `name`, which is being imported, the content of the package that it was in version 0.1."""
    module, package = sys.modules[name], import_module(NAMES[name])
    module.__dict__.update(__all__=package.__all__, __getattr__=lambda attribute: getattr(package, attribute))
    module.__dict__.setdefault("__path__", [])
    sys.meta_path.insert(0, _Submodules(name))
