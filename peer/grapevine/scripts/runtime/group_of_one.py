"""Runs a torch.distributed script with world size 1, where DistributedDataParallel only calls the wrapped module.

DDP's reducer would mistake the backward passes of shardability checks and shards for the script's own. With a world size of 1 it changes no
gradient, so it is disabled, as under `no_sync`. DDP with a communication hook or a larger group keeps its reducer, and its forward passes
are replicated.
"""

import re
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from importlib import import_module
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from grapevine.scripts.runtime.patching import Method, patched, replaced_value
from grapevine.scripts.runtime.state.heap import instances_of
from grapevine.scripts.system import torch_internals
from grapevine.scripts.system.torch_internals import call_module, communication_hook_of
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode

#: Classes and hooks with such names take the gradients of a model during its backward pass, or replace its parameters.
OTHER_PARALLELISM: Final = re.compile(
    r"torch\.distributed\.(fsdp|tensor|\w+\.replicate)|deepspeed\.runtime\.engine|(apex|fairscale|megatron)\..*DataParallel"
)
#: This communication hook changes nothing in a group of one.
PLAIN_HOOK: Final = "torch.distributed.algorithms.ddp_comm_hooks.default_hooks.allreduce_hook"
LIGHTNING: Final = ("lightning", "pytorch_lightning")

_working: set[int] = set()  # the ids of the active reducers and of their DDP wrappers


@contextmanager
def group_of_one() -> Iterator[None]:
    """Inside a `with` block, give process groups of size 1 an in-memory store, and make their DDP a pass-through."""
    with ExitStack() as stack:
        if dist.is_available():
            ddp: Any = DistributedDataParallel
            for owner, name, make in (
                (import_module("torch.distributed.rendezvous"), torch_internals.CREATE_STORE, _in_memory),
                (ddp, "__init__", _examining),
                (ddp, "__setstate__", _examining),
                (ddp, "register_comm_hook", _examining),
                (ddp, torch_internals.REGISTER_BUILTIN_HOOK, _examining),
                (ddp, "forward", _forwarding),
                (torch_internals.Reducer, torch_internals.START_REDUCER, _only_if_working),
                (nn.Module, "register_forward_pre_hook", _refusing),
            ):
                stack.enter_context(patched(owner, name, make))
            # Shard the forward pass of the wrapped module.
            stack.enter_context(replaced_value(ddp, "__call__", call_module))
            if dist.is_initialized():  # `grapevine.join` comes after the model
                for each in instances_of(ddp):
                    _examine(each)
        yield


def refuse_other_parallelism(model: nn.Module) -> None:
    """Raise ClusterError if FSDP or a similar wrapper manages a part of a model."""
    for kind in {base for layer in model.modules() for base in type(layer).__mro__}:
        _refuse(kind)


def _refuse(code: object) -> None:
    if found := OTHER_PARALLELISM.match(_full_name(code)):
        raise ClusterError(
            f"the model uses {found[0]}, which `grapevine run` and `grapevine.join` do not support; use DistributedDataParallel "
            "or the plain model, or start the script with torchrun and use FSDP2 with grapevine.Gossip",
            ExitCode.CONFIG,
        )


def _refusing(register: Method) -> Method:
    """Wrap a function to reject unsupported parallelism. `fully_shard` changes a model in place, possibly after its first use."""

    @wraps(register)
    def new(module: nn.Module, hook: Method, **options: Any) -> Any:
        if not torch.compiler.is_compiling():
            _refuse(hook)
        return register(module, hook, **options)

    return new


def _full_name(code: object) -> str:
    return f"{getattr(code, '__module__', '')}.{getattr(code, '__name__', '')}"


def _in_memory(create: Method) -> Method:
    """Give a process group of size 1 an in-memory store.

    Torch's store would listen on all addresses, and on the same port in every process if the script sets one.
    """

    def new(hostname: str, port: int, rank: int, world_size: int, *args: Any, **options: Any) -> Any:
        if world_size == 1 and hasattr(dist, "HashStore"):  # Windows lacks it
            return dist.HashStore()
        return create(hostname, port, rank, world_size, *args, **options)

    return new


def _examining(method: Method) -> Method:
    @wraps(method)
    def new(ddp: DistributedDataParallel, *args: Any, **options: Any) -> None:
        method(ddp, *args, **options)
        _examine(ddp)

    return new


def _examine(ddp: Any) -> None:
    """Keep DDP's reducer enabled if it can change gradients, through a communication hook or a world size above 1."""
    if id(ddp) in _working or not hasattr(ddp, "process_group"):
        return
    hook = communication_hook_of(ddp)
    if ddp.process_group.size() == 1 and (hook is None or _full_name(hook) == PLAIN_HOOK):
        return
    ids = id(ddp), id(getattr(ddp, "reducer", ddp))
    _working.update(ids)
    weakref.finalize(ddp, _working.difference_update, ids)
    for parameter in ddp.parameters():
        if parameter.requires_grad:  # hooks prevent sharding, but those of the reducer are invisible
            parameter.register_post_accumulate_grad_hook(lambda _: None)


def _only_if_working(prepare: Method) -> Method:
    """Skip a method while the reducer is disabled. With manual optimization, Lightning starts the reducer itself."""

    def new(reducer: object, *args: Any) -> None:
        if id(reducer) in _working:
            prepare(reducer, *args)

    return new


def _forwarding(reducing: Method) -> Method:
    def forward(self: Any, *inputs: Any, **kwargs: Any) -> Any:
        if _working and id(self) in _working:
            return reducing(self, *inputs, **kwargs)
        if self.device_ids and (inputs or kwargs):
            device = torch.device(self.device_type, self.device_ids[0])
            (inputs,), (kwargs,) = torch_internals.move_arguments(inputs, kwargs, device, False)
        module = self.module
        # Lightning runs its entire `training_step` as `forward`, including logging and possibly optimizer steps. Only the forward passes
        # inside it may be checked for shardability.
        if not torch.compiler.is_compiling() and _full_name(vars(module).get("forward")).startswith(LIGHTNING):
            return call_module(module, *inputs, **kwargs)
        return module(*inputs, **kwargs)

    return forward
