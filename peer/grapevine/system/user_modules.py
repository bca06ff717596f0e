"""Imports user modules that shadow another module, such as a `statistics.py` next to the script."""

import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import PathFinder
from os.path import realpath
from pathlib import Path
from types import ModuleType


def put_first(folder: str) -> dict[str, ModuleType]:
    """Prepend a folder to `sys.path`, and return the loaded modules that its files shadow.

    They are removed from `sys.modules`, so the next import of such a name finds the file of the user. Modules that have already imported
    them are not affected."""
    sys.path.insert(0, folder)
    return _remove([name for name, path in _names_in(folder).items() if path != _path(name)])


def search_as_script(folder: Path, *late_modules: str) -> None:
    """Let a script import the modules in its folder, as `python SCRIPT` does.

    Args:
        late_modules: Modules that Grapevine may import later. They are loaded now if the folder shadows a standard module.
    """
    if sys.stdlib_module_names & {path.stem for path in folder.iterdir()}:
        from grapevine.system.torch_internals import import_compiler

        # torch imports these two later, and they would find a `queue.py` of the user.
        import_compiler()
        import_module("multiprocessing.queues")
        for name in late_modules:
            import_module(name)
    put_first(str(folder))


@contextmanager
def searched_first(folder: str) -> Iterator[None]:
    """Give a folder import priority inside a `with` block.

    Afterwards, the standard library takes priority again, because Grapevine and its dependencies may import more of it.
    """
    replaced = put_first(folder)
    try:
        yield
    finally:
        sys.path.remove(folder)
        if folder not in sys.path:
            installed = (i for i, path in enumerate(sys.path) if path.endswith(("site-packages", "dist-packages")))
            sys.path.insert(next(installed, len(sys.path)), folder)
        _remove(_names_in(folder).keys() & sys.stdlib_module_names)
        sys.modules.update(replaced)


def _names_in(folder: str) -> dict[str, str]:
    """Return the names of loaded modules that are also in this folder, with the paths there."""
    found = {}
    for name in {each.partition(".")[0] for each in sys.modules} - {"__main__", "grapevine"}:
        spec = PathFinder.find_spec(name, [folder])
        if spec is not None and spec.has_location and _path(name) not in ("built-in", "frozen"):
            found[name] = realpath(spec.origin or "")
    return found


def _path(name: str) -> str:
    """Return the path of a loaded module, or "built-in" or "frozen". Python finds these two kinds before all files."""
    origin = getattr(getattr(sys.modules.get(name), "__spec__", None), "origin", None) or ""
    return origin if origin in ("built-in", "frozen") else realpath(origin)


def _remove(names: Collection[str]) -> dict[str, ModuleType]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in names}
