"""The spellings of --task: a built-in name, `module:Class`, `lab/job.py:Job` and `lab/job.py`. Nothing here imports a task."""

from pathlib import PurePath
from typing import Final

#: The module of a task that the caller of `grapevine.fit` has defined in its script or notebook.
MAIN: Final = "__main__"


def is_own_task(spec: object) -> bool:
    """Return whether the value of --task names code of the user, which only the local user may allow."""
    return isinstance(spec, str) and (":" in spec or spec.endswith(".py"))


def split_task(spec: str) -> tuple[str, str]:
    """Return the module or file, and the name of the class. That is "" for a file alone."""
    source, _, name = (spec, "", "") if spec.endswith(".py") or ":" not in spec else spec.rpartition(":")
    return source, name


def file_of(spec: str) -> str:
    """Return the path of the file with a class, as in "examples/my_task.py" for examples.my_task:Spirals."""
    source, _ = split_task(spec)
    return source if source.endswith(".py") else source.replace(".", "/") + ".py"


def portable_name(spec: str) -> str:
    """Return the name that peers compare. It leaves out the folder or the package, which may differ between hosts."""
    source, name = split_task(spec)
    return (
        f"{PurePath(source).stem}:{name}"
        if source.endswith(".py")
        else spec.removeprefix(source.rpartition(".")[0] + ".")
    )


def is_same_task(first: object, second: object) -> bool:
    """Return whether two values of --task can be spellings of one class, such as lab/job.py:Job, lab.job:Job and job:Job."""
    if first == second or not (is_own_task(first) and is_own_task(second)):
        return first == second
    (source, name), (other_source, other_name) = split_task(str(first)), split_task(str(second))
    if name and other_name and name != other_name:
        return False
    has_file = source.endswith(".py") or other_source.endswith(".py")
    is_same_file = has_file and PurePath(file_of(str(first))).name == PurePath(file_of(str(second))).name
    return is_same_file or MAIN in (source, other_source)
