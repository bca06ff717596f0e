"""The private APIs of torch that only unchanged scripts use. See system/torch_internals.py.

The names inside torch's compiler are checked when the script has loaded it, because that takes a second.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cache
from operator import attrgetter, methodcaller
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.system.torch_internals import (
    COMPILER,
    field,
    find,
    import_compiler,
    is_compiler_loaded,
    member,
    missing,
)
from grapevine.training.torch_internals import NODES

# tensors

is_view: Final[Callable[[Tensor], bool]] = methodcaller(member("torch:Tensor._is_view"))
#: Returns a collection or None for each kind of hook.
gradient_hooks_of: Final[Callable[[Tensor], tuple[Any, ...]]] = attrgetter(
    member("torch:Tensor._backward_hooks"), member("torch:Tensor._post_accumulate_grad_hooks")
)
#: Takes a `storage_id`.
storage_use_count: Final[Callable[[int], int]] = find("torch:_C._storage_Use_Count")
#: Returns the elements of the tensors as one vector. For a single tensor, that can be a view.
concatenated: Final[Callable[[Sequence[Tensor]], Tensor]] = find("torch._utils:_flatten_dense_tensors")
add_each: Final[Callable[[Sequence[Tensor], Sequence[Tensor]], object]] = find("torch:_foreach_add_")
make_wrapper_subclass: Final[Callable[..., Any]] = find("torch:Tensor._make_wrapper_subclass")
#: Inside this context, it calls them again.
with_torch_function: Final[Callable[[], AbstractContextManager[Any]]] = find("torch:_C._EnableTorchFunction")
without_autocast: Final[Callable[[], AbstractContextManager[Any]]] = find("torch:_C._DisableAutocast")
#: Returns True inside `torch.onnx.export(dynamo=False)`.
is_tracing: Final[Callable[[], bool]] = find("torch.jit:is_tracing")

# nested containers

TREE_NODES: Final[dict[type, Any]] = find("torch.utils._pytree:SUPPORTED_NODES")

# operators

num_dispatch_modes: Final[Callable[[], int]] = find("torch:_C._len_torch_dispatch_stack")
#: Returns None outside `vmap` and the other transforms of `torch.func`.
transform_level: Final[Callable[[], int | None]] = find("torch:_C._functorch.maybe_current_level")
#: The name of the operator behind `Tensor.item`.
ITEM_OPERATOR: Final = member("torch:ops.aten._local_scalar_dense")

# autograd

#: Returns the node that the backward pass is running, or None.
running_node: Final[Callable[[], Any]] = find("torch:_C._current_autograd_node")
backward_keeps_graph: Final[Callable[[], bool]] = find("torch:_C._autograd._get_current_graph_task_keep_graph")
#: Returns False inside `autograd.grad`, and inside `backward` with `inputs`.
backward_reaches_all_leaves: Final[Callable[[], bool]] = find("torch:autograd._is_checkpoint_valid")


def accumulation_hooks(parameters: Sequence[Any]) -> list[dict[int, Callable[[Tensor], None]]]:
    """Return each parameter's table of the hooks that run after its gradient is accumulated. torch uses no negative keys."""
    for each, (_, table) in zip(parameters, map(gradient_hooks_of, parameters), strict=True):
        if table is None:
            each.register_post_accumulate_grad_hook(lambda _: None).remove()
    return [table for _, table in map(gradient_hooks_of, parameters)]


#: Returns None unless hooks for saved tensors are active. Its argument says whether they also count while the compiler traces.
saved_tensors_hooks: Final[Callable[[bool], object]] = find("torch:_C._autograd._top_saved_tensors_default_hooks")
#: The function behind `backward` and `autograd.grad`. It gets the roots, their gradients, retain_graph, create_graph and the inputs.
RUN_BACKWARD: Final = member("torch.autograd:_engine_run_backward")
AccumulateGrad: Final[type] = find(f"{NODES}.AccumulateGrad")
node_number: Final[Callable[[Any], int]] = methodcaller(member(f"{NODES}.MulBackward0._sequence_nr"))
SAVED_SELF: Final = member(f"{NODES}.MulBackward0._saved_self")
SAVED_DIM: Final = member(f"{NODES}.MeanBackward1._saved_dim")
SAVED_EXPONENT: Final = member(f"{NODES}.PowBackward0._saved_exponent")
SAVED_INDICES: Final = member(f"{NODES}.IndexBackward0._saved_indices")
SAVED_TARGET: Final = member(f"{NODES}.MseLossBackward0._saved_target")
SAVED_WEIGHT: Final = member(f"{NODES}.NllLossBackward0._saved_weight")
SAVED_POS_WEIGHT: Final = member(f"{NODES}.BinaryCrossEntropyWithLogitsBackward0._saved_pos_weight")
SAVED_ORD: Final = member(f"{NODES}.LinalgVectorNormBackward0._saved_ord")

# modules

#: The original `Module.__call__`.
call_module: Final[Callable[..., Any]] = find("torch.nn:Module._wrapped_call_impl")
#: Returns the hooks before and after the forward pass, and those before and after the backward pass.
hooks_of: Final[Callable[[nn.Module], tuple[dict[int, Any], ...]]] = attrgetter(
    field("torch.nn:Module._forward_pre_hooks"),
    field("torch.nn:Module._forward_hooks"),
    field("torch.nn:Module._backward_pre_hooks"),
    field("torch.nn:Module._backward_hooks"),
)
#: The same for the hooks of all modules.
GLOBAL_HOOKS: Final[tuple[dict[int, Any], ...]] = (
    find("torch.nn.modules.module:_global_forward_pre_hooks"),
    find("torch.nn.modules.module:_global_forward_hooks"),
    find("torch.nn.modules.module:_global_backward_pre_hooks"),
    find("torch.nn.modules.module:_global_backward_hooks"),
)

# optimizers

UNSCALE_GRADIENTS: Final = member("torch.amp:GradScaler._unscale_grads_")
MILESTONES: Final = field("torch.optim.lr_scheduler:SequentialLR._milestones")


def _inner_function(name: str) -> CellType:
    function = find(f"torch.nn.utils:{name}")
    while isinstance(function, FunctionType):
        if function.__closure__ and "func" in function.__code__.co_freevars:
            return function.__closure__[function.__code__.co_freevars.index("func")]
        function = getattr(function, "__wrapped__", None)
    raise missing(f"the inner function of torch.nn.utils.{name}")


#: The functions of `torch.nn.utils` that read or change gradients, each with the closure cell that holds its implementation.
CLIPPING: Final = {
    name: _inner_function(name)
    for name in ("clip_grad_norm_", "clip_grad_value_", "get_total_norm", "clip_grads_with_norm_")
}

# loaders

_ITERATOR: Final = "torch.utils.data.dataloader:_BaseDataLoaderIter"
LoaderIterator: Final[type] = find(_ITERATOR)
NEXT_INDEX: Final = member(f"{_ITERATOR}._next_index")
BASE_SEED: Final = field(f"{_ITERATOR}._base_seed")
SAMPLER_ITERATOR: Final = field(f"{_ITERATOR}._sampler_iter")
collates: Final[Callable[[Any], bool]] = attrgetter(field(f"{_ITERATOR}._auto_collation"))
dataset_of: Final[Callable[[Any], Any]] = attrgetter(field(f"{_ITERATOR}._dataset"))
index_sampler: Final[Callable[[Any], Any]] = attrgetter(member("torch.utils.data:DataLoader._index_sampler"))
find("torch.utils.data._utils.fetch:_MapDatasetFetcher.fetch")
StreamFetcher: Final[Any] = find("torch.utils.data._utils.fetch:_IterableDatasetFetcher")
find("torch.utils.data._utils.fetch:_IterableDatasetFetcher.fetch")
field("torch.utils.data._utils.fetch:_IterableDatasetFetcher.dataset_iter")
field("torch.utils.data._utils.fetch:_IterableDatasetFetcher.ended")
MapFetcher: Final[Any] = find("torch.utils.data._utils.fetch:_MapDatasetFetcher")
GET_ITERATOR: Final = member("torch.utils.data:DataLoader._get_iterator")
pin_batch: Final[Callable[..., Any]] = find("torch.utils.data._utils.pin_memory:pin_memory")
# scripts/system/loader_internals.py derives from these two classes.
_SINGLE: Final = "torch.utils.data.dataloader:_SingleProcessDataLoaderIter"
_MULTI: Final = "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter"
SingleProcessIterator: Any = find(_SINGLE)
MultiProcessIterator: Any = find(_MULTI)
for _name in ("_next_data", "_dataset_fetcher", "_pin_memory", "_pin_memory_device"):
    field(f"{_SINGLE}.{_name}")
for _name in ("_reset", "_try_put_index", "_get_data", "_index_queues", "_task_info", "_rcvd_idx"):
    field(f"{_MULTI}.{_name}")

# torch.distributed, which some builds lack

_DDP: Final = "torch.nn.parallel:DistributedDataParallel"
REGISTER_BUILTIN_HOOK: Final = member(f"{_DDP}._register_builtin_comm_hook")
_COMMUNICATION_HOOKS: Final = field(f"{_DDP}._comm_hooks")
_logging_data: Final = methodcaller(member(f"{_DDP}._get_ddp_logging_data"))
if torch.distributed.is_available():
    Reducer: Final[type] = find("torch.distributed:Reducer")
    START_REDUCER: Final = member("torch.distributed:Reducer.prepare_for_backward")
    CREATE_STORE: Final = member("torch.distributed.rendezvous:_create_c10d_store")
    #: Takes args, kwargs, a device, and whether to use a side stream. Returns ((args,), (kwargs,)).
    move_arguments: Final[Callable[..., Any]] = find("torch.distributed.utils:_to_kwargs")


def communication_hook_of(ddp: Any) -> object:
    """Return the communication hook of a DDP: a function, the name of one in C++, or None."""
    if hooks := getattr(ddp, _COMMUNICATION_HOOKS, None):
        return hooks[-1][0]
    return (ddp.logger and _logging_data(ddp).get("comm_hook")) or None


def set_timeout(options: Any, timeout: object) -> None:
    """Set the `timedelta` in the options of a backend."""
    options._timeout = timeout


# the compiler

#: Keeps `torch.compile` out of a function, and imports the compiler only when the function is called.
untraced: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = find("torch:_disable_dynamo")
#: The compiler does not inline a function in which this attribute is true.
NOT_INLINED: Final = "_torchdynamo_disable"


class Compiler(NamedTuple):
    """The private interfaces of torch's compiler that Grapevine uses.

    Attributes:
        start_callbacks: Returns the functions that run before each compilation.
        on_start: Adds one.
        untraced_classes: Returns the set of the tensor classes that the compiler leaves alone.
    """

    start_callbacks: Callable[[], list[Any]]
    on_start: Callable[[Any], object]
    untraced_classes: Callable[[], set[type]]


@cache
def load_compiler() -> Compiler:
    """Import torch's compiler. Raises UntestedTorch."""
    find(f"{COMPILER}:callback_handler.start_callbacks")
    find(f"{COMPILER}:config.nontraceable_tensor_subclasses")
    if not hasattr(find("torch.compiler:disable")(lambda: None), NOT_INLINED):
        raise missing(NOT_INLINED)
    module = import_compiler()
    return Compiler(
        lambda: module.callback_handler.start_callbacks,
        find(f"{COMPILER}:callback_handler.register_start_callback"),
        lambda: module.config.nontraceable_tensor_subclasses,
    )


def build_function_tables() -> None:
    """Let torch build its cached tables of functions. Built during a patch, they would lack the originals forever."""
    paths = ["torch.utils._device:_device_constructors"]
    if COMPILER in sys.modules:
        paths += [
            f"{COMPILER}.trace_rules:get_torch_obj_rule_map",
            f"{COMPILER}.trace_rules:get_tensor_method",
            f"{COMPILER}.variables.torch:TorchInGraphFunctionVariable._get_handlers",
        ]
    for path in paths:
        find(path)()


def loaded_compiler() -> Compiler | None:
    """Return the compiler if this process has imported it. Raises UntestedTorch."""
    return load_compiler() if is_compiler_loaded() else None
