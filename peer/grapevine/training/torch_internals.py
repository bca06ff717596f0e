"""The private APIs of torch that the training of a task uses. See system/torch_internals.py."""

from collections.abc import Callable, Sequence
from operator import attrgetter
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from grapevine.system.torch_internals import COMPILER, field, find, member

# tensors

has_storage: Final[Callable[[Tensor], bool]] = find("torch:_C._has_storage")
storage_id: Final[Callable[[torch.UntypedStorage], int]] = attrgetter(member("torch:UntypedStorage._cdata"))
#: Returns views of a vector in the shapes of the tensors.
views_like: Final[Callable[[Tensor, Sequence[Tensor]], Sequence[Tensor]]] = find(
    "torch._utils:_unflatten_dense_tensors"
)

# nested containers

tree_map_only: Final[Callable[..., Any]] = find("torch.utils._pytree:tree_map_only")
#: `default_collate` is this function with these functions, one for each type.
collate_by_type: Final[Callable[..., Any]] = find("torch.utils.data._utils.collate:collate")
collate_functions: Final[dict[Any, Any]] = find("torch.utils.data._utils.collate:default_collate_fn_map")
collate_tensors: Final[Callable[..., Any]] = find("torch.utils.data._utils.collate:collate_tensor_fn")

# operators

if TYPE_CHECKING:
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
else:
    TorchDispatchMode = find("torch.utils._python_dispatch:TorchDispatchMode")
schema_of: Final[Callable[[Any], Any]] = attrgetter(member("torch:ops.aten.add.Tensor._schema"))

# autograd

#: Returns -1 outside a backward pass.
backward_pass_id: Final[Callable[[], int]] = find("torch:_C._current_graph_task_id")
next_node_number: Final[Callable[[], int]] = find("torch:_C._autograd._get_sequence_nr")
NODES: Final = "torch:_C._functions"
input_metadata: Final[Callable[[Any], Any]] = attrgetter(member(f"{NODES}.MulBackward0._input_metadata"))
SAVED_OTHER: Final = member(f"{NODES}.MulBackward0._saved_other")
SAVED_REDUCTION: Final = member(f"{NODES}.NllLossBackward0._saved_reduction")
SAVED_TOTAL_WEIGHT: Final = member(f"{NODES}.NllLossBackward0._saved_total_weight")
step_pre_hooks: Final[Callable[[torch.optim.Optimizer], dict[int, Any]]] = attrgetter(
    field("torch.optim:Optimizer._optimizer_step_pre_hooks")
)
step_post_hooks: Final[Callable[[torch.optim.Optimizer], dict[int, Any]]] = attrgetter(
    field("torch.optim:Optimizer._optimizer_step_post_hooks")
)

# modules

BatchNorm: Final[type[nn.Module]] = find("torch.nn.modules.batchnorm:_BatchNorm")
#: The key of a module's extra state in its `state_dict()`.
EXTRA_STATE: Final[str] = find("torch.nn.modules.module:_EXTRA_STATE_KEY_SUFFIX")
#: If a module has a function in this attribute, as after `Module.compile`, `__call__` runs it instead of `plain_call_of` the module.
CALL_REPLACEMENT: Final = member("torch.nn:Module._compiled_call_impl")
plain_call_of: Final[Callable[[nn.Module], Callable[..., Any]]] = attrgetter(member("torch.nn:Module._call_impl"))
#: A module has this attribute after `Module.__init__`.
CHILDREN: Final = field("torch.nn:Module._modules")
own_children: Final[Callable[[nn.Module], dict[str, nn.Module | None]]] = attrgetter(CHILDREN)
PARAMETERS: Final = field("torch.nn:Module._parameters")
BUFFERS: Final = field("torch.nn:Module._buffers")

# the compiler


def calls_compiled_code(frame: FrameType) -> bool:
    """Return whether a frame belongs to the wrapper that `torch.compile` puts around a function. It remains in an eager run."""
    return frame.f_globals.get("__name__") == f"{COMPILER}.eval_frame"
