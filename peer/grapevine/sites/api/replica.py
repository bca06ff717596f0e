"""The model and the optimizers of one rank. It also refuses those that a site can't train."""

import math
import re
from collections import ChainMap
from collections.abc import Hashable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.shards import boxes_of, copies_among, is_on_submesh, is_sharded, local_of, reshard, shape_of
from grapevine.sites.api.unfreezing import LeftFrozen, parameters_in
from grapevine.sites.core.buffer import saved_buffers
from grapevine.sites.core.checksums import has_checksum
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.frozen_weights import Untrained, checksum_of, untrained_in
from grapevine.sites.core.model_vector import ModelVector, mixed_buffers, mixed_parameters
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.transfers import Transfers, as_real
from grapevine.system.exit_codes import ExitCode
from grapevine.system.torch_internals import ORIGINAL_MODULE, non_persistent_buffers, own_buffers, own_parameters
from grapevine.training.devices import is_supported
from grapevine.training.step.copy_search import stand_ins
from grapevine.training.step.weight_copies import WeightCopies

#: The classes that split a model or an optimizer among the ranks without DTensors, by their names for the user.
REFUSED: Final = {
    "FSDP1 (FullyShardedDataParallel)": r"torch\.distributed\.fsdp\.fully_sharded_data_parallel\.",
    "a pipeline": r"torch\.distributed\.pipelining\.",
    "ZeroRedundancyOptimizer": r"torch\.distributed\.optim\.zero_redundancy_optimizer\.",
    "DeepSpeed": r"deepspeed\.runtime\.",
    "FairScale": r"fairscale\..*(DataParallel|OSS)",
    "Megatron": r"megatron\.",
}
FIX: Final = "use DistributedDataParallel or fully_shard (FSDP2)"
#: The parts that torch's wrappers add to the name of a weight, and that `state_dict` of the plain model lacks.
WRAPPERS: Final = re.compile(rf"\.({ORIGINAL_MODULE}|_checkpoint_wrapped_module)\b")
#: The gradients of DDP's replicas are bitwise equal, but their norms can be rounded differently on other devices.
TOLERANCE: Final = 1e-3


def refusal(message: str) -> ClusterError:
    return ClusterError(message, ExitCode.CONFIG)


def refuse_known_classes(*objects: object) -> None:
    """Raise ClusterError for a model, a layer or an optimizer of an unsupported kind."""
    for base in {base for each in objects for base in type(each).__mro__}:
        for name, pattern in REFUSED.items():
            if re.match(pattern, f"{base.__module__}.{base.__name__}"):
                raise refusal(f"grapevine.Gossip does not support {name}; {FIX}")


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside `torch.compile` and DDP."""
    inner = getattr(model, ORIGINAL_MODULE, model)
    inner = inner.module if isinstance(inner, DistributedDataParallel | nn.DataParallel) else inner
    return model if inner is model else unwrapped(inner)


def _norm_and_sum(gradient: Tensor) -> tuple[float, float]:
    """After clipping, all ranks have the same total norm, so the sums are compared too."""
    values = as_real(gradient.coalesce().values() if gradient.is_sparse else gradient).float()
    return float(values.norm()), float(values.sum())


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return not local_of(other).is_meta and torch.equal(local_of(one).to(local_of(other).device), local_of(other))


class Replica:
    """The tensors of one rank. The constructor raises ClusterError.

    Attributes:
        parameters: Those in the model vector. They have the order of the model, because sites may group them differently.
        copies: The other copies of these. If the optimizers train float32 copies of the model, those are the `parameters`.
        frozen: The `parameters` that are frozen at the start.
        left_frozen: The other frozen parameters.
        has_only_named: Whether `unfreezes` has parameters, and no further ones are `foreseen`.
        further: Other tensors that the ranks are about to transfer.
    """

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], unfreezes: object = (), foreseen: Sequence[Tensor] = ()
    ) -> None:
        refuse_known_classes(*model.modules())
        reshard(model)
        self.model, self.optimizers = unwrapped(model), optimizers
        self._outer = model  # the root of FSDP2 can be the wrapper of `torch.compile`
        self.copies = WeightCopies(optimizers, stand_ins(optimizers, self.model.parameters(), _are_equal), local_of)
        self._stand_ins = {id(each): tensor for each, tensor in self.copies.stand_ins}
        self._named = {name: self._stand_ins.get(id(each), each) for name, each in self.model.named_parameters()}
        self.further: dict[Hashable, Tensor] = {}
        self._buffers = [each for module in self.model.modules() for each in saved_buffers(module)]
        mixed = {id(each) for optimizer in optimizers for each in mixed_parameters(optimizer)}
        later = {id(self._stand_ins.get(id(each), each)) for each in parameters_in([unfreezes, foreseen])}
        self.has_only_named = bool(later) and not foreseen
        if not later <= {*map(id, self._named.values())}:
            raise refusal("unfreezes must be modules or parameters of the model, after fully_shard")
        mixed |= {id(each) for each in self._named.values() if id(each) in later and each.is_floating_point()}
        self.frozen: list[Tensor] = [
            each for each in self.model.parameters() if id(each) in mixed and not each.requires_grad
        ]
        self.parameters: list[Tensor] = [each for each in self._named.values() if id(each) in mixed]
        self._mixed = mixed
        self.left_frozen = LeftFrozen({name: each for name, each in self._named.items() if id(each) not in mixed})
        if len(self.parameters) < len(mixed):
            raise refusal(
                "the optimizer has parameters that the model lacks; create it after fully_shard, and put all trained "
                "modules into the model, for instance with nn.ModuleList"
            )
        if not (self._stand_ins or any(each.requires_grad for each in self.parameters)):
            raise refusal("the optimizer has no parameter that requires a gradient, so there is nothing to train")

    def lacks_optimizer(self) -> str:
        """Return the name of a parameter in the model vector that no optimizer has yet, or ""."""
        lacking = {*map(id, self.parameters)} - {id(p) for each in self.optimizers for p in parameters_of(each)}
        return next((name for name, each in self._named.items() if id(each) in lacking), "")

    def tensors(self) -> dict[Hashable, Tensor]:
        """Return all weights, gradients and optimizer states, by keys that are the same on all ranks."""
        found: dict[Hashable, object] = {number: each.tensor for number, each in enumerate(self._buffers)}
        for name, parameter in self._named.items():
            found[name], found[name, "grad"] = parameter, parameter.grad
            for number, optimizer in enumerate(self.optimizers):
                found |= {(name, number, key): value for key, value in optimizer.state.get(parameter, {}).items()}
        for role, copies in self.copies.by_role().items():
            found |= {(role, "copy", number): each.tensor for number, each in enumerate(copies)}
        return {key: value for key, value in found.items() if isinstance(value, Tensor)} | self.further

    def before_write(self) -> None:
        reshard(self._outer)
        torch.clear_autocast_cache()

    def make_vector(self, transfers: Transfers, *, has_own_data: bool) -> ModelVector:
        """Return the model in shared memory. Raises OSError."""
        plain = [each for each in self._buffers if not is_sharded(each.tensor)]
        buffers = mixed_buffers(plain, self.parameters, has_own_data=has_own_data)
        weights = {
            f"{path}.{name}".partition(".")[2]: tensor
            for path, module in self._modules()
            for name, tensor in (*own_parameters(module).items(), *own_buffers(module).items())
            if tensor is not None and name not in non_persistent_buffers(module)
        }
        return ModelVector(self.parameters, buffers, weights, transfers, self.copies)

    def untrained(self, mixed: Sequence[Tensor], *, has_own_data: bool) -> Untrained:
        return untrained_in(
            self._modules(), mixed, lambda each: has_checksum(local_of(each)), has_own_data=has_own_data
        )

    def _modules(self) -> Iterator[tuple[str, nn.Module]]:
        name = type(self.model).__name__.removeprefix("FSDP")
        for path, module in self.model.named_modules(prefix=name, remove_duplicate=False):
            yield WRAPPERS.sub("", path), module

    # checks that all ranks make together

    def check_layout(self, ranks: Ranks) -> None:
        """Raise ClusterError unless the ranks hold one model, in shards or in equal replicas."""
        problem = next(filter(None, (self._problem(name, ranks) for name in self._named)), "")
        if problem := next(filter(None, ranks.all_gather(problem or self._lacks_ranks(ranks))), ""):
            raise refusal(problem)
        shapes = [
            (name, each.shape, each.dtype, is_on_submesh(each, ranks.size) and boxes_of(each, ranks.size))
            for name, each in self._named.items()
        ]
        copies = copies_among(self.parameters, ranks.rank, ranks.size)
        found = ranks.all_gather((shapes, {key: checksum_of([each]) for key, each in copies.items()}))
        first = dict(ChainMap(*(checksums for _, checksums in found)))
        has_same_shapes = all(each == shapes for each, _ in found)
        if not (has_same_shapes and all(checksums.items() <= first.items() for _, checksums in found)):
            what = "values" if has_same_shapes else "parameters"
            raise refusal(f"the ranks of this site have different {what} in their models, as in a pipeline; {FIX}")

    def _lacks_ranks(self, ranks: Ranks) -> str:
        """Return a problem if no DTensor spans all ranks. The stages of a pipeline can have equal parameters."""
        sharded: list[Any] = [each for each in self._named.values() if is_sharded(each)]
        size = max((each.device_mesh.size() for each in sharded), default=ranks.size)
        problem = (
            f"the largest device mesh of the model has only {size} of the {ranks.size} ranks, as in a pipeline; {FIX}"
        )
        return problem if size < ranks.size else ""

    def _problem(self, name: str, ranks: Ranks) -> str:
        parameter = self._named[name]
        local = local_of(parameter)
        if local.is_meta or isinstance(local, nn.UninitializedParameter):
            return f"the parameter {name} has no values yet; initialize the model first"
        if not is_supported(local.device.type):
            return f"Grapevine does not support the device {local.device.type}"
        if not has_checksum(local) and any(each is parameter for each in self.parameters):
            return f"grapevine.Gossip can't average {name}, because it is a {type(local).__name__}; train it as a plain tensor"
        if parameter.requires_grad and has_checksum(local) and not local.isfinite().all():
            return f"the parameter {name} has NaN or infinite values; initialize the model first"
        try:
            if is_sharded(parameter) and shape_of(boxes_of(parameter, ranks.size)[ranks.rank]) != local.shape:
                raise ValueError("its shards have unexpected sizes")
            if is_sharded(parameter) and parameter.is_complex():
                raise ValueError("it is complex")
        except ValueError as error:
            return f"grapevine.Gossip can't gather {name}, because {error}; {FIX}"
        return ""

    def check_gradients(self, ranks: Ranks, optimizer: Optimizer) -> None:
        """Raise ClusterError if the replicas are not synchronized. Only the steps of rank 0 would count then."""
        if problem := self.copies.check_stand_ins():
            raise refusal(problem)
        if ranks.size == 1:
            return
        copies = copies_among((each.grad for each in parameters_of(optimizer)), ranks.rank, ranks.size)
        found = ranks.all_gather({key: _norm_and_sum(each) for key, each in copies.items()})
        first = dict(ChainMap(*found))
        distance = max(math.hypot(*(math.dist(pair, first[key]) for key, pair in each.items())) for each in found)
        is_finite = all(math.isfinite(number) for each in found for pair in each.values() for number in pair)
        are_alike = len({tuple(number for number, _ in each) for each in found}) == 1
        if is_finite and not (are_alike and distance <= TOLERANCE * math.hypot(*chain(*first.values()))):
            raise refusal(f"the ranks of this site have different gradients, so they do not train one model; {FIX}")

    def require_gradients(self, optimizer: Optimizer) -> None:
        """Raise ClusterError if the ring would miss the gradients, because the optimizer's copies of the parameters get them later."""
        if self._stand_ins and all(each.grad is None for each in parameters_of(optimizer)):
            raise refusal(
                "the optimizer trains copies of the parameters, which have no gradients yet when ring-all-reduce averages them; copy "
                "the gradients before optimizer.step() and do not use gossip.chunks, or leave out `algorithm`"
            )

    def is_initializing(self, ranks: Ranks, optimizer: Optimizer) -> bool:
        """Return whether this is the step with zeros by which `torch.distributed.checkpoint` creates an optimizer's state."""
        if optimizer.state or any(group.get("lr", 1) for group in optimizer.param_groups):
            return False
        gradients = [each.grad for each in parameters_of(optimizer) if each.grad is not None]
        is_zero = bool(gradients) and not any(each.is_sparse or local_of(each).any() for each in gradients)
        return all(ranks.all_gather(is_zero)) if any(map(is_sharded, gradients)) else is_zero

    def unmixed(self, optimizer: Optimizer) -> str:
        """Return the name of a parameter outside the model vector that this optimizer is about to update, or ""."""
        outside = (each for each in parameters_of(optimizer) if id(each) not in self._mixed)
        if (found := next((each for each in outside if each.grad is not None and each.requires_grad), None)) is None:
            return ""
        return next((name for name, each in self._named.items() if each is found), "a parameter outside the model")

    def check_shapes(self, vector: ModelVector) -> None:
        if not vector.fits:
            raise refusal(
                "the shapes of the model have changed; begin another `with` block or training for the new model"
            )
