"""`grapevine run --torchrun`: the environment that `torchrun --nproc-per-node 1` gives a script."""

import socket

from grapevine.launch.addresses import free_address
from grapevine.system.address import Address


def torchrun_variables(*, trusts_network: bool = False) -> dict[str, str]:
    """Return the variables for one process. Its group has no other member, so its backend listens only on the loopback interface.

    Args:
        trusts_network: Whether NCCL must reach other hosts. It selects its interfaces once for all process groups.
    """
    variables = {
        **dict.fromkeys(("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK"), "0"),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"), "1"),
        **dict.fromkeys(("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS"), "0"),
        "ROLE_NAME": "default",
        "TORCHELASTIC_RUN_ID": "none",
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(Address.parse(free_address()).port),  # for a script that opens a store itself
    }
    for _, name in socket.if_nameindex():
        if name in ("lo", "lo0"):
            variables |= {"GLOO_SOCKET_IFNAME": name} | ({} if trusts_network else {"NCCL_SOCKET_IFNAME": name})
    return variables
