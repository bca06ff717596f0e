"""Gives all peers the same local state for the final model, such as an EMA teacher (training/model/local_state.py).

Such state can't be averaged. The peer that computes the final model takes the most trained one, because a straggler's state has had fewer
updates. Each other peer copies it from the neighbour whose final model it follows.
"""

import asyncio
import logging
from collections.abc import Collection
from copy import deepcopy
from typing import Any, Final

from torch import Tensor

from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.copying import copying_from
from grapevine.daemon.snapshots import VARIABLE_BYTES, count_nan
from grapevine.system.logs import event
from grapevine.training.model.replica import Replica, progress_of
from grapevine.training.task import TaskError
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.peer")

#: The requests for a peer's progress, for its current state, and for the state of its final model.
PROGRESS, CURRENT, FINAL = b"state progress", b"current state", b"final state"
#: The state is chosen among at most this many other peers.
MAX_CANDIDATES: Final = 16
#: It copies that of at most this many of them.
MAX_COPIES: Final = 2
#: A peer that has answered no request in this time is skipped when the state is chosen.
PROGRESS_SECONDS: Final = 5.0
#: The largest reply to PROGRESS.
PROGRESS_BYTES: Final = 4096


class FinalState:
    """One peer's side of that exchange.

    Args:
        is_private: Whether only the module's state may leave this peer.
        timeout: How long a neighbour may be silent, in seconds.

    Attributes:
        state: The state of the final model, as from `Replica.state_dict`, with the integer buffers that belong to it.
        num_transfers: How many transfers are in progress.
    """

    def __init__(self, replica: Replica, control: ControlLinks, timeout: float, *, is_private: bool) -> None:
        self._replica, self._control, self._timeout, self._is_private = replica, control, timeout, is_private
        self.state: dict[str, Any] = {}
        self.num_transfers = 0

    async def answer(self, question: bytes) -> Tensor | None:
        if question == PROGRESS:
            return pack_tree({"progress": self._replica.model.progress})
        if question in (CURRENT, FINAL):
            return await asyncio.to_thread(pack_tree, self.state if question == FINAL else await self._own())
        return None

    async def choose(self, others: Collection[int]) -> None:
        """Set `state` to the most trained one of this peer and some of these others. One with fewer NaN comes first."""
        state, progress = await self._own(), self._replica.model.progress
        if state or not progress[1]:  # without a pass, the own state is empty even if that of others is not
            ids = sorted(j for j in others if j in self._control.neighbors.addresses)[:MAX_CANDIDATES]
            replies = await asyncio.gather(*(self._ask(j, PROGRESS, PROGRESS_SECONDS) for j in ids))
            ahead = [(progress_of(reply), j) for j, reply in zip(ids, replies, strict=True) if reply]
            num_nan = await asyncio.to_thread(count_nan, state)
            for its_progress, j in sorted(ahead, reverse=True)[:MAX_COPIES]:
                if not (its_progress > progress or num_nan):
                    break
                if other := await self._ask(j, CURRENT, self._timeout):
                    its_nan = await asyncio.to_thread(count_nan, other)
                    if not state or (-its_nan, its_progress) > (-num_nan, progress):
                        state, progress, num_nan = other, its_progress, its_nan
        self.state = state

    async def follow(self, neighbor: int, *, has_state: bool) -> bool:
        """Set `state` to that of a neighbour's final model. Return whether that succeeded."""
        if (state := await self._ask(neighbor, FINAL, self._timeout) if has_state else {}) is not None:
            self.state = state
        return state is not None

    async def _own(self) -> dict[str, Any]:
        try:
            state = await asyncio.to_thread(self._replica.state_dict, only_module=self._is_private)
            return state and state | {"integers": deepcopy(self._replica.integers)}
        except TaskError as error:
            log.warning("each peer saves its own state of the task: %s", error, extra=event("state-not-saved"))
            return {}

    async def _ask(self, neighbor: int, question: bytes, timeout: float) -> dict[str, Any] | None:
        self.num_transfers += 1
        try:
            async with copying_from(self._control, neighbor) as donor:
                packed = await donor.ask_script(
                    question, PROGRESS_BYTES if question == PROGRESS else VARIABLE_BYTES, timeout
                )
            tree = await asyncio.to_thread(unpack_tree, packed, copy=False)
            if not (isinstance(tree, dict) and isinstance(tree.get("integers", {}), dict)):
                raise BadSnapshot("is not the state of a task")
            return tree
        except (PeerUnreachable, BadSnapshot) as error:
            log.info("the request for the %s of peer %d failed: %s", question.decode(), neighbor, error)
            return None
        finally:
            self.num_transfers -= 1
