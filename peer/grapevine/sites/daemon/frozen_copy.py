"""Synchronizes a script's frozen weights with those of a neighbour before training starts.

The daemon keeps only their checksums. Weights that differ pass through it in pieces, from one script to the other.
"""

import asyncio
import re
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.channel.shared_memory import make_file, remove_file, take_vector
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.copying import copying_from
from grapevine.sites.channel.gossip import FrozenWeight, FrozenWeightsFile, PhaseModel
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_requests import REQUESTS, ListFrozen, Request, SendFrozen, as_reply
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.transport.client import PeerUnreachable
from grapevine.wire.encoding import Encoding, Items

#: A transfer is split after this many bytes or tensors. PIECE_BYTES also limits the size of the checksum list.
PIECE_BYTES, PIECE_WEIGHTS = 64 << 20, 1000
#: The maximum number of pending requests to a script. A peer whose request is refused retries it.
MAX_OPEN: Final = 8


class _Listed(NamedTuple):
    weights: Items[FrozenWeight]


_LIST: Final = Encoding[_Listed](_Listed)


def differing(own: Sequence[FrozenWeight], other: Sequence[FrozenWeight]) -> list[tuple[int, int]]:
    """Return (index in `own`, index in `other`) for each weight that must be copied.

    Weights are matched by name. Several models can use the same names, so identical weights are paired first. If the names of
    the two lists differ only in a prefix, as with a wrapper around the model, they are matched by position.
    """
    if {each.name for each in own} != {each.name for each in other} and _differ_in_prefix(own, other):
        return [(i, i) for i, each in enumerate(own) if each.checksum != other[i].checksum]
    unpaired = defaultdict[str, list[int]](list)
    for j, weight in enumerate(other):
        unpaired[weight.name].append(j)
    changed = []
    for i, weight in enumerate(own):
        if equal := [j for j in unpaired[weight.name] if other[j] == weight]:
            unpaired[weight.name].remove(equal[0])
        else:
            changed.append(i)
    return [(i, unpaired[own[i].name].pop(0)) for i in changed if unpaired[own[i].name]]


def _differ_in_prefix(own: Sequence[FrozenWeight], other: Sequence[FrozenWeight]) -> bool:
    """Compare the names without the class of the model, with which they begin. They end with the shape and the dtype."""
    ours, theirs = (["." + re.sub(r"^\w+\.", "", each.name) for each in weights] for weights in (own, other))
    return len(own) == len(other) and all(a.endswith(b) or b.endswith(a) for a, b in zip(ours, theirs, strict=True))


class FrozenCopy:
    """Copies frozen weights between this peer's script and its neighbours.

    Args:
        timeout: How long a script may need for its reply, in seconds.
    """

    def __init__(self, script: ScriptConnection, control: ControlLinks, model: PhaseModel, timeout: float) -> None:
        self._script, self._control, self._timeout = script, control, timeout
        self._weights = [*model.frozen]
        self._replies: dict[tuple[int, ...], asyncio.Future[Tensor | None]] = {}
        script.on_frozen = self._on_reply
        control.publish_loop(frozen=zlib.crc32(repr(sorted(model.frozen)).encode()), private=model.private)

    async def copy(self, peer: int) -> None:
        """Give the script the frozen weights of a neighbour. Raises PeerUnreachable and Fatal."""
        frozen = self._control.coordination.members.held[peer].member.loop.frozen
        try:
            other = _LIST.decode(bytes(await self._ask(peer, ListFrozen(), PIECE_BYTES))).weights
        except ValueError:
            raise PeerUnreachable("its list of frozen weights is invalid") from None
        for piece, num_bytes in self._pieces(differing(self._weights, other)):
            data = await self._ask(peer, SendFrozen((*piece.values(),)), num_bytes + PIECE_BYTES)
            try:
                path = await asyncio.to_thread(make_file, len(data))
                await asyncio.to_thread(path.write_bytes, data)
            except OSError as error:
                raise Fatal(ExitCode.CONFIG, f"can't copy the frozen weights: {error.strerror}") from None
            self._script.send(FrozenWeightsFile((*piece,), str(path), peer))
            if self._script.is_closed:
                remove_file(path)
            for i, j in piece.items():
                self._weights[i] = self._weights[i]._replace(checksum=other[j].checksum)
        self._control.publish_loop(frozen=frozen)

    def _pieces(self, pairs: Sequence[tuple[int, int]]) -> Iterator[tuple[dict[int, int], int]]:
        piece, num_bytes = dict[int, int](), 0
        for i, j in pairs:
            piece[i], num_bytes = j, num_bytes + self._weights[i].num_bytes
            if num_bytes >= PIECE_BYTES or len(piece) >= PIECE_WEIGHTS or (i, j) == pairs[-1]:
                yield piece, num_bytes
                piece, num_bytes = {}, 0

    async def _ask(self, peer: int, request: Request, most: int) -> bytearray:
        async with copying_from(self._control, peer) as donor:
            return await donor.ask_script(REQUESTS.encode(request), most, self._timeout)

    async def answer(self, request: ListFrozen | SendFrozen) -> Tensor | None:
        if isinstance(request, ListFrozen):
            return as_reply(_LIST.encode(_Listed((*self._weights,))))
        if not self._is_piece(request.numbers):
            return None
        if request.numbers not in self._replies:
            if len(self._replies) >= MAX_OPEN:
                return None
            self._replies[request.numbers] = asyncio.get_running_loop().create_future()
            self._script.send(FrozenWeightsFile(request.numbers))
        with suppress(TimeoutError):
            return await asyncio.wait_for(asyncio.shield(self._replies[request.numbers]), self._timeout)
        return None

    def _is_piece(self, numbers: Sequence[int]) -> bool:
        pairs = [(number, number) for number in dict.fromkeys(numbers) if 0 <= number < len(self._weights)]
        return len(pairs) == len(numbers) and len([*self._pieces(pairs)]) == 1

    def _on_reply(self, reply: FrozenWeightsFile) -> None:
        path = Path(reply.path)
        packed = take_vector(path, path.stat().st_size, torch.uint8) if reply.path else None
        if (waiting := self._replies.pop(reply.numbers, None)) is not None:
            waiting.set_result(packed)
