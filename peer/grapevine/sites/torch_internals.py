"""The private APIs of torch that a site uses. See system/torch_internals.py."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor, nn

from grapevine.system.torch_internals import COMPILER, field, find, member

#: Takes the targets, and then the sources.
copy_each: Final[Callable[[Sequence[Tensor], Sequence[Tensor]], object]] = find("torch:_foreach_copy_")
#: The base class of BatchNorm and InstanceNorm.
NormBase: Final[type[nn.Module]] = find("torch.nn.modules.batchnorm:_NormBase")
#: Calls a function at the end of the current backward pass.
after_backward: Final[Callable[[Callable[[], object]], object]] = find(
    "torch.autograd:Variable._execution_engine.queue_callback"
)
PRE_HOOKS: Final = field("torch.nn:Module._forward_pre_hooks")
#: The iterator with the persistent workers.
KEPT_ITERATOR: Final = field("torch.utils.data:DataLoader._iterator")
INNER_SCHEDULERS: Final = field("torch.optim.lr_scheduler:SequentialLR._schedulers")
#: None until a GradScaler has scaled a loss.
LOSS_SCALE: Final = field("torch.amp.grad_scaler:GradScaler._scale")
#: Has the id of each optimizer that a GradScaler has unscaled or stepped since its last update.
SCALED_OPTIMIZERS: Final = field("torch.amp.grad_scaler:GradScaler._per_optimizer_states")

_DEFAULT_STORE: Final = "torch.distributed.distributed_c10d:_get_default_store"
if dist.is_available():  # some builds lack it
    find(_DEFAULT_STORE)
    find("torch.distributed:ProcessGroup._device_types")
    find("torch.distributed:ProcessGroup._get_backend")
if dist.is_available() and dist.is_gloo_available():
    find("torch.distributed:ProcessGroupGloo._Options._devices")
    find("torch.distributed:ProcessGroupGloo._Options._timeout")


def default_store() -> Any:
    """Return the store of the script's process group."""
    return find(_DEFAULT_STORE)()


def default_timeout() -> timedelta:
    """Return the timeout of the script's process group."""
    world: Any = dist.group.WORLD
    for device in world._device_types:
        with suppress(AttributeError):  # the backend of another package may have no options
            backend = world._get_backend(device)
            timeout: timedelta = getattr(backend, "wrapped_pg", backend).options._timeout
            return timeout
    return timedelta(minutes=30)


def gloo_options(address: str, timeout: timedelta) -> Any:
    """Return the options of a gloo group that listens at an IP address."""
    gloo = find("torch.distributed:ProcessGroupGloo")
    options = gloo._Options()
    options._devices, options._timeout = [gloo.create_device(hostname=address)], timeout
    return options


def around_compilations(before: Callable[[], object], after: Callable[[], object]) -> Callable[[], None]:
    """Call two functions around each run of torch's compiler. Return a function that ends this."""
    callbacks = {"start": lambda *_: before(), "end": lambda *_: after()}
    for when, callback in callbacks.items():
        find(f"{COMPILER}:callback_handler.register_{when}_callback")(callback)

    def stop() -> None:
        for when, callback in callbacks.items():
            with suppress(ValueError):  # `torch.compiler.reset` or an earlier call has removed it
                find(f"{COMPILER}:callback_handler.remove_{when}_callback")(callback)

    return stop


def never_compile(function: Callable[..., object]) -> None:
    """Let a function run eagerly if eager code calls it. Unlike with `torch.compiler.disable`, compiled code can still inline it."""
    find(f"{COMPILER}.eval_frame:skip_code")(function.__code__)


class FsdpGradients:
    """The gradients that FSDP2 has not reduced yet. Its module takes long to import, so the constructor checks the names."""

    def __init__(self, model: nn.Module) -> None:
        wrapper = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
        modules: list[Any] = [each for each in model.modules() if isinstance(each, wrapper)]
        if modules:
            package = "torch.distributed.fsdp._fully_shard"
            member("torch.distributed.fsdp:FSDPModule._get_fsdp_state")
            member(f"{package}._fsdp_state:FSDPState._root_post_backward_final_callback")
            field(f"{package}._fsdp_state:FSDPState._fsdp_param_groups")
            field(f"{package}._fsdp_state:FSDPState._is_root")
            field(f"{package}._fsdp_state:FSDPState._state_ctx")
            field(f"{package}._fsdp_param_group:FSDPParamGroup._partial_reduce_output")
            field(f"{package}._fsdp_param:FSDPParam._unsharded_param")
        self._states = [*dict.fromkeys(each._get_fsdp_state() for each in modules)]
        self._groups = [group for state in self._states for group in state._fsdp_param_groups]

    def unreduced(self) -> Iterator[Tensor]:
        for group in self._groups:
            found = [group._partial_reduce_output]
            for each in group.fsdp_params:
                found += each.unsharded_accumulated_grad, getattr(getattr(each, "_unsharded_param", None), "grad", None)
            yield from (getattr(each, "_local_tensor", each) for each in found if each is not None)

    @property
    def can_reduce(self) -> bool:
        """False after a reduce-scatter of HSDP without its all-reduce, which only another backward pass can add."""
        return all(group._partial_reduce_output is None for group in self._groups)

    def reduce(self) -> None:
        """Do what the script has postponed to its last backward pass, if anything. All ranks call this."""
        roots = [each for each in self._states if each._is_root]
        names = "reduce_grads", "all_reduce_grads", "reshard_after_backward"
        switches = [(group, name) for group in self._groups for name in names]
        switches += [(each._state_ctx, "is_last_backward") for each in roots]
        off = [(owner, name) for owner, name in switches if not getattr(owner, name)]
        if not off and next(self.unreduced(), None) is None:
            return
        try:
            for owner, name in off:
                setattr(owner, name, True)
            for each in roots:
                each._root_post_backward_final_callback()
        finally:
            for owner, name in off:
                setattr(owner, name, False)
