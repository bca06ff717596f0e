"""Lets the mixing wait for device memory, which a concurrent pass needs most of only at its peak."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

#: An operator waits at most this long, and tries again at this interval.
WAIT_SECONDS, RETRY_SECONDS = 10.0, 0.005


class MemoryWait(TorchFunctionMode):
    """A context in which an operator of this thread that runs out of memory is repeated.

    Such an operator has changed nothing, whereas the mixing as a whole may be half done.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            try:
                return func(*args, **kwargs or {})
            except torch.OutOfMemoryError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(RETRY_SECONDS)
