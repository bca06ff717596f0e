"""`grapevine evict`: remove a peer from a running cluster, or end the run on all peers."""

from collections.abc import Sequence

from grapevine.checkpoints.phases import first_run
from grapevine.launch.slots.start import ANSWER_SECONDS, request_invitation
from grapevine.options.run_names import name_of
from grapevine.security.eviction import ALL_PEERS, sign_eviction
from grapevine.security.keyring import Keyring
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.limits import MAX_PEERS
from grapevine.transport.client import connect
from grapevine.wire.gossip_pb2 import Eviction


async def evict(address: str, peer: int | None, keyrings: Sequence[Keyring]) -> str:
    """Send the order to the peer at this address, and return the message for the user. None stands for all peers.

    Raise ConfigError or Fatal."""
    if peer is not None and not 0 <= peer < MAX_PEERS:
        raise ConfigError(f"{peer} is not a peer id; use a number from 0 to {MAX_PEERS - 1}")
    keyring, _, invitation = await request_invitation(address, keyrings)
    client, status = await connect(address, [keyring], ANSWER_SECONDS)
    async with client:
        number = ALL_PEERS if peer is None else peer
        order = Eviction(peer=number, signature=sign_eviction(keyring.secrets[0], first_run(status.run), number))
        if refusal := await client.evict(order, ANSWER_SECONDS):
            what = "the run was not ended" if peer is None else f"peer {peer} was not evicted"
            raise Fatal(ExitCode.REFUSED, f"{what}: {refusal}")
    if peer is None:
        evicted = {each.peer for each in status.evictions}
        lost = ", ".join(f"peer {j}" for j in invitation.lost_slots if j not in evicted)
        missed = f". The order does not reach {lost}; stop what still runs there" if lost else ""
        return f"ended run {name_of(status.run)!r}; each connected peer now gets the final model, and ends{missed}"
    return f"evicted peer {peer} from run {name_of(status.run)!r}; the other peers continue without it"
