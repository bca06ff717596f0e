"""Measure what `grapevine.Gossip` adds to a training loop: the time of a step, and the memory on the site's host.

    python bench/site_cost.py    # about five minutes; the host should be idle

Each layout trains a stack of linear layers with AdamW, without `Gossip` and with it. The other site makes no steps, so it needs a core
only to mix. The memory is the growth of the peak from a small to a large model, for all ranks and the daemon. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Final

import torch
import torch.distributed as dist
from support.peak_memory import PeakMemory
from torch import nn
from torch.distributed.fsdp import fully_shard

import grapevine
from grapevine.launch.addresses import free_address, is_used

WIDTH: Final = 1000
LAYOUTS: Final = {"plain": 1, "ddp": 2, "fsdp": 2}
#: The steps before the measurement, and the measured ones.
WARM_UP, STEPS = 16, 32


def run_rank(layout: str, layers: int, local_steps: int, address: str, rank: int, folder: str) -> None:
    """Train, and let rank 0 print the seconds of a step. With the layout "idle", only wait for the end of the other site."""
    if LAYOUTS.get(layout, 1) > 1:
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=LAYOUTS[layout])
    model: nn.Module = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))
    for each in (*model.children(), model) if layout == "fsdp" else ():
        fully_shard(each)
    model = nn.parallel.DistributedDataParallel(model) if layout == "ddp" else model
    optimizer, times = torch.optim.AdamW(model.parameters(), fused=True), []
    gossip = grapevine.Gossip(model, optimizer, address, peers=2, local_steps=local_steps or 1, metrics_port=-1)
    with gossip if local_steps else nullcontext():
        if layout == "idle":
            sys.stdin.read()
            return
        for _ in range(WARM_UP + STEPS):
            optimizer.zero_grad()
            model(torch.randn(8, WIDTH)).square().mean().backward()
            optimizer.step()
            times.append(time.monotonic())
        if not rank:
            print((times[-1] - times[WARM_UP - 1]) / STEPS, flush=True)
        sys.stdin.read()


def measure(layout: str, layers: int, local_steps: int) -> tuple[float, int]:
    """Return the seconds of a step, and the peak memory in bytes. With 0 local steps, the site has no `Gossip`."""
    address = free_address()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        variables = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "XDG_STATE_HOME": folder}
        log = stack.enter_context(Path(folder, "log").open("w"))

        def start(kind: str, rank: int) -> subprocess.Popen[bytes]:
            words = [sys.executable, __file__, "--rank", json.dumps([kind, layers, local_steps, address, rank, folder])]
            process = subprocess.Popen(words, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        ranks = [start(layout, rank) for rank in range(LAYOUTS[layout])]
        peaks = [PeakMemory(each.pid) for each in ranks]
        if local_steps:
            while not is_used(address) and ranks[0].poll() is None:  # the measured site supplies the weights
                time.sleep(0.2)
            start("idle", 0)
        assert ranks[0].stdout is not None
        if not (line := ranks[0].stdout.readline()):
            raise SystemExit(Path(log.name).read_text())
        return float(line), sum(each.stop().peak for each in peaks)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=24, help="the parameters of the large model")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.rank:
        return run_rank(*json.loads(given.rank))
    large, small = given.millions, given.millions // 4
    print(f"{large}M parameters")
    print(
        "| site | step alone | with `Gossip` | with `local_steps=16` | exchange per million parameters | bytes per parameter |"
    )
    print("|---|--:|--:|--:|--:|--:|")
    for layout, ranks in LAYOUTS.items():
        (alone, base), (each_step, peak), (rarely, _) = (measure(layout, large, steps) for steps in (0, 1, 16))
        fixed = measure(layout, small, 1)[1] - measure(layout, small, 0)[1]
        times = " | ".join(f"{1000 * each:.0f} ms ({each / alone:.2f})" for each in (each_step, rarely))
        costs = f"{1000 * (each_step - alone) / large:.1f} ms | {(peak - base - fixed) / (large - small) / 1e6:.0f}"
        print(f"| {layout}, {ranks} rank{'s' * (ranks > 1)} | {1000 * alone:.0f} ms | {times} | {costs} |", flush=True)
    return None


if __name__ == "__main__":
    main()
