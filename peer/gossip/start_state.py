"""The choice of the checkpoint with which all peers of a run begin.

Each peer publishes the list of its checkpoints in its record (members.py). The choice depends only on these records. So all peers make the
same choice without further messages.

- All peers begin with the checkpoint of the most training, which has the greatest sample clock. A peer that has a checkpoint of the same
  round uses its own one. The others receive it. So a run can continue with lost disks and with another number of peers.
- With closing policy `barrier`, all peers begin with the newest round of which every peer has a checkpoint, if there is one. The final
  model is then the same, bit for bit, as without the interruption.
- Without any checkpoint, all peers begin with a new model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from grapevine.gossip.members import Checkpoint


class StartState(NamedTuple):
    """The state with which all peers begin the training.

    round: the first round. samples_clock: the number of samples in all updates before it. owner: the peer that sends its checkpoint to the
    others. None: no peer needs to receive a checkpoint."""

    round: int
    samples_clock: int
    owner: int | None


def choose_start(
    offers: Mapping[int, Sequence[Checkpoint]], *, common: bool, parameter_server: int | None
) -> StartState:
    """Return the checkpoint with which all peers begin the training.

    offers: the checkpoints that each peer has.
    common: prefer a round of which all peers have a checkpoint.
    parameter_server: the number of the parameter server, if the algorithm has one. If it has checkpoints, one of them is used, because only
    this peer has the state of the optimizer."""
    if common:
        rounds = set.intersection(*({own.round for own in offers[peer]} for peer in offers))
        if rounds:
            newest = max(rounds)
            clocks = (own.samples_clock for peer in offers for own in offers[peer] if own.round == newest)
            return StartState(newest, max(clocks), None)
    owners = [parameter_server] if parameter_server is not None and offers.get(parameter_server) else sorted(offers)
    found = [(own.samples_clock, -owner, own.round) for owner in owners for own in offers[owner]]
    if not found:
        return StartState(0, 0, None)
    clock, owner, round = max(found)
    return StartState(round, clock, -owner)
