"""Hands a class from the script or notebook that calls `grapevine.fit` to the processes of the run, through a private file.

No other process can import the caller's `__main__`. So cloudpickle stores the class with all classes, functions and global variables that
it uses. A process that loads them makes them members of this module. Then plain pickle finds them, as DataLoader workers require.
The same pickler hands a task's lambdas to those workers.
"""

import io
import linecache
import marshal
import os
import pickle
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Mapping
from contextlib import suppress
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from types import CodeType, FunctionType, LazyImportType
from typing import Any, BinaryIO, Final

from grapevine.system.user_code import global_value, names_in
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
    defined: list[object] = []

    def record(copied: object) -> None:
        if getattr(copied, "__module__", None) in ("__main__", kind.__module__):
            defined.append(copied)

    with (folder / _FILE).open("wb") as file:
        pickler = _code_pickler(file, {}, labels, record)
        pickler.dump(kind)
        pickler.dump((defined, {label: linecache.getlines(name) for name, label in labels.items()}))


def reduce_for_child(value: object) -> Any:
    """Reduce an argument of a process that multiprocessing is starting. It may contain lambdas. Raises any error of pickling."""
    _code_pickler(data := io.BytesIO(), ForkingPickler(io.BytesIO()).dispatch_table).dump(value)
    return pickle.loads, (data.getvalue(),)


def _code_pickler(
    file: BinaryIO,
    reducers: Mapping[type, Any],
    labels: Mapping[str, str] = frozendict(),
    on_copy: Callable[[object], None] = lambda copied: None,
) -> pickle.Pickler:
    """Return a pickler that copies the functions and classes that another process can't import.

    Args:
        reducers: Further entries for its `dispatch_table`.
        labels: See `store_class`.
        on_copy: Gets each function and class that is copied.
    """
    import cloudpickle

    class Copying(cloudpickle.Pickler):  # type: ignore[misc]
        dispatch_table = cloudpickle.Pickler.dispatch_table.new_child(reducers)

        def reducer_override(self, obj: object) -> Any:
            if isinstance(obj, CodeType):  # cloudpickle would drop the name of its file
                return marshal.loads, (marshal.dumps(_labelled(obj, labels)),)
            if isinstance(obj, ForwardRef):  # the type of a dataclass's field holds all global variables
                return ForwardRef, (obj.__forward_arg__,)
            if isinstance(obj, LazyImportType):  # it has failed here, and only fails there if the code reaches it
                return _lazy_import, (repr(obj).split("'")[1],)
            if isinstance(obj, FunctionType):
                with suppress(
                    NameError, ImportError
                ):  # cloudpickle evaluates the annotations of a function that it copies
                    if super().reducer_override(obj) is NotImplemented:
                        return NotImplemented
            reduced = super().reducer_override(_portable(obj) if isinstance(obj, FunctionType) else obj)
            if reduced is not NotImplemented and isinstance(obj, type | FunctionType):
                on_copy(obj)
            return reduced

    return Copying(file)


def _portable(function: FunctionType) -> FunctionType:
    """Return a function that can be pickled by value. Its lazy imports are completed, and annotations with unknown names are strings."""
    for name in names_in(function.__code__) & function.__globals__.keys():
        global_value(function.__globals__, name)
    with suppress(NameError, ImportError):
        get_annotations(function)
        return function
    parts = function.__code__, function.__globals__, function.__name__, function.__defaults__, function.__closure__
    copy = FunctionType(*parts, function.__kwdefaults__)
    copy.__module__, copy.__qualname__, copy.__doc__ = function.__module__, function.__qualname__, function.__doc__
    copy.__dict__, copy.__annotations__ = function.__dict__, get_annotations(function, format=Format.STRING)
    return copy


def _lazy_import(name: str) -> object:
    scope: dict[str, object] = {}
    exec(f"lazy import {name} as module", scope)  # a function can't contain this statement
    return scope["module"]


def _labelled(code: CodeType, labels: Mapping[str, str]) -> CodeType:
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
