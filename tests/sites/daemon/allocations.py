"""Counts the large tensors that a block of code allocates."""

from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode


class Allocations(TorchFunctionMode):
    """Lists the torch functions whose result has at least `num_bytes`, and is not in the memory of an argument."""

    def __init__(self, num_bytes: int) -> None:
        self.functions: list[str] = []
        self._num_bytes = num_bytes

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = (each for each in (*args, *(kwargs or {}).values()) if isinstance(each, Tensor))
        given = {each.untyped_storage().data_ptr() for each in tensors}
        result = func(*args, **(kwargs or {}))
        is_large = isinstance(result, Tensor) and result.untyped_storage().nbytes() >= self._num_bytes
        if is_large and result.untyped_storage().data_ptr() not in given:
            self.functions.append(func.__name__)
        return result
