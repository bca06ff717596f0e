"""Synchronizes the weights that gossip does not average, such as frozen layers, a separate feature extractor, or an EMA.

The daemons compare their checksums at the start of a phase, and copy only those that differ
(grapevine/scripts/gossip/daemon/frozen_copy.py)."""

from __future__ import annotations

import gc
import itertools
import math
import weakref
import zlib
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from torch import Tensor, nn

from grapevine.channel.shared_memory import remove_file
from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.checkpoints.tensor_values import is_plain
from grapevine.scripts.channel.gossip import FrozenWeight, FrozenWeightsFile
from grapevine.scripts.runtime.daemon_connection import ClusterError, DaemonConnection
from grapevine.scripts.runtime.devices.transfers import overwrite
from grapevine.scripts.runtime.global_hooks import (
    NEW_PARAMETER,
    hooked,
)
from grapevine.scripts.runtime.state.constants import checksum, has_checksum
from grapevine.scripts.runtime.state.model_buffers import models_of
from grapevine.scripts.runtime.state.scope import join_scope, select
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning
from grapevine.system.torch_internals import (
    ORIGINAL_MODULE,
    NormBase,
    non_persistent_buffers,
    own_buffers,
    own_parameters,
)

#: All private buffers share one 16-bit checksum. A longer one would let another site recover a single value by brute force.
SHORT: Final = 0xFFFF
FIX: Final = "call torch.manual_seed directly before the script creates its models, and load the same files"
COPIED: Final = (
    "frozen weights such as {} differed from those on peer {}, so this peer copied them. If the script already used "
    "them, for instance to precompute features, " + FIX
)


def checksum_of(tensors: Iterable[Tensor]) -> int:
    """Return a 32-bit checksum that ignores the order of the tensors and duplicates among them."""
    return zlib.crc32(repr(sorted({int(checksum(each)) for each in tensors if has_checksum(each)})).encode())


class FrozenWeights:
    """Compares and synchronizes the weights outside the model vector.

    With `is_whole_process`, this covers all modules of the process. Otherwise it covers only the passed and the trained ones.
    """

    def __init__(self, daemon: DaemonConnection, *, has_own_data: bool) -> None:
        self.is_whole_process = True
        self._daemon, self._has_own_data = daemon, has_own_data
        self._described: list[tuple[str, weakref.ref[Tensor]]] = []
        self._made = weakref.WeakValueDictionary[int, nn.Module]()
        self._has_warned = False
        daemon.on_frozen = self._serve

    def active(self) -> AbstractContextManager[object]:
        """Record the order in which the script makes its modules. Only this distinguishes two models with the same layers."""
        numbers = itertools.count()
        return hooked(NEW_PARAMETER, lambda module, *_: self._made.update({next(numbers): module}))

    def describe(self, mixed: Sequence[Tensor]) -> tuple[tuple[FrozenWeight, ...], int]:
        """Return (the weights that may be sent, the checksum of the private buffers), excluding the vector's tensors `mixed`."""
        common, private = self._find(mixed)
        self._described, self._has_warned = [(name, weakref.ref(each)) for name, each in common], False
        weights = (
            FrozenWeight(f"{name} {[*each.shape]} {each.dtype}", checksum_of([each]), each.nbytes)
            for name, each in common
        )
        return tuple(weights), checksum_of(private) & SHORT

    def checksum(self, mixed: Sequence[Tensor]) -> int:
        """Return one checksum for all current weights and buffers outside the vector."""
        common, private = self._find(mixed)
        return checksum_of(each for _, each in common) ^ (checksum_of(private) & SHORT)

    def models(self, mixed: Sequence[Tensor]) -> list[nn.Module]:
        return select(mixed).models if self.is_whole_process or join_scope() else models_of(mixed)

    def _find(self, mixed: Sequence[Tensor]) -> tuple[list[tuple[str, Tensor]], list[Tensor]]:
        gc.collect()
        order = {id(module): number for number, module in self._made.items()}
        roots = self.models(mixed)
        includes = select(mixed).includes if join_scope() else lambda _: True
        roots.sort(key=lambda root: min(order.get(id(each), math.inf) for each in root.modules()))
        seen, common, private = {*map(id, mixed)}, list[tuple[str, Tensor]](), list[Tensor]()
        for root in (getattr(each, ORIGINAL_MODULE, each) for each in roots):
            for path, module in root.named_modules(prefix=type(root).__name__):
                for name, tensor in _saved_tensors(module).items():
                    if id(tensor) in seen or not includes(tensor):
                        continue
                    seen.add(id(tensor))
                    if self._has_own_data and name in own_buffers(module) and not isinstance(module, NormBase):
                        private.append(tensor)
                    else:
                        common.append((f"{path}.{name}", tensor))
        return common, private

    def _serve(self, message: FrozenWeightsFile) -> None:
        """Send these weights to the daemon, or load them. Raises ClusterError."""
        tensors = [self._described[number][1]() for number in message.numbers]
        if not message.path:
            packed = pack_tree([each if each is not None and is_plain(each) else None for each in tensors])
            self._daemon.send_frozen(message, packed)
            return
        names = [self._described[number][0] for number in message.numbers]
        try:
            values = unpack_tree(Path(message.path).read_bytes())
            if not isinstance(values, list) or len(values) != len(tensors):
                raise BadSnapshot("has the wrong number of tensors")
        except BadSnapshot as error:
            raise ClusterError(f"the copy of the frozen weights {error}", ExitCode.LOST) from None
        finally:
            remove_file(Path(message.path))
        for name, tensor, value in zip(names, tensors, values, strict=True):
            if tensor is None or not _can_replace(value, tensor):
                problem = f"the frozen weight {name} differs from that on peer {message.peer}, and can't be copied"
                raise ClusterError(f"{problem}; {FIX}", ExitCode.REFUSED)
            overwrite(tensor, value)
        if not self._has_warned:
            self._has_warned = True
            print_warning(COPIED.format(names[0], message.peer))


def _can_replace(value: object, own: Tensor) -> bool:
    """Return whether a received tensor can replace a weight. Infinite values are valid, because masks contain them."""
    if not (is_plain(own) and isinstance(value, Tensor) and (value.shape, value.dtype) == (own.shape, own.dtype)):
        return False
    return not value.isnan().any() or bool(own.isnan().any())


def _saved_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return a module's own `state_dict` tensors, except batch counters and the class weights of a loss."""
    if type(module).__module__ == nn.MSELoss.__module__:
        return {}
    ignored = {*non_persistent_buffers(module), "num_batches_tracked"}
    found = {**own_parameters(module), **own_buffers(module)}
    return {
        name: each for name, each in found.items() if each is not None and name not in ignored and has_checksum(each)
    }
