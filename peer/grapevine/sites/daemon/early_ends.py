"""Handles gossip scripts that exit before their first step. They never start a peer, so others would wait for `--start-timeout`."""

import asyncio
from contextlib import suppress
from typing import Final

from grapevine.launch.slots.start import ANSWER_SECONDS, RETRY_SECONDS, SlotSearch, request_invitation
from grapevine.options.request import ClusterRequest
from grapevine.security.keyring import keyrings_for
from grapevine.sites.daemon.gossip_peer import GossipPeer
from grapevine.sites.daemon.script_requests import REQUESTS, Absent
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.limits import MAX_PEERS
from grapevine.system.own_process import print_notice
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.transport.forwarding.tunnel import route_to

#: After a normal end, the daemon tries this many seconds to reach the first host, which only listens from its first step on.
REPORT_SECONDS: Final = 8.0
CAUSE: Final = "check its output; a DataLoader with drop_last has no batch if its data set is too small"


class Needed(Fatal):
    """The run can't start, because a required script exited before its first step."""


class Absences:
    """Tracks the scripts that exited before their first step."""

    def __init__(self, request: ClusterRequest) -> None:
        self._known: list[Absent] = []
        self._num_shown = 0
        self._needs_all = request.has_own_data and "min_peers" not in request.options

    def add(self, absent: Absent, *, is_needed: bool = False) -> None:
        self._needs_all |= is_needed
        if absent not in self._known and len(self._known) < MAX_PEERS:
            self._known.append(absent)

    def check(self, peer: GossipPeer) -> None:
        """Stop a starting peer from waiting for scripts that exited. Raise Needed if the run can't start without them."""
        config, ended = peer.config, [each for each in self._known if not each.may_return]
        num_left = config.peers - len(ended)
        if ended and (self._needs_all or num_left < (config.min_peers or config.peers // 2 + 1)):
            raise Needed(ExitCode.ABSENT, f"{_message(ended[0])}, and the run can't begin without it; {CAUSE}")
        if ended:
            peer.joining.expected = config.min_peers or num_left
        for each in self._known[self._num_shown :]:
            print_notice(f"{_message(each)}; {'start it again' if each.may_return else 'the run begins without it'}")
        self._num_shown = len(self._known)


def _message(absent: Absent) -> str:
    name = "".join(filter(str.isprintable, absent.name[:100]))
    return f"the script of {name} {'failed' if absent.may_return else 'ended'} before its first step"


async def report(absent: Absent, search: SlotSearch) -> None:
    """Tell all waiting peers that a script exited before its first step."""
    first = search.addresses[0]

    async def send(client: PeerClient) -> None:
        with suppress(PeerUnreachable):
            async with client:
                await client.ask_script(REQUESTS.encode(absent), 1, ANSWER_SECONDS)

    with suppress(TimeoutError):
        async with asyncio.timeout(REPORT_SECONDS):
            while True:
                with suppress(PeerUnreachable):
                    keyring, status, invitation = await request_invitation(first, keyrings_for(first, search.chosen))
                    addresses = {first, *filter(None, invitation.addresses)}
                    addresses.update(route_to(peer, first) for peer in status.forwarded_peers)
                    await asyncio.gather(*(send(PeerClient(each, keyring.credentials())) for each in addresses))
                    return
                if absent.may_return or await search.is_first():
                    return
                await asyncio.sleep(RETRY_SECONDS)
