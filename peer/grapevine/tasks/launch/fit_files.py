"""What `grapevine.fit` and its launcher exchange, as JSON files in a private folder."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from grapevine.system.output import write_atomically


@dataclass(frozen=True)
class Request:
    """The arguments of `fit`, with the task as a value of --task."""

    task: str
    options: dict[str, Any]

    def write(self, folder: Path) -> None:
        (folder / "request").write_bytes(_encoded(vars(self)))

    @staticmethod
    def read(folder: Path) -> Request:
        return Request(**json.loads((folder / "request").read_bytes()))


@dataclass
class Outcome:
    """The results of the launcher.

    Attributes:
        model_file: A safetensors file with the `state_dict()` of the final model.
        error: The message of the error that has ended the run.
        task_options: All options of the task. The report lacks those with `per_host`.
    """

    report: dict[str, Any] | None = None
    model_file: Path | None = None
    error: str | None = None
    task_options: tuple[str, ...] = ()

    def write(self, folder: Path) -> None:
        write_atomically(folder / "outcome", _encoded(vars(self)))

    @staticmethod
    def read(folder: Path) -> Outcome:
        """Return the outcome, which is empty if the launcher has written none."""
        path = folder / "outcome"
        return TypeAdapter(Outcome).validate_python(json.loads(path.read_bytes()) if path.exists() else {})


def _encoded(values: object) -> bytes:
    def plain(value: Any) -> Any:
        return value.tolist() if hasattr(value, "tolist") else to_jsonable_python(value)  # a number of numpy or torch

    return json.dumps(values, default=plain).encode()
