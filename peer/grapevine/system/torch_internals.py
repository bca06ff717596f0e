"""Finds the private APIs of torch, and has aliases for those that all peers need.

training/, sites/ and scripts/system/ each have such a module for the further names that they use. Its import checks them, and raises
UntestedTorch for the first one that is missing. So a name that only scripts use can't stop a task. A test checks that only
scripts/system/loader_internals.py uses others. Most aliases are torch's own objects or an `attrgetter`, so they add no Python call.
"""

import pkgutil
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache
from importlib.util import find_spec
from operator import attrgetter
from types import FunctionType
from typing import Any, Final

import torch
from torch import Tensor, nn

from grapevine.system.exit_codes import ExitCode, UntestedTorch

#: The version that the tests install, and the lowest one that pyproject.toml allows.
TESTED: Final = "2.16"


def missing(path: str) -> UntestedTorch:
    """Return the error for a torch that lacks this name."""
    return UntestedTorch(
        ExitCode.CONFIG,
        f"torch {torch.__version__} lacks {path.replace(':', '.')}, which Grapevine needs; "
        f"install the tested version, torch {TESTED}",
    )


def find(path: str) -> Any:
    """Return the object at "module:attribute.attribute"."""
    try:
        return pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        raise missing(path) from None


def member(path: str) -> str:
    """Check that a class or a module has an attribute, and return the attribute's name."""
    find(path)
    return path.replace(":", ".").rpartition(".")[2]


def field(path: str) -> str:
    """Check that a class's instances have an attribute, and return the attribute's name.

    It searches the methods for the name, because a new instance could draw random numbers or load the compiler."""
    owner, _, name = path.rpartition(".")
    members = [each for base in find(owner).__mro__ for each in vars(base).values()]
    if not any(isinstance(each, FunctionType) and name in each.__code__.co_names for each in members):
        raise missing(path)
    return name


# tensors

version_of: Final[Callable[[Tensor], int]] = attrgetter(member("torch:Tensor._version"))
is_traceable_wrapper_subclass: Final[Callable[[object], bool]] = find(
    "torch.utils._python_dispatch:is_traceable_wrapper_subclass"
)
#: Inside this context, torch does not call the `__torch_function__` of subclasses.
as_plain_tensors: Final[Callable[[], AbstractContextManager[Any]]] = find("torch:_C.DisableTorchFunctionSubclass")

_function_modes: Final[Callable[[], list[Any]]] = find("torch.overrides:_get_current_function_mode_stack")
_DeviceContext: Final[Any] = find("torch.utils._device:DeviceContext")


def tensor_leaves(tree: object) -> list[torch.Tensor]:
    return [each for each in tree_leaves(tree) if isinstance(each, torch.Tensor)]


def default_device() -> torch.device:
    """Return the device of this thread's new tensors. Unlike `torch.get_default_device`, this initializes no GPU."""
    devices = [each.device for each in _function_modes() if isinstance(each, _DeviceContext)]
    return torch.device(devices[-1] if devices else "cpu")


# random numbers

#: Inside this context, new tensors are ordinary ones, also inside `torch.func.grad` and `vmap`.
outside_transforms: Final[Callable[[], AbstractContextManager[Any]]] = find("torch:_C._DisableFuncTorch")
#: Returns the device type of a backend from another package. `torch` has no attribute with this name unless there is such a backend.
custom_backend_name: Final[Callable[[], str]] = find("torch:_C._get_privateuse1_backend_name")
#: The bytes of the first word of the Mersenne Twister in `torch.get_rng_state()`. After a seed, this word is the seed.
FIRST_TWISTER_WORD: Final = slice(24, 32)
if int.from_bytes(torch.Generator().manual_seed(77).get_state()[FIRST_TWISTER_WORD].tolist(), sys.byteorder) != 77:
    raise missing("the known layout of torch.get_rng_state")

# nested containers

tree_leaves: Final[Callable[..., list[Any]]] = find("torch.utils._pytree:tree_leaves")

# modules

own_parameters: Final[Callable[[nn.Module], dict[str, nn.Parameter | None]]] = attrgetter(
    field("torch.nn:Module._parameters")
)
own_buffers: Final[Callable[[nn.Module], dict[str, Tensor | None]]] = attrgetter(field("torch.nn:Module._buffers"))
non_persistent_buffers: Final[Callable[[nn.Module], set[str]]] = attrgetter(
    field("torch.nn:Module._non_persistent_buffers_set")
)

# the compiler

COMPILER: Final = "torch._dynamo"
if find_spec(COMPILER) is None:
    raise missing(COMPILER)
#: The attribute of a compiled module that has the original.
ORIGINAL_MODULE: Final = "_orig_mod"


@cache
def import_compiler() -> Any:
    """Import torch's compiler, which takes a second. Raises UntestedTorch."""
    field(f"{COMPILER}:OptimizedModule.{ORIGINAL_MODULE}")
    return sys.modules[COMPILER]


def is_compiler_loaded() -> bool:
    """Return whether this process has imported the compiler, as each optimizer does. Raises UntestedTorch."""
    return COMPILER in sys.modules and import_compiler() is not None
