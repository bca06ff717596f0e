"""Hands a class from the script or notebook that calls `grapevine.fit` to the processes of the run, through a private file.

No other process can import the caller's `__main__`. So cloudpickle stores the class with all classes, functions and global variables that
it uses. A process that loads them makes them members of this module. Then plain pickle finds them, as DataLoader workers require.
"""

import linecache
import marshal
import os
import pickle
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final

from grapevine.system.user_modules import searched_first

#: The environment variable with the private folder of a call of `grapevine.fit`.
FOLDER_VARIABLE: Final = "_GRAPEVINE_FIT"
_FILE: Final = "code.pickle"
_members: Final[dict[str, object]] = {}


def store_class(kind: type, folder: Path, labels: dict[str, str]) -> None:
    """Write a class to the folder. Raises any error of pickling.

    Args:
        labels: The names that error messages show for the files of notebook cells.
    """
    import cloudpickle

    defined: list[object] = []

    class Recording(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, obj: object) -> Any:
            if isinstance(obj, CodeType):  # cloudpickle would drop the name of its file
                return marshal.loads, (marshal.dumps(_labelled(obj, labels)),)
            reduced = super().reducer_override(obj)
            is_own = getattr(obj, "__module__", None) in ("__main__", kind.__module__)
            if reduced is not NotImplemented and isinstance(obj, type | FunctionType) and is_own:
                defined.append(obj)
            return reduced

    with (folder / _FILE).open("wb") as file:
        pickler = Recording(file)
        pickler.dump(kind)
        pickler.dump((defined, {label: linecache.getlines(name) for name, label in labels.items()}))


def _labelled(code: CodeType, labels: dict[str, str]) -> CodeType:
    constants = tuple(_labelled(each, labels) if isinstance(each, CodeType) else each for each in code.co_consts)
    return code.replace(co_filename=labels.get(code.co_filename, code.co_filename), co_consts=constants)


def has_stored_class() -> bool:
    return FOLDER_VARIABLE in os.environ and Path(os.environ[FOLDER_VARIABLE], _FILE).exists()


def load_stored_class() -> type:
    """Return the class of `store_class`. Each call gives it new global variables."""
    with Path(os.environ[FOLDER_VARIABLE], _FILE).open("rb") as file, searched_first(os.getcwd()):
        unpickler = pickle.Unpickler(file)
        kind: type = unpickler.load()
        defined, cells = unpickler.load()
    for label, lines in cells.items():
        linecache.cache[label] = (sum(map(len, lines)), None, lines, label)
    _members.clear()
    for number, each in enumerate(defined):
        is_free = each.__name__.isidentifier() and each.__name__ not in (*_members, *globals())
        name = each.__name__ if is_free else f"{each.__name__.strip('<>')}_{number}"
        each.__module__, each.__qualname__, _members[name] = __name__, name, each
    return kind


def __getattr__(name: str) -> object:
    if not _members and not name.startswith("__") and has_stored_class():  # in a new DataLoader worker
        load_stored_class()
    if name not in _members:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _members[name]
