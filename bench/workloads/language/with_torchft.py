"""Trains the language model with torchft's Streaming DiLoCo over gloo. Peer 0 also runs the lighthouse.

The arguments are the settings as JSON, and the addresses of all hosts. torchft's quantization needs a GPU, so the all-reduce is in float32.
"""

import json
import socket
import sys
from collections.abc import Sequence
from datetime import timedelta

import torch
from torch import distributed, nn
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing.http_transport import HTTPTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo
from workloads.language.device import device, model_on_device
from workloads.language.model import adamw, backward, batches, flatten, rate_and_batch

LIGHTHOUSE_PORT, STORE_PORT = 7000, 7001
#: These are shorter than torchft's defaults, so that it continues soon after a kill. Two peers that recover from a third need 25 s.
TIMEOUT, JOIN_TIMEOUT_MS, HEARTBEAT_TIMEOUT_MS = timedelta(seconds=35), 10_000, 2000


def checkpoint_transport(host: str) -> object:
    """Return torchft's default transport for recoveries. It announces the host's address, because emulated hosts have no names."""
    transport = HTTPTransport(TIMEOUT, num_chunks=0)
    address = transport.address().replace(f"//{socket.gethostname()}:", f"//{host}:")
    transport.address = lambda: address
    return transport


def main(
    hosts: Sequence[str],
    *,
    lr: float,
    outer_lr: float,
    momentum: float,
    alpha: float,
    fragments: int,
    period: int,
    delay: int,
    slow_rate: float | None = None,
) -> None:
    peer, model = device().peer, model_on_device()
    lr, batch_size = rate_and_batch(peer, lr, slow_rate)
    # Fragments of equal size keep the link evenly busy, and each needs only one all-reduce.
    parts = [nn.ParameterList([part]) for part in flatten(model).chunk(fragments)]
    inner = adamw(model.parameters(), lr)
    outer = [torch.optim.SGD(part.parameters(), outer_lr, momentum, nesterov=True) for part in parts]
    address = f"{hosts[0]}:{LIGHTHOUSE_PORT}"
    _lighthouse = None if peer else LighthouseServer(address, 2, JOIN_TIMEOUT_MS, 20, HEARTBEAT_TIMEOUT_MS)
    store = distributed.TCPStore(hosts[peer], STORE_PORT, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    manager = Manager(
        ProcessGroupGloo(TIMEOUT),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=2,
        use_async_quorum=False,
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=f"http://{address}",
        replica_id=f"peer_{peer}",
        hostname=hosts[peer],
        heartbeat_interval=timedelta(seconds=0.4),
        checkpoint_transport=checkpoint_transport(hosts[peer]),
        init_sync=False,
    )
    device().wait_for_others()
    with DiLoCo(manager, parts, inner, outer, period, fragment_sync_delay=delay, fragment_update_alpha=alpha):
        for batch in batches(device().seed, peer, is_iid=device().is_iid, size=batch_size):
            backward(model, batch)
            inner.param_groups[0]["lr"] = lr * device().learning_rate_factor()
            inner.step()


if __name__ == "__main__":
    main(sys.argv[2:], **json.loads(sys.argv[1]))
