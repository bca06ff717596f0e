"""The surroundings of a script under `torchrun --nproc-per-node 1`. torchrun itself would listen on all addresses."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager

import torch.distributed as dist

from grapevine.scripts.launch.local.torchrun import torchrun_variables


@contextmanager
def torchrun_agent() -> Iterator[dict[str, str]]:
    """Serve a store as the agent of torchrun does, and yield the variables for a script that runs without Grapevine."""
    listener = socket.create_server(("127.0.0.1", 0))
    host, port = listener.getsockname()
    store = dist.TCPStore(host, port, is_master=True, master_listen_fd=listener.detach())  # type: ignore[attr-defined]
    yield torchrun_variables() | {"MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
