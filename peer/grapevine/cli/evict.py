"""`grapevine evict`: remove a peer from a running cluster."""

from __future__ import annotations

from collections.abc import Sequence

from grapevine.checkpoints.phases import first_run
from grapevine.launch.slots.start import ANSWER_SECONDS, request_invitation
from grapevine.options.config import MAX_PEERS
from grapevine.options.run_names import name_of
from grapevine.security.eviction import sign_eviction
from grapevine.security.keyring import Keyring
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.transport.client import connect
from grapevine.wire.gossip_pb2 import Eviction


async def evict(address: str, peer: int, keyrings: Sequence[Keyring]) -> str:
    """Send the order to the peer at this address, and return the message for the user. Raise ConfigError or Fatal."""
    if not 0 <= peer < MAX_PEERS:
        raise ConfigError(f"{peer} is not a peer id; use a number from 0 to {MAX_PEERS - 1}")
    keyring = (await request_invitation(address, keyrings)).keyring
    client, status = await connect(address, [keyring], ANSWER_SECONDS)
    async with client:
        order = Eviction(peer=peer, signature=sign_eviction(keyring.secrets[0], first_run(status.run), peer))
        if refusal := await client.evict(order, ANSWER_SECONDS):
            raise Fatal(ExitCode.REFUSED, f"peer {peer} was not evicted: {refusal}")
    return f"evicted peer {peer} from run {name_of(status.run)!r}; the other peers continue without it"
