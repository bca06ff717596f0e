"""Flattens the trained parameters and the float buffers of a site into one vector [d] that is shared with the daemon."""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.channel.shared_memory import make_vector_file, map_vector
from grapevine.sites.channel.gossip import PhaseModel
from grapevine.sites.core.buffer import Buffer
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.device_copies import Pair, pairs_of
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.transfers import Store, Transfers
from grapevine.sites.torch_internals import NormBase
from grapevine.system.exit_codes import ExitCode
from grapevine.training.step.copy_search import Copy
from grapevine.training.step.weight_copies import WeightCopies
from grapevine.training.torch_internals import BatchNorm

#: A buffer with a value of this magnitude is not averaged.
LARGEST: Final = 1e30
#: Several operations on the same elements run in pieces of about this size, which stay in the cache.
PIECE: Final = 1 << 16


def mixed_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters to average.

    Frozen ones are included, because the script may train them later, unless they make up most of the model. A GAN freezes all parameters
    of one optimizer during the other's step.
    """
    everything = [each for each in parameters_of(optimizer) if each.is_floating_point() or each.is_complex()]
    trained = [each for each in everything if each.requires_grad]
    return trained if 0 < 2 * sum(map(Tensor.numel, trained)) < sum(map(Tensor.numel, everything)) else everything


def mixed_buffers(buffers: Sequence[Buffer], parameters: Sequence[Tensor], *, has_own_data: bool) -> list[Buffer]:
    """Return which of the buffers to average. BatchNorm statistics are always included.

    Other buffers may be constants, such as masks and scales, so they are excluded if they are larger than the parameters. They are also
    excluded with private data, because they can hold samples, outputs or class counts.
    """
    found = [(each, each.tensor) for each in buffers]
    sizes = {each: tensor.numel() for each, tensor in found if tensor is not None and _can_be_mixed(tensor)}
    statistics = [each for each in sizes if isinstance(each.module(), NormBase)]
    others = sum(sizes.values()) - sum(sizes[each] for each in statistics)
    return statistics if has_own_data or others > sum(map(Tensor.numel, parameters)) else [*sizes]


class ModelVector:
    """A flat copy of the model in shared memory.

    Args:
        weights: All weights of the model by name, for `grapevine export`.
        copies: They follow each write of the parameters.

    Attributes:
        message: Describes the vector to the daemon.
        starts: The offset of each parameter in the vector, by its id.
        holds_change: Whether the vector holds the result of `read_change`, or anything else that is not the script's starting point.

    Raises:
        OSError: There is no room for the vector's file.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        buffers: Sequence[Buffer],
        weights: Mapping[str, Tensor],
        transfers: Transfers,
        copies: WeightCopies,
    ) -> None:
        self.copies = copies
        copies.search()
        found = {id(each): each for each in parameters}
        self._ids, self.parameters, self._buffers, self.transfers = found.keys(), [*found.values()], buffers, transfers
        self._modules = [each.module() for each in self._buffers]  # so that they exist as long as the parameters
        tensors = self.tensors()
        self._shapes = [each.shape for each in tensors]
        sizes = tuple(each.numel() * (1 + each.is_complex()) for each in tensors)
        starts = [*accumulate(sizes, initial=0)]
        self.starts = dict(zip(found, starts, strict=False))
        places = {
            id(each): [start, [*each.shape], str(each.dtype)] for each, start in zip(tensors, starts, strict=False)
        }
        places |= {id(each): places[id(tensor)] for each, tensor in copies.stand_ins if id(tensor) in places}
        names = {name: places.get(id(each)) for name, each in weights.items()}
        fingerprint = hashlib.sha256(repr([self._shapes, len(found)]).encode()).hexdigest()
        path = make_vector_file(starts[-1])
        self.vector = map_vector(path, starts[-1])
        self.message = PhaseModel(
            str(path), starts[-1], starts[len(found)], fingerprint, json.dumps(names), sizes=sizes
        )
        self._sent = torch.empty(0, device="cpu")
        self.read()

    def has(self, optimizer: Optimizer) -> bool:
        """Return whether the vector has all parameters that this optimizer changes."""
        return all(
            id(each) in self._ids for each in parameters_of(optimizer) if each.grad is not None and each.requires_grad
        )

    @property
    def fits(self) -> bool:
        """Whether all tensors still have their shapes."""
        return [each.shape for each in self.tensors()] == self._shapes

    @property
    def batch_norms(self) -> list[nn.Module]:
        """The BatchNorm layers whose running statistics are in the vector."""
        return [*dict.fromkeys(each for each in self._modules if isinstance(each, BatchNorm))]

    @staticmethod
    def check(problem: str) -> None:
        """Raise ClusterError if a method of `copies` has returned a problem."""
        if problem:
            raise ClusterError(problem, ExitCode.CONFIG)

    def read(self) -> None:
        """Copy the model into the vector."""
        self._to_host()
        self.holds_change = self._is_rounded = False

    def _to_host(self, store: Store | None = None) -> None:
        with self.copies.in_training_mode():
            self.transfers.to_host(self._pairs(self.vector), store)

    def read_change(self, *, keeps_sent: bool = False) -> None:
        """Replace the vector by the change of the model since the last `read` or `write`. The rounding of `write` is no change.

        Args:
            keeps_sent: Whether to keep a copy of the model on the host, for `merge` or `continue_from_sent`.
        """
        if self.holds_change:  # a ctrl-C has interrupted the last report, and its starting point is lost
            self.read()
        if keeps_sent and not len(self._sent):
            with torch.inference_mode(False):
                self._sent = torch.zeros_like(self.vector)

        def store(start: Tensor, values: Tensor) -> None:
            if values.itemsize < start.itemsize and not self._is_rounded:
                start.copy_(start.to(values.dtype))
            if not keeps_sent:
                torch.sub(values.to(start.dtype), start, out=start)
                return
            for change, sent, own in _pieces(start, self._in_sent(start), values):
                torch.sub(sent.copy_(own), change, out=change)

        self.holds_change = True
        self._to_host(store)

    def merge(self) -> None:
        """Load the vector plus the change of the model since `read_change`. That change is then a part of the next one."""

        def store(mixed: Tensor, values: Tensor) -> None:
            for start, sent, own in _pieces(mixed, self._in_sent(mixed), values):
                progress = torch.sub(own.to(sent.dtype), sent, out=sent)
                if own.itemsize >= sent.itemsize:
                    progress.add_(start)
                else:  # the rounding of the sum is no change
                    rounded = (start + progress).to(own.dtype).to(sent.dtype)
                    torch.sub(rounded, progress, out=start)
                    sent.copy_(rounded)

        self._to_host(store)
        self.show(self._sent)
        self.holds_change, self._is_rounded = False, True

    def continue_from_sent(self) -> None:
        """Let the next change begin at `read_change`, because the daemon has no new model."""
        self.vector.copy_(self._sent)
        self.holds_change, self._is_rounded = False, True

    def _in_sent(self, part: Tensor) -> Tensor:
        """Return the elements of the kept copy that belong to a view of the vector."""
        return self._sent.as_strided(part.shape, part.stride(), part.storage_offset() - self.vector.storage_offset())

    def write(self) -> None:
        """Copy the vector into the model."""
        self.show(self.vector)
        self.holds_change = self._is_rounded = False

    def show(self, vector: Tensor) -> None:
        """Copy any vector [d] into the model."""
        with self.copies.following():
            self._from_host(vector)

    def borrow(self, vector: Tensor) -> None:
        """Copy a vector [d] into the model for an evaluation, until `give_back`. The shared vector must hold the model."""
        with self.copies.borrowing():
            self._from_host(vector)

    def give_back(self) -> None:
        with self.copies.returning():
            self._from_host(self.vector)

    def _from_host(self, vector: Tensor) -> None:
        self.transfers.from_host([*self._pairs(vector)[: len(self.parameters)], *self._repaired_buffers(vector)])

    def places_of(self, copies: Sequence[Copy]) -> list[Pair]:
        """Pair the copies of the vector's tensors with the places of these."""
        places = {id(tensor): on_host for on_host, tensor in self._pairs(self.vector)}
        places |= {id(each): places[id(tensor)] for each, tensor in self.copies.stand_ins if id(tensor) in places}
        return [Pair(places[id(each)], tensor) for each, tensor in copies if id(each) in places]

    def read_buffers(self, target: Tensor) -> Tensor:
        """Copy only the buffers into another vector, and return it."""
        self.transfers.to_host(pairs_of(target, self.tensors()[len(self.parameters) :]))
        return target

    def write_buffers(self) -> None:
        """Copy only the buffers into the model. The vector keeps invalid variances, so that their repair is a part of the next change."""
        self.transfers.from_host(self._repaired_buffers(self.vector))

    def _repaired_buffers(self, vector: Tensor) -> list[Pair]:
        buffers = vector[self.message.num_params :].clone()
        self.repair_variances(buffers)
        return pairs_of(buffers, self.tensors()[len(self.parameters) :])

    def repair_variances(self, buffers: Tensor) -> None:
        """Give the running variances in a vector of the buffers their absolute value, because an update can make them negative."""
        for buffer, pair in zip(self._buffers, pairs_of(buffers, self.tensors()[len(self.parameters) :]), strict=True):
            if buffer.name == "running_var":
                pair.on_host.abs_()

    def tensors(self) -> list[Tensor]:
        return [*self.parameters, *(each.tensor for each in self._buffers if each.tensor is not None)]

    def covered(self) -> list[Tensor]:
        """Return all tensors that `write` changes, also the parameters for which the optimizers train copies."""
        return [*self.tensors(), *(each.parameter for each in self.copies.stand_ins)]

    def _pairs(self, vector: Tensor) -> list[Pair]:
        return [*map(Pair, vector.split_with_sizes(self.message.sizes), self.tensors(), strict=True)]


def _pieces(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Split tensors of one shape along their first dimension."""
    if (size := tensors[0].numel()) <= PIECE:
        return iter([tensors])
    rows = max(PIECE * len(tensors[0]) // size, 1)
    return zip(*(torch.split(each, rows) for each in tensors), strict=True)


def _can_be_mixed(buffer: Tensor) -> bool:
    """Return whether a buffer can be averaged. A mask may contain infinite values, or the minimum of its dtype."""
    return buffer.is_floating_point() and bool((buffer.float().abs() < LARGEST).all())
