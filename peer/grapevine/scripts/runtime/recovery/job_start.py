"""A time stamp from before the training, which stands for the start of the current job.

A script with a time limit stops itself, and its next job replays the steps of the earlier ones. After the replay,
`time.time() - start` must begin at 0 again. The clock itself can't be set back, because the script may also measure other intervals."""

import sys
from collections.abc import Callable
from typing import Any, Protocol


class JobClock(Protocol):
    @property
    def earlier_seconds(self) -> float:
        """How much of the script's time so far belongs to the steps of earlier jobs."""

    @property
    def has_trained(self) -> bool: ...


def _moving(operator: Callable[[float, Any], Any], *, is_offset: bool = False) -> Any:
    def method(self: JobStart, other: Any) -> Any:
        result = operator(float(self), float(other) if isinstance(other, JobStart) else other)
        is_deadline = is_offset and type(other) in (int, float) and not self.clock.has_trained
        return JobStart(result, self.clock) if is_deadline else result

    return method


class JobStart(float):
    """A float that advances by the time of earlier jobs. So does a deadline that is computed from it before the training."""

    clock: JobClock

    def __new__(cls, seconds: float, clock: JobClock) -> JobStart:
        new = super().__new__(cls, seconds)
        new.clock = clock
        if hasattr(yaml := sys.modules.get("yaml"), "SafeDumper"):  # unlike json, PyYAML refuses subclasses
            for dumper in (vars(yaml)["Dumper"], vars(yaml)["SafeDumper"]):
                dumper.add_representer(cls, lambda writer, value: writer.represent_float(float(value)))
        return new

    def __float__(self) -> float:
        return float.__add__(self, self.clock.earlier_seconds)

    def __reduce__(self) -> tuple[object, ...]:
        return float, (float(self),)

    __add__ = __radd__ = _moving(float.__add__, is_offset=True)
    __sub__ = _moving(float.__sub__, is_offset=True)
    __rsub__ = _moving(float.__rsub__)
    __lt__, __le__, __gt__, __ge__ = map(_moving, (float.__lt__, float.__le__, float.__gt__, float.__ge__))
