"""Tells a site of `grapevine.Gossip` the total of its run (sites/protocol/totals.py)."""

import asyncio
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.members.loop_progress import Claim
from grapevine.sites.channel.gossip import Total
from grapevine.sites.daemon.script_end import CHECK_SECONDS, other_loops
from grapevine.sites.protocol.totals import claim_after, is_awaited, total_of_run

#: How long a site waits for the totals of others that have joined, in seconds. A later one is a newcomer.
PROPOSAL_SECONDS: Final = 10.0


async def settle(control: ControlLinks, proposal: Total) -> Total:
    """Publish a site's proposal and then its claim. Return the total of the run."""
    members, now = control.coordination.members, asyncio.get_running_loop().time

    def publish(total: int, claim: Claim) -> None:
        control.announce(members.own.state, loop=members.own.loop._replace(total=total, claim=claim))

    publish(proposal.steps, Claim.PROPOSED)
    until = now() + PROPOSAL_SECONDS
    while now() < until and any(is_awaited(each, members.own.loop) for each in other_loops(control).values()):  # noqa: ASYNC110
        await asyncio.sleep(CHECK_SECONDS)
    others = [each for j, each in other_loops(control).items() if not members.held[j].member.is_quarantined]
    of_run = total_of_run(proposal.steps, others)
    publish(*claim_after(proposal.steps, of_run, can_grow=proposal.can_grow) or (proposal.steps, Claim.NONE))
    return Total(of_run)
