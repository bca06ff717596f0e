"""Measure what gossip's encoding and mixing cost on a CPU core, and calculate what they cost with a GPU.

    python bench/mixing_costs.py [--insert]

Two peers exchange a vector of 32M elements, which has the pieces of a large model. On the CPU, the times are measured. For a GPU, the same
code runs on the fake device of the tests, which counts the kernels, their operands, the copies and the synchronizations. These get the
assumed speeds in support/settings.py. The work of the host, such as checksums and copies to pinned memory, is measured.

The simulator then runs GPT-2 at its real size with these costs, without a model. The extra time of a step is the time that the round
spends outside the pass, plus that of all kernels which a plain loop lacks. It takes less than a minute, and needs an idle host.
"""

import argparse
import json
import sys
import tempfile
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import Mock, patch

import torch
from support.results_page import insert
from support.runs import ROOT
from support.settings import COSTS, GPT2_FAST, Gpu
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import TensorDataset

from grapevine.gossip.core.algorithm import PeerState, SecondMoment, apply_own
from grapevine.gossip.core.effects import Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.core.spare_memory import SpareMemory
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.gossip.mixing.formats import Mixing, PlainMixing
from grapevine.gossip.mixing.moments import MomentMixing
from grapevine.gossip.mixing.references import ReferenceMixing
from grapevine.gossip.mixing.slice_mixing import NO_WORK
from grapevine.gossip.robustness.deferral import norm
from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.tasks.parts import assemble
from grapevine.training.chunks.chunk import LocalGradientWorker
from grapevine.training.task import Task
from grapevine.wire.slice_header import Span
from grapevine_topology.schedule import make_plan

sys.path.append(str(ROOT))
from tests.devices import fake

GPU, SIZE, ROUNDS = Gpu(), 1 << 25, 300
#: A faster step than that of the setting, which leaves less time for the mixing.
SETTING = replace(GPT2_FAST, step_seconds=0.2)
#: The bytes per parameter that the drift correction reads and writes in each step.
DRIFT_BYTES = 20


class Kernels(TorchDispatchMode):
    """Counts the `launches` on the fake device and the `bytes` of their operands, and the seconds of the operators on the `host`."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts: dict[str, float] = dict.fromkeys(("launches", "bytes", "host"), 0.0)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), options: Any = None) -> Any:
        began, result = time.process_time(), operator(*args, **options or {})
        seconds, tensors = time.process_time() - began, tree_leaves((args, options, result))
        on_device = [each for each in tensors if isinstance(each, Tensor) and not each.is_cpu]
        if not on_device:
            self.counts["host"] += seconds
        elif not (operator.is_view or "empty" in operator.__name__):
            # An output is listed as an argument and as the result. Only an update in place also reads it.
            is_overwritten = "out" in (options or {}) or operator.__name__.startswith(("copy_", "zero_", "fill_"))
            self.counts["launches"] += 1
            self.counts["bytes"] += sum(each.nbytes for each in on_device[is_overwritten and len(on_device) > 1 :])
        return result


@contextmanager
def costs_of(totals: Counter[str], device: torch.device) -> Iterator[None]:
    """Add the seconds of a `with` block to the totals: those of its thread as `thread`, and those of a GPU as `kernels`."""
    began, before, checksums = time.process_time(), fake.counts.copy(), [0.0]
    if device.type == "cpu":
        yield
        totals["thread"] += time.process_time() - began  # type: ignore[assignment]
        return

    def timed(*arguments: Any, crc32: Callable[..., int] = zlib.crc32) -> int:
        began, result = time.process_time(), crc32(*arguments)
        checksums[0] += time.process_time() - began
        return result

    with Kernels() as kernels, patch("zlib.crc32", timed):
        yield
    counts, own = fake.counts - before, kernels.counts
    copies = (counts["to_host_bytes"] + counts["to_device_bytes"]) / GPU.bus
    waits = own["launches"] * GPU.launch + counts["syncs"] * GPU.synchronization
    totals["kernels"] += own["bytes"] / GPU.memory
    totals["thread"] += own["host"] + checksums[0] + copies + waits + own["bytes"] / GPU.memory


def make_end(x: Tensor, *, is_quantized: bool, is_iid: bool) -> Mixing:
    state, outliers = PeerState(0, 2, x, Mock(), 1, "peers", spare=SpareMemory(lambda: True)), Outliers()
    drift = None if is_iid else DriftCorrection(state, outliers)
    mixing = (ReferenceMixing if is_quantized else PlainMixing)(state, outliers, drift)
    if isinstance(mixing, ReferenceMixing):
        mixing.momentum = {1: 0.3}
    if drift is None:
        return mixing
    drift._gains[1], moments = 0.1, [SecondMoment(0, len(x), x.abs(), 1.0)]
    return MomentMixing(state, outliers, mixing, lambda: moments)


def exchange_costs(device: torch.device, *, is_quantized: bool, is_iid: bool) -> dict[str, Counter[str]]:
    """Return the costs with which one end encodes and mixes a late slice, per element. Its neighbour is on the CPU."""
    initial, span = 0.02 * torch.randn(SIZE), Span(0, SIZE // 8, SIZE)
    own, other = (
        make_end(x, is_quantized=is_quantized, is_iid=is_iid) for x in (initial.to(device, copy=True), initial)
    )
    initial[: span.size] += 0.001 * torch.randn(span.size)
    received, runs = other.encode({1: span})[1].clone(), []
    for _ in range(3):
        costs = {"encode": Counter[str](), "mix": Counter[str]()}
        own.retain_neighbors([])
        own.encode({1: Span(0, 1, SIZE)})  # allocates the reference
        with costs_of(costs["encode"], device):
            sent = own.encode({1: span})[1]
        sent = sent.clone()
        with costs_of(costs["mix"], device):
            update = own.mix_(make_plan(0, 0, {1: 0.5}), Inbox({1: received}), NO_WORK, {1: sent}, {1: span})
        assert not update.lost, update.lost
        runs.append(costs)
    best = min(runs, key=lambda run: run["encode"]["thread"] + run["mix"]["thread"])
    return {part: Counter({name: 1e9 * each / span.size for name, each in best[part].items()}) for part in best}


class Square(Task):
    def model(self) -> nn.Module:
        return nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(4)))

    def train_data(self) -> TensorDataset:
        return TensorDataset(torch.ones(8, 512), torch.ones(8, 512))

    def test_data(self) -> TensorDataset:
        return self.train_data()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return (outputs - targets).square().mean()


def extra_step_bytes(device: torch.device) -> float:
    """Return how many bytes per parameter the kernels of a peer's step use beyond those of a plain loop, without the mixing."""
    options = {"task": f"{__name__}:Square", "algorithm": "dpsgd", "peers": 2, "optimizer": "adamw", "batch_size": 1}
    parts = assemble(validated({**options, "chunks": 1, "device": device.type}), 0, lambda event: None)
    worker, x, task = parts.gradient_worker, parts.algorithm.state.params, Square()
    assert isinstance(worker, LocalGradientWorker)
    module, ones = task.model().to(device), torch.ones(1, 512, device=device)
    optimizer = torch.optim.AdamW(module.parameters(), fused=True)
    for _ in range(2):
        with Kernels() as peer:
            worker.load(x)
            gradient = worker.compute(torch.arange(1).numpy()).gradient
            norm([gradient])  # the screening
            apply_own(parts.algorithm, NO_WORK._replace(grad_sum=gradient, num_samples=2))
        with Kernels() as plain:
            optimizer.zero_grad()
            task.loss(module(ones), ones).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
    return float((peer.counts["bytes"] - plain.counts["bytes"]) / len(x))


def simulate(peers: int, kernels: float, step_bytes: float, *, is_iid: bool) -> tuple[float, float]:
    """Return the steps in which GPT-2 is exchanged with a neighbour, and the extra time of a step, as a fraction.

    Args:
        kernels: The nanoseconds per element of the kernels of a quantized exchange.
    """
    with tempfile.TemporaryDirectory() as folder:
        (scenario := Path(folder, "links.toml")).write_text(SETTING.scenario(SETTING.parameters, is_iid=is_iid))
        options = {"task": "timing", "algorithm": "dpsgd", "peers": peers, "topology": "ring", "chunks": 1}
        options |= {"chunk_seconds": SETTING.step_seconds, "max_rounds": ROUNDS, "scenario": str(scenario)}
        run = Simulation(validated(options), num_parameters=SETTING.parameters)
        run.run()
    steps = fmean(each.totals.bottleneck.rounds for each in run.peers if each.totals.bottleneck)
    per_element = min(peers - 1, 2) * 1e-9 * kernels / steps + (step_bytes + DRIFT_BYTES * (not is_iid)) / GPU.memory
    seconds = fmean(each.ended_at for each in run.peers) / ROUNDS + SETTING.parameters * per_element
    return steps, seconds / SETTING.step_seconds - 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--insert", action="store_true")
    given, gpu = parser.parse_args(), fake.install()
    torch.set_num_threads(1)
    rates: dict[str, dict[str, float]] = {}
    kernels: dict[bool, float] = {}
    for device, is_iid, is_quantized in product((torch.device("cpu"), gpu), (True, False), (False, True)):
        costs = exchange_costs(device, is_quantized=is_quantized, is_iid=is_iid)
        row = rates.setdefault(f"{'GPU' if device == gpu else 'CPU'}, {'IID' if is_iid else 'non-IID'}", {})
        row |= {f"{part}_{'quantized' if is_quantized else 'fp32'}": round(costs[part]["thread"], 2) for part in costs}
        kernels[is_iid] = sum(
            each["kernels"] for each in costs.values()
        )  # the last one is that of a quantized slice on a GPU
    COSTS.write_text(json.dumps(rates, indent=1) + "\n")
    lines = [f"| ns per element, {time.strftime('%Y-%m-%d')} | encode fp32 | mix fp32 | encode 2 bits | mix 2 bits |"]
    lines += [
        "|---|--:|--:|--:|--:|",
        *(f"| {name} | {' | '.join(f'{x:.1f}' for x in row.values())} |" for name, row in rates.items()),
    ]
    lines += [
        "",
        f"| {SETTING.title}, steps of {SETTING.step_seconds} s | steps to exchange the model | extra time of a step |",
        "|---|--:|--:|",
    ]
    step_bytes = extra_step_bytes(gpu)
    for (title, peers), is_iid in product((("one neighbour", 2), ("a ring", 4)), (True, False)):
        steps, extra = simulate(peers, kernels[is_iid], step_bytes, is_iid=is_iid)
        lines.append(f"| {title}, {'IID' if is_iid else 'non-IID'} | {steps:.1f} | {100 * extra:.0f} % |")
    print(text := "\n".join(lines))
    if given.insert:
        insert("mixing costs", text)


if __name__ == "__main__":
    main()
