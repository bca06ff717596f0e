"""Decides from the arguments of `grapevine.Gossip` whether a site opens a run, joins one as a guest, or has a place in a fixed cluster.

A guest takes the options of the run. Its loop needs them to build its shared memory, so it waits for the run before anything else.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from grapevine.launch.addresses import is_here
from grapevine.launch.invitations import read_invitation
from grapevine.launch.slots.open_run import claim_address
from grapevine.launch.slots.start import OF_SITES, InvitationAnswer, SlotSearch, check_kind, options_sent
from grapevine.launch.slots.tickets import Ticket, TicketFile
from grapevine.members.deadlines import LONGEST_WAIT_SECONDS
from grapevine.options.config import DECLARED, check_option, options_in, options_of_run, parsed
from grapevine.options.interfaces import GOSSIP
from grapevine.options.plug_ins import check_named_locally
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import OPEN_SIZE, SHARED_BY_SITES
from grapevine.options.sources import from_file
from grapevine.security.keyring import Keyring, is_local
from grapevine.sites.channel.messages import PROGRAM
from grapevine.system.address import host_of
from grapevine.system.exit_codes import ConfigError
from grapevine.system.invitation import reveal
from grapevine.system.own_process import print_notice
from grapevine.transport.client import NotAdmitted

#: Returns the request for some addresses and options, given whether the run is open.
MakeRequest = Callable[[list[str], Mapping[str, Any], bool], ClusterRequest]
#: A host prints its invitation when its run has begun. So a guest that gets no answer for this many seconds has missed the run.
INVITED_SECONDS: Final = 300.0
#: In the limits of a ticket, the key of the program that has trained to the end of the run.
FINISHED_BY: Final = "finished by"


class Arrival(NamedTuple):
    """How a site enters its run.

    Attributes:
        role: The host or a guest of an open run, or a member of a cluster with a fixed size.
        keyring: The keys with which the run has admitted this site, if it has asked.
        tickets: The file with the slot of a guest.
        wait_seconds: How long a guest waits for the run.
    """

    request: ClusterRequest
    role: Literal["host", "guest", "member"] = "member"
    keyring: Keyring | None = None
    tickets: TicketFile | None = None
    wait_seconds: float = LONGEST_WAIT_SECONDS


async def arrive(addresses: list[str], file: str | None, typed: Mapping[str, Any], make: MakeRequest) -> Arrival:
    """Return the role and the options of a site. Raises ConfigError and Fatal."""
    typed = {name: value for name, value in typed.items() if value is not None}
    given = (from_file(Path(file), DECLARED) if file else {}) | typed
    is_invited = any("/" in str(each) for each in addresses)
    if is_invited and len(addresses) > 1:
        raise ConfigError("address: an invitation leads to all sites; leave out the other addresses")
    if not is_invited and (len(addresses) != 1 or _has_size(given)):
        return Arrival(make(addresses, typed, False))
    for name in typed:
        check_option(name, GOSSIP)
    paths = (parsed(name, given[name]) if name in given else None for name in ("secret_file", "certificates"))
    address, chosen = read_invitation(reveal(str(addresses[0])), *paths)
    if not is_invited:
        request = make([address], typed, True)
        is_own = is_here(host_of(address)) or request.listen is not None
        if (chosen or is_local(address)) and _starts_by_itself(request):
            return Arrival(make([address], typed, False))
        if (is_own or not chosen) and (claim_address(address) or not (chosen or is_local(address))):
            return Arrival(request, "host")
    folder = parsed("checkpoint", given["checkpoint"]) if "checkpoint" in given else None
    command = {"address": address, "folder": Path.cwd(), **{name: given.get(name) for name in ("announce", "listen")}}
    tickets = TicketFile(command, folder)
    usual = INVITED_SECONDS if is_invited and not _expects_host(tickets.ticket) else LONGEST_WAIT_SECONDS
    seconds = parsed("start_timeout", given["start_timeout"]) if "start_timeout" in given else usual
    search = guest_search(address, chosen, tickets, seconds)
    try:
        answer = await search.wait_for_run()
    except NotAdmitted:
        raise NotAdmitted(
            f"the run at {address} has a different secret; ask its host for the current invitation"
        ) from None
    check_kind(address, answer, is_script=True)
    is_open = answer.status.num_peers == 1
    request = make([address], _options_of(address, answer, given) | typed, is_open)
    return Arrival(request, "guest" if is_open else "member", answer.keyring, tickets, seconds)


def _expects_host(ticket: Ticket | None) -> bool:
    """Return whether this command has been in a run that is unfinished, or that an earlier `with` block of this program has finished."""
    return ticket is not None and ticket.limits.get(FINISHED_BY) in (None, os.environ.get(PROGRAM))


def guest_search(address: str, chosen: Keyring | None, tickets: TicketFile, seconds: float) -> SlotSearch:
    return SlotSearch(
        [address],
        chosen,
        print_notice,
        ticket=tickets.ticket,
        client=tickets.client,
        wait_seconds=seconds,
        is_site=True,
    )


def _has_size(given: Mapping[str, Any]) -> bool:
    return "peers" in given or "min_peers" in given or given.get("partition") == "own"


def _starts_by_itself(request: ClusterRequest) -> bool:
    """Return whether sites with a common secret need no size and no invitation for this algorithm."""
    return request.options["algorithm"] in OPEN_SIZE and not request.sums_gradients


def _options_of(address: str, answer: InvitationAnswer, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of the run that this site has not set. Raises Fatal, or ConfigError for a plug-in that the user has not named."""
    sent = options_sent(address, answer.invitation)
    of_sites = sent.pop(OF_SITES, {})
    of_run = options_of_run(sent) | {name: of_sites[name] for name in SHARED_BY_SITES if name in of_sites}
    check_named_locally(of_run, given)
    own = {"run", "start_timeout", *given, *["peers"] * (answer.status.num_peers == 1)}
    return {name: value for name, value in of_run.items() if name in options_in(GOSSIP) and name not in own}
