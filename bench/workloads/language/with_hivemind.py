"""Trains the language model with hivemind: local steps, while one all-reduce of the parameters after another runs in the background.

The arguments are the settings as JSON, and the addresses of all hosts. The peers contact only each other.

`hivemind.Optimizer(use_local_updates=True)` waits for a running all-reduce in its next step. This script uses the averager of that class
directly, so that it never waits.
"""

import json
import logging
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from workloads.language.device import device, model_on_device
from workloads.language.model import PEERS, adamw, backward, batches

# hivemind's import compiles a layer that is not used here, with a function that PyTorch has removed.
with patch.object(torch.jit, "script", lambda function: function, create=True):
    import hivemind
    from hivemind.compression import Float16Compression, SizeAdaptiveCompression, Uniform8BitQuantization
    from hivemind.optim.state_averager import TrainingStateAverager
    from hivemind.p2p import P2P

#: A complete group starts at once. After a kill, each group waits this long for the missing peer.
MATCHMAKING_SECONDS = 5.0
#: The timeouts. With 16 bits, an all-reduce takes about 35 s on the links of the benchmark.
CHUNK_SECONDS, ALL_REDUCE_SECONDS = 20.0, 60.0
#: Smaller tensors always have 16 bits, because each quantized tensor has a codebook of 1 KB.
MIN_QUANTIZED = 4096


def compression(bits: int) -> Any:
    if bits == 16:
        return Float16Compression()
    return SizeAdaptiveCompression(MIN_QUANTIZED, Float16Compression(), Uniform8BitQuantization())


def join(host: str) -> Any:
    """Return a node of the distributed hash table. Peer 0 publishes its address in the run's folder."""
    file = Path(device().folder, "first-peer")
    # The default folder of the sockets is /tmp, where they would remain after a kill.
    P2P._UNIX_SOCKET_PREFIX = f"/unix{device().folder}/"
    while device().peer and not file.exists():
        time.sleep(0.1)
    dht = hivemind.DHT(
        [file.read_text()] if device().peer else [],
        host_maddrs=[f"/ip4/{host}/tcp/7000"],
        use_relay=False,
        auto_nat=False,
        nat_port_map=False,
        startup_timeout=60,
        wait_timeout=1.0,
        start=True,
    )
    if not device().peer:
        file.with_suffix(".partial").write_text(str(dht.get_visible_maddrs()[0]))
        file.with_suffix(".partial").rename(file)
    return dht


def main(hosts: Sequence[str], *, lr: float, bits: int) -> None:
    model = model_on_device()
    optimizer = adamw(model.parameters(), lr)
    averager = TrainingStateAverager(
        dht=join(hosts[device().peer]),
        optimizer=optimizer,
        initialize_optimizer=False,
        prefix="language",
        delta_rule_averaging=True,
        compression=compression(bits),
        target_group_size=PEERS,
        min_matchmaking_time=MATCHMAKING_SECONDS,
        request_timeout=0.8 * MATCHMAKING_SECONDS,
        part_size_bytes=32768,
        next_chunk_timeout=CHUNK_SECONDS,
        allreduce_timeout=ALL_REDUCE_SECONDS,
        allow_state_sharing=False,
        status_loglevel=logging.INFO,
        start=True,
    )
    device().wait_for_others()
    averaged_at = 0
    for step, batch in enumerate(batches(device().seed, device().peer, is_iid=device().is_iid), 1):
        backward(model, batch)
        optimizer.param_groups[0]["lr"] = lr * device().learning_rate_factor()
        optimizer.step()
        averager.step(apply_delayed_updates=True)
        if not averager.pending_updates:
            # A straggler has fewer steps, and so a smaller weight.
            options, averaged_at = {"weight": step - averaged_at, "timeout": 1.5 * ALL_REDUCE_SECONDS}, step
            averager.step(averaging_round=True, delay_averaging=True, averaging_opts=options)


if __name__ == "__main__":
    main(sys.argv[2:], **json.loads(sys.argv[1]))
