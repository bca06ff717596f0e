"""Gives `grapevine peer` the graph that the other peers have kept from their checkpoints, if this host has none."""

import asyncio
from typing import Final

from grapevine.checkpoints.resumed import resumed_graph
from grapevine.launch.slots.start import InvitationAnswer, Slot, request_invitation
from grapevine.options.config import validated

#: The number of peers that are asked: those with the nearest ids.
MAX_ASKED: Final = 16


async def with_graph_of_run(slot: Slot) -> Slot | None:
    """Return the slot with the graph of the running peers instead of the default. Return None if none of them has another one."""
    config = slot.config
    if not config.has_default_graph:
        return None
    nearest = sorted(slot.addresses.keys() - {slot.number}, key=lambda j: abs(j - slot.number))[:MAX_ASKED]
    asking = (request_invitation(slot.addresses[j], [slot.keyring]) for j in nearest)
    for answer in await asyncio.gather(*asking, return_exceptions=True):
        if isinstance(answer, InvitationAnswer) and (status := answer.status).run == config.run:
            theirs = {"algorithm": status.algorithm, "peers": status.num_peers, "topology": status.topology}
            if graph := resumed_graph(config, theirs):
                given = {**config.model_dump(exclude_unset=True), "algorithm": config.algorithm, "topology": graph}
                adopted = validated(given).with_origins(config.origins)
                return slot._replace(config=adopted.with_inherited_seed() if config.has_private_randomness else adopted)
    return None
