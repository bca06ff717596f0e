"""Aliases for the private torch APIs that Grapevine uses. A test checks that only scripts/system/loader_internals.py uses others.

The import of this module checks them, and raises UntestedTorch for the first one that is missing. The names inside torch's compiler are
checked when the script has loaded it, because that takes a second. Most names are torch's own objects or an `attrgetter`, so they add no
Python call.
"""

from __future__ import annotations

import ctypes
import pkgutil
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cache
from importlib.util import find_spec
from operator import attrgetter, methodcaller
from types import CellType, FrameType, FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from grapevine.system.exit_codes import ExitCode, UntestedTorch

#: The versions that `make test-versions` installs. The oldest is that of pyproject.toml.
OLDEST, NEWEST = "2.6", "2.16"


def _missing(path: str) -> UntestedTorch:
    return UntestedTorch(
        ExitCode.CONFIG,
        f"torch {torch.__version__} lacks {path.replace(':', '.')}, which Grapevine needs; "
        f"install one of the tested versions, torch {OLDEST} to {NEWEST}",
    )


def _find(path: str) -> Any:
    """Return the object at "module:attribute.attribute"."""
    try:
        return pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        raise _missing(path) from None


def _find_or(path: str, replacement: Callable[[], Any]) -> Any:
    """Return the object at a path that some supported versions lack, or else the result of `replacement`."""
    try:
        return _find(path)
    except UntestedTorch:
        return replacement()


def _member(path: str) -> str:
    """Check that a class or a module has an attribute, and return the attribute's name."""
    _find(path)
    return path.replace(":", ".").rpartition(".")[2]


def _field(path: str) -> str:
    """Check that a class's instances have an attribute, and return the attribute's name.

    It searches the methods for the name, because a new instance could draw random numbers or load the compiler."""
    owner, _, name = path.rpartition(".")
    members = [each for base in _find(owner).__mro__ for each in vars(base).values()]
    if not any(isinstance(each, FunctionType) and name in each.__code__.co_names for each in members):
        raise _missing(path)
    return name


# tensors

version_of: Final[Callable[[Tensor], int]] = attrgetter(_member("torch:Tensor._version"))
is_view: Final[Callable[[Tensor], bool]] = methodcaller(_member("torch:Tensor._is_view"))
#: Returns a collection or None for each kind of hook.
gradient_hooks_of: Final[Callable[[Tensor], tuple[Any, ...]]] = attrgetter(
    _member("torch:Tensor._backward_hooks"), _member("torch:Tensor._post_accumulate_grad_hooks")
)
has_storage: Final[Callable[[Tensor], bool]] = _find("torch:_C._has_storage")
storage_id: Final[Callable[[torch.UntypedStorage], int]] = attrgetter(_member("torch:UntypedStorage._cdata"))
_USE_COUNT: Final = "torch:_C._storage_Use_Count"


def _use_count_from_memory() -> Callable[[int], int]:
    """Return a function that reads a storage's reference count directly from memory.

    Before torch 2.8, only CUDA builds export the count. In those versions, it is stored right after the vtable pointer.
    """

    def use_count(storage: int) -> int:
        return ctypes.c_uint32.from_address(storage + ctypes.sizeof(ctypes.c_void_p)).value

    tensors = [torch.zeros(1, device="cpu")]
    storage = tensors[0].untyped_storage()
    before = use_count(storage_id(storage))
    tensors.append(tensors[0][:])
    if use_count(storage_id(storage)) != before + 1:
        raise _missing(_USE_COUNT)
    return use_count


#: Takes a `storage_id`.
storage_use_count: Final[Callable[[int], int]] = _find_or(_USE_COUNT, _use_count_from_memory)
#: Returns the elements of the tensors as one vector. For a single tensor, that can be a view.
concatenated: Final[Callable[[Sequence[Tensor]], Tensor]] = _find("torch._utils:_flatten_dense_tensors")
#: Returns views of a vector in the shapes of the tensors.
views_like: Final[Callable[[Tensor, Sequence[Tensor]], Sequence[Tensor]]] = _find(
    "torch._utils:_unflatten_dense_tensors"
)
#: Takes the targets, and then the sources.
copy_each: Final[Callable[[Sequence[Tensor], Sequence[Tensor]], object]] = _find("torch:_foreach_copy_")
add_each: Final[Callable[[Sequence[Tensor], Sequence[Tensor]], object]] = _find("torch:_foreach_add_")
make_wrapper_subclass: Final[Callable[..., Any]] = _find("torch:Tensor._make_wrapper_subclass")
is_traceable_wrapper_subclass: Final[Callable[[object], bool]] = _find(
    "torch.utils._python_dispatch:is_traceable_wrapper_subclass"
)
#: Inside this context, torch does not call the `__torch_function__` of subclasses.
as_plain_tensors: Final[Callable[[], AbstractContextManager[Any]]] = _find("torch:_C.DisableTorchFunctionSubclass")
#: Inside this context, it calls them again.
with_torch_function: Final[Callable[[], AbstractContextManager[Any]]] = _find("torch:_C._EnableTorchFunction")
without_autocast: Final[Callable[[], AbstractContextManager[Any]]] = _find("torch:_C._DisableAutocast")
#: Returns the operators that TorchScript uses for functions, by the ids of these. torch is removing TorchScript.
script_operators: Final[Callable[[], dict[int, str]]] = _find_or("torch.jit._builtins:_get_builtin_table", lambda: dict)
is_tracing: Final[Callable[[], bool]] = _find_or("torch.jit:is_tracing", lambda: bool)
#: For `isinstance`.
SCRIPT_MODULE: Final[type | tuple[()]] = _find_or("torch.jit:ScriptModule", tuple)

# random numbers

#: Inside this context, new tensors are ordinary ones, also inside `torch.func.grad` and `vmap`.
outside_transforms: Final[Callable[[], AbstractContextManager[Any]]] = _find("torch:_C._DisableFuncTorch")
#: Returns the device type of a backend from another package. `torch` has no attribute with this name unless there is such a backend.
custom_backend_name: Final[Callable[[], str]] = _find("torch:_C._get_privateuse1_backend_name")
#: The bytes of the first word of the Mersenne Twister in `torch.get_rng_state()`. After a seed, this word is the seed.
FIRST_TWISTER_WORD: Final = slice(24, 32)
if int.from_bytes(torch.Generator().manual_seed(77).get_state()[FIRST_TWISTER_WORD].tolist(), sys.byteorder) != 77:
    raise _missing("the known layout of torch.get_rng_state")

# nested containers

tree_leaves: Final[Callable[..., list[Any]]] = _find("torch.utils._pytree:tree_leaves")
tree_map_only: Final[Callable[..., Any]] = _find("torch.utils._pytree:tree_map_only")
TREE_NODES: Final[dict[type, Any]] = _find("torch.utils._pytree:SUPPORTED_NODES")

# operators

if TYPE_CHECKING:
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
else:
    TorchDispatchMode = _find("torch.utils._python_dispatch:TorchDispatchMode")
num_dispatch_modes: Final[Callable[[], int]] = _find("torch:_C._len_torch_dispatch_stack")
#: Returns None outside `vmap` and the other transforms of `torch.func`.
transform_level: Final[Callable[[], int | None]] = _find("torch:_C._functorch.maybe_current_level")
schema_of: Final[Callable[[Any], Any]] = attrgetter(_member("torch:ops.aten.add.Tensor._schema"))
#: The name of the operator behind `Tensor.item`.
ITEM_OPERATOR: Final = _member("torch:ops.aten._local_scalar_dense")

# autograd

#: Returns -1 outside a backward pass.
backward_pass_id: Final[Callable[[], int]] = _find("torch:_C._current_graph_task_id")
#: Returns the node that the backward pass is running, or None.
running_node: Final[Callable[[], Any]] = _find("torch:_C._current_autograd_node")
backward_keeps_graph: Final[Callable[[], bool]] = _find("torch:_C._autograd._get_current_graph_task_keep_graph")
#: Returns False inside `autograd.grad`, and inside `backward` with `inputs`.
backward_reaches_all_leaves: Final[Callable[[], bool]] = _find("torch:autograd._is_checkpoint_valid")


def accumulation_hooks(parameters: Sequence[Any]) -> list[dict[int, Callable[[Tensor], None]]]:
    """Return each parameter's table of the hooks that run after its gradient is accumulated. torch uses no negative keys."""
    for each, (_, table) in zip(parameters, map(gradient_hooks_of, parameters), strict=True):
        if table is None:
            each.register_post_accumulate_grad_hook(lambda _: None).remove()
    return [table for _, table in map(gradient_hooks_of, parameters)]


def _probe_saved_tensors_hooks(_: bool) -> object:
    """Return True if saved-tensor hooks are active, else None. Before torch 2.8, the only sign is that disabling them fails."""
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks("Grapevine looks for hooks"):
            return None
    except RuntimeError:
        return True


#: Returns None unless hooks for saved tensors are active. Its argument says whether they also count while the compiler traces.
saved_tensors_hooks: Final[Callable[[bool], object]] = _find_or(
    "torch:_C._autograd._top_saved_tensors_default_hooks", lambda: _probe_saved_tensors_hooks
)
#: The function behind `backward` and `autograd.grad`. It gets the roots, their gradients, retain_graph, create_graph and the inputs.
RUN_BACKWARD: Final = _member("torch.autograd:_engine_run_backward")
next_node_number: Final[Callable[[], int]] = _find("torch:_C._autograd._get_sequence_nr")
_NODES: Final = "torch:_C._functions"
AccumulateGrad: Final[type] = _find(f"{_NODES}.AccumulateGrad")
node_number: Final[Callable[[Any], int]] = methodcaller(_member(f"{_NODES}.MulBackward0._sequence_nr"))
input_metadata: Final[Callable[[Any], Any]] = attrgetter(_member(f"{_NODES}.MulBackward0._input_metadata"))
SAVED_SELF: Final = _member(f"{_NODES}.MulBackward0._saved_self")
SAVED_OTHER: Final = _member(f"{_NODES}.MulBackward0._saved_other")
SAVED_DIM: Final = _member(f"{_NODES}.MeanBackward1._saved_dim")
SAVED_EXPONENT: Final = _member(f"{_NODES}.PowBackward0._saved_exponent")
SAVED_INDICES: Final = _member(f"{_NODES}.IndexBackward0._saved_indices")
SAVED_TARGET: Final = _member(f"{_NODES}.MseLossBackward0._saved_target")
SAVED_WEIGHT: Final = _member(f"{_NODES}.NllLossBackward0._saved_weight")
SAVED_POS_WEIGHT: Final = _member(f"{_NODES}.BinaryCrossEntropyWithLogitsBackward0._saved_pos_weight")
SAVED_ORD: Final = _member(f"{_NODES}.LinalgVectorNormBackward0._saved_ord")
SAVED_REDUCTION: Final = _member(f"{_NODES}.NllLossBackward0._saved_reduction")
SAVED_TOTAL_WEIGHT: Final = _member(f"{_NODES}.NllLossBackward0._saved_total_weight")

step_pre_hooks: Final[Callable[[torch.optim.Optimizer], dict[int, Any]]] = attrgetter(
    _field("torch.optim:Optimizer._optimizer_step_pre_hooks")
)
step_post_hooks: Final[Callable[[torch.optim.Optimizer], dict[int, Any]]] = attrgetter(
    _field("torch.optim:Optimizer._optimizer_step_post_hooks")
)

# modules

BatchNorm: Final[type[nn.Module]] = _find("torch.nn.modules.batchnorm:_BatchNorm")
#: The base class of BatchNorm and InstanceNorm.
NormBase: Final[type[nn.Module]] = _find("torch.nn.modules.batchnorm:_NormBase")
#: The key of a module's extra state in its `state_dict()`.
EXTRA_STATE: Final[str] = _find("torch.nn.modules.module:_EXTRA_STATE_KEY_SUFFIX")
#: The original `Module.__call__`.
call_module: Final[Callable[..., Any]] = _find("torch.nn:Module._wrapped_call_impl")
#: If a module has a function in this attribute, as after `Module.compile`, `__call__` runs it instead of `plain_call_of` the module.
CALL_REPLACEMENT: Final = _member("torch.nn:Module._compiled_call_impl")
plain_call_of: Final[Callable[[nn.Module], Callable[..., Any]]] = attrgetter(_member("torch.nn:Module._call_impl"))
#: A module has this attribute after `Module.__init__`.
CHILDREN: Final = _field("torch.nn:Module._modules")
own_children: Final[Callable[[nn.Module], dict[str, nn.Module | None]]] = attrgetter(CHILDREN)
own_parameters: Final[Callable[[nn.Module], dict[str, nn.Parameter | None]]] = attrgetter(
    _field("torch.nn:Module._parameters")
)
own_buffers: Final[Callable[[nn.Module], dict[str, Tensor | None]]] = attrgetter(_field("torch.nn:Module._buffers"))
non_persistent_buffers: Final[Callable[[nn.Module], set[str]]] = attrgetter(
    _field("torch.nn:Module._non_persistent_buffers_set")
)
#: Returns the hooks before and after the forward pass, and those before and after the backward pass.
hooks_of: Final[Callable[[nn.Module], tuple[dict[int, Any], ...]]] = attrgetter(
    _field("torch.nn:Module._forward_pre_hooks"),
    _field("torch.nn:Module._forward_hooks"),
    _field("torch.nn:Module._backward_pre_hooks"),
    _field("torch.nn:Module._backward_hooks"),
)
#: The same for the hooks of all modules.
GLOBAL_HOOKS: Final[tuple[dict[int, Any], ...]] = (
    _find("torch.nn.modules.module:_global_forward_pre_hooks"),
    _find("torch.nn.modules.module:_global_forward_hooks"),
    _find("torch.nn.modules.module:_global_backward_pre_hooks"),
    _find("torch.nn.modules.module:_global_backward_hooks"),
)

# optimizers

UNSCALE_GRADIENTS: Final = _member("torch.amp:GradScaler._unscale_grads_")
INNER_SCHEDULERS: Final = _field("torch.optim.lr_scheduler:SequentialLR._schedulers")
MILESTONES: Final = _field("torch.optim.lr_scheduler:SequentialLR._milestones")


def _inner_function(name: str) -> CellType:
    function = _find(f"torch.nn.utils:{name}")
    while isinstance(function, FunctionType):
        if function.__closure__ and "func" in function.__code__.co_freevars:
            return function.__closure__[function.__code__.co_freevars.index("func")]
        function = getattr(function, "__wrapped__", None)
    raise _missing(f"the inner function of torch.nn.utils.{name}")


#: The functions of `torch.nn.utils` that read or change gradients, each with the closure cell that holds its implementation.
CLIPPING: Final = {
    name: _inner_function(name)
    for name in ("clip_grad_norm_", "clip_grad_value_", "get_total_norm", "clip_grads_with_norm_")
}

# loaders

_ITERATOR: Final = "torch.utils.data.dataloader:_BaseDataLoaderIter"
LoaderIterator: Final[type] = _find(_ITERATOR)
NEXT_INDEX: Final = _member(f"{_ITERATOR}._next_index")
BASE_SEED: Final = _field(f"{_ITERATOR}._base_seed")
SAMPLER_ITERATOR: Final = _field(f"{_ITERATOR}._sampler_iter")
collates: Final[Callable[[Any], bool]] = attrgetter(_field(f"{_ITERATOR}._auto_collation"))
dataset_of: Final[Callable[[Any], Any]] = attrgetter(_field(f"{_ITERATOR}._dataset"))
index_sampler: Final[Callable[[Any], Any]] = attrgetter(_member("torch.utils.data:DataLoader._index_sampler"))
_find("torch.utils.data._utils.fetch:_MapDatasetFetcher.fetch")
StreamFetcher: Final[Any] = _find("torch.utils.data._utils.fetch:_IterableDatasetFetcher")
_find("torch.utils.data._utils.fetch:_IterableDatasetFetcher.fetch")
_field("torch.utils.data._utils.fetch:_IterableDatasetFetcher.dataset_iter")
_field("torch.utils.data._utils.fetch:_IterableDatasetFetcher.ended")
MapFetcher: Final[Any] = _find("torch.utils.data._utils.fetch:_MapDatasetFetcher")
GET_ITERATOR: Final = _member("torch.utils.data:DataLoader._get_iterator")
pin_batch: Final[Callable[..., Any]] = _find("torch.utils.data._utils.pin_memory:pin_memory")
# scripts/system/loader_internals.py derives from these two classes.
_SINGLE: Final = "torch.utils.data.dataloader:_SingleProcessDataLoaderIter"
_MULTI: Final = "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter"
SingleProcessIterator: Any = _find(_SINGLE)
MultiProcessIterator: Any = _find(_MULTI)
for _name in ("_next_data", "_dataset_fetcher", "_pin_memory", "_pin_memory_device"):
    _field(f"{_SINGLE}.{_name}")
for _name in ("_reset", "_try_put_index", "_get_data", "_index_queues", "_task_info", "_rcvd_idx"):
    _field(f"{_MULTI}.{_name}")

# torch.distributed, which some builds lack

_DDP: Final = "torch.nn.parallel:DistributedDataParallel"
REGISTER_BUILTIN_HOOK: Final = _member(f"{_DDP}._register_builtin_comm_hook")
_COMMUNICATION_HOOKS: Final = _field(f"{_DDP}._comm_hooks")
_logging_data: Final = methodcaller(_member(f"{_DDP}._get_ddp_logging_data"))
if torch.distributed.is_available():
    Reducer: Final[type] = _find("torch.distributed:Reducer")
    START_REDUCER: Final = _member("torch.distributed:Reducer.prepare_for_backward")
    CREATE_STORE: Final = _member("torch.distributed.rendezvous:_create_c10d_store")
    #: Takes args, kwargs, a device, and whether to use a side stream. Returns ((args,), (kwargs,)).
    move_arguments: Final[Callable[..., Any]] = _find("torch.distributed.utils:_to_kwargs")
if torch.distributed.is_available() and torch.distributed.is_gloo_available():
    _find("torch.distributed:ProcessGroupGloo._Options._devices")
    _find("torch.distributed:ProcessGroupGloo._Options._timeout")


def communication_hook_of(ddp: Any) -> object:
    """Return the communication hook of a DDP: a function, the name of one in C++, or None."""
    if hooks := getattr(ddp, _COMMUNICATION_HOOKS, None):
        return hooks[-1][0]
    return (ddp.logger and _logging_data(ddp).get("comm_hook")) or None


def gloo_options(backend: Any, address: str) -> Any:
    """Return the options that bind a Gloo process group of this class to an address."""
    options = backend._Options()
    options._devices = [backend.create_device(hostname=address)]
    return options


def set_timeout(options: Any, timeout: object) -> None:
    """Set the `timedelta` in the options of a backend."""
    options._timeout = timeout


# the compiler

_COMPILER: Final = "torch._dynamo"
if find_spec(_COMPILER) is None:
    raise _missing(_COMPILER)
#: Keeps `torch.compile` out of a function, and imports the compiler only when the function is called.
untraced: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = _find("torch:_disable_dynamo")
#: The compiler does not inline a function in which this attribute is true.
NOT_INLINED: Final = "_torchdynamo_disable"
#: The attribute of a compiled module that has the original.
ORIGINAL_MODULE: Final = "_orig_mod"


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
    _find(f"{_COMPILER}:callback_handler.start_callbacks")
    # Older compilers trace only the classes that a script has listed.
    classes = f"{_COMPILER}:config.nontraceable_tensor_subclasses"
    is_opt_in = _find_or(classes, lambda: None) is None
    _find(f"{_COMPILER}:config.traceable_tensor_subclasses" if is_opt_in else classes)
    _field(f"{_COMPILER}:OptimizedModule.{ORIGINAL_MODULE}")
    if not hasattr(_find("torch.compiler:disable")(lambda: None), NOT_INLINED):
        raise _missing(NOT_INLINED)
    module = sys.modules[_COMPILER]
    return Compiler(
        lambda: module.callback_handler.start_callbacks,
        _find(f"{_COMPILER}:callback_handler.register_start_callback"),
        set if is_opt_in else lambda: module.config.nontraceable_tensor_subclasses,
    )


def build_function_tables() -> None:
    """Let torch build its cached tables of functions. Built during a patch, they would lack the originals forever."""
    paths = ["torch.utils._device:_device_constructors"]
    if _COMPILER in sys.modules:
        paths += [
            f"{_COMPILER}.trace_rules:get_torch_obj_rule_map",
            f"{_COMPILER}.trace_rules:get_tensor_method",
            f"{_COMPILER}.variables.torch:TorchInGraphFunctionVariable._get_handlers",
        ]
    for path in paths:
        _find_or(path, lambda: dict)()


def calls_compiled_code(frame: FrameType) -> bool:
    """Return whether a frame belongs to the wrapper that `torch.compile` puts around a function. It remains in an eager run."""
    return frame.f_globals.get("__name__") == f"{_COMPILER}.eval_frame"


def loaded_compiler() -> Compiler | None:
    """Return the compiler if this process has imported it, as each optimizer does. Raises UntestedTorch."""
    return load_compiler() if _COMPILER in sys.modules else None
