"""Synchronizes the weights that gossip does not average, such as frozen layers, a separate feature extractor, or an EMA.

The daemons compare their checksums at the start of a phase, and copy only those that differ
(sites/daemon/frozen_copy.py)."""

import weakref
import zlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from torch import Tensor, nn

from grapevine.channel.shared_memory import remove_file
from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.checkpoints.tensor_values import is_plain
from grapevine.sites.channel.gossip import FrozenWeight, FrozenWeightsFile, PhaseModel
from grapevine.sites.core.checksums import checksum, has_checksum
from grapevine.sites.core.daemon_connection import ClusterError, DaemonConnection
from grapevine.sites.core.transfers import Transfers
from grapevine.sites.torch_internals import NormBase
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning
from grapevine.system.torch_internals import non_persistent_buffers, own_buffers, own_parameters

#: All private buffers share one 16-bit checksum. A longer one would let another site recover a single value by brute force.
SHORT: Final = 0xFFFF
FIX: Final = "call torch.manual_seed directly before the script creates its models, and load the same files"
OWN_BUFFERS: Final = (
    "the buffers of the model differ between the sites, and are not synchronized because they can hold private data; give a "
    "random buffer its own fixed seed, or make it an nn.Parameter(..., requires_grad=False), which the sites copy"
)
COPIED: Final = (
    "frozen weights such as {} differed from those on peer {}, so this peer copied them. If the script already used "
    "them, for instance to precompute features, " + FIX
)


def checksum_of(tensors: Iterable[Tensor]) -> int:
    """Return a 32-bit checksum that ignores the order of the tensors and duplicates among them."""
    return zlib.crc32(repr(sorted({int(checksum(each)) for each in tensors if has_checksum(each)})).encode())


class Untrained(NamedTuple):
    """The weights outside the model vector: those that may be sent, with their names, and the buffers that must stay at the site."""

    common: list[tuple[str, Tensor]]
    private: list[Tensor]
    has_own_data: bool = False


def untrained_in(
    modules: Iterable[tuple[str, nn.Module]],
    mixed: Sequence[Tensor],
    includes: Callable[[Tensor], bool],
    *,
    has_own_data: bool,
) -> Untrained:
    """Return the weights of these named modules, excluding the vector's tensors `mixed`."""
    seen, found = {*map(id, mixed)}, Untrained([], [], has_own_data)
    for path, module in modules:
        for name, tensor in _saved_tensors(module).items():
            if id(tensor) in seen or not includes(tensor):
                continue
            seen.add(id(tensor))
            if has_own_data and name in own_buffers(module) and not isinstance(module, NormBase):
                found.private.append(tensor)
            else:
                found.common.append((f"{path}.{name}", tensor))
    return found


class FrozenWeights:
    """Compares and synchronizes the weights outside the model vector.

    Attributes:
        checksums: The checksum of each common weight by its name, from the start or from its copy from another site.
    """

    def __init__(self, daemon: DaemonConnection, transfers: Transfers) -> None:
        self.checksums: dict[str, int] = {}
        self._daemon, self._transfers = daemon, transfers
        self._described: list[tuple[str, weakref.ref[Tensor]]] = []
        self._personal: dict[int, int] = {}  # the first checksum of each weight that a private site may train by itself
        self._has_warned = False
        daemon.on_frozen = self._serve

    def describe(self, message: PhaseModel, untrained: Untrained) -> PhaseModel:
        """Add the checksums of these weights to a message. From then on, other peers can request the common ones."""
        self._described, self._has_warned = [(name, weakref.ref(each)) for name, each in untrained.common], False
        weights = [
            FrozenWeight(f"{name} {[*each.shape]} {each.dtype}", self._of([each]), each.numel() * each.itemsize)
            for name, each in untrained.common
        ]
        self.checksums = {name: each.checksum for (name, _), each in zip(untrained.common, weights, strict=True)}
        trainable = (number for number, (_, each) in enumerate(untrained.common) if each.requires_grad)
        self._personal = {number: weights[number].checksum for number in trainable if untrained.has_own_data}
        return message._replace(frozen=tuple(weights), private=self._of(untrained.private) & SHORT)

    def checksum(self, untrained: Untrained) -> int:
        """Return one checksum for the current values of these weights."""
        return self._of(each for _, each in untrained.common) ^ (self._of(untrained.private) & SHORT)

    def _of(self, tensors: Iterable[Tensor]) -> int:
        return checksum_of(map(self._transfers.whole, tensors))

    def _serve(self, message: FrozenWeightsFile) -> None:
        """Send these weights to the daemon, or load them. Raises ClusterError."""
        tensors = [self._described[number][1]() for number in message.numbers]
        if not message.path:
            packed = pack_tree([*map(self._to_send, message.numbers, tensors, strict=True)])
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
        for number, name, tensor, value in zip(message.numbers, names, tensors, values, strict=True):
            if tensor is None or not _can_replace(value, self._transfers.whole(tensor)):
                problem = f"the frozen weight {name} differs from that on peer {message.peer}, and can't be copied"
                raise ClusterError(f"{problem}; {FIX}", ExitCode.REFUSED)
            self._transfers.load(tensor, value)
            self.checksums[name] = checksum_of([value])
            if number in self._personal:
                self._personal[number] = self.checksums[name]
        if not self._has_warned:
            self._has_warned = True
            print_warning(COPIED.format(names[0], message.peer))

    def _to_send(self, number: int, tensor: Tensor | None) -> Tensor | None:
        """Return the values of a weight, unless a private site has trained it outside the run, as it may with a personal head."""
        if tensor is None or not is_plain(whole := self._transfers.whole(tensor)):
            return None
        return None if number in self._personal and checksum_of([whole]) != self._personal[number] else whole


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
    return {name: each for name, each in found.items() if each is not None and name not in ignored}
