"""Measure the all-reduce of large gradients: on an emulated accelerator, on the CPU, between hosts, and over gRPC alone.

    python bench/devices.py [--only NAME ...] [--insert]    # each case beside its reference; about eight minutes
    python bench/devices.py --only trusted-25m trusted-100m # --trusted-network; these cases run only on request
    python bench/devices.py --accelerator                   # a real model on all accelerators of this host, beside DDP

All processes run on this host, which should be otherwise idle. The links need root and the package iproute2.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import torch
from support import slow_links
from support.results_page import insert
from support.runs import Result, Run, execute

#: A table row: (case, Grapevine's result, baseline, speedup over the baseline).
Rows = Iterator[tuple[str, str, str, float | None]]
FAKE = "layers.py --device fake --parameters 1048000"


def measure(run: Run) -> Result:
    if (result := execute(run, is_quick=False)) is None:
        raise SystemExit(1)
    return result


def milliseconds(result: Result, name: str = "step") -> str:
    return f"{1000 * result[name]:.0f} ms"


def synchronisations() -> Rows:
    found = measure(Run("", f"{FAKE} --layers 100 --step-ms 1500 --steps 10 --warm-up 7", machines=2))
    if found["step"] >= 1.5:  # the minimum of a replicated step
        raise SystemExit(f"can't count the synchronisations, because the steps may be replicated: {found['reason']}")
    yield "fake device, 200 parameter tensors in 16 buckets", f"{found['syncs']:.0f} synchronisations", "", None


def overlap(machines: int) -> Rows:
    run = Run("", f"{FAKE} --layers 4 --step-ms {120 * machines} --copy-ms 60 --steps 40", machines=machines)
    alone, found = measure(replace(run, method="alone")), measure(run)
    case = f"fake device, {machines} processes, each with forward 40 ms, backward 80 ms, and copies of 60 ms"
    yield case, milliseconds(found), f"alone {milliseconds(alone)}", alone["step"] / found["step"]
    stopwatch = f"stopwatch {alone['all'] / found['all']:.2f}"
    yield "the same, speedup that Grapevine reports", f"{found['gain']:.1f}", stopwatch, None


def against_ddp(case: str, run: Run) -> Rows:
    ddp, found = measure(replace(run, method="ddp, slow links" if run.has_slow_links else "ddp")), measure(run)
    yield case, milliseconds(found), f"DDP {milliseconds(ddp)}", ddp["step"] / found["step"]
    yield (
        "the same, whole command",
        f"{found['whole']:.0f} s",
        f"DDP {ddp['whole']:.0f} s",
        ddp["whole"] / found["whole"],
    )


def on_cpu(millions: int) -> Rows:
    script = f"layers.py --parameters {millions}000000 --step-ms {20 * millions} --steps 16 --warm-up 7"
    return against_ddp(
        f"`--local 2`, CPU, {millions}M parameters, {millions / 50:g} s alone", Run("", script, machines=2)
    )


def on_links(seconds: int, options: str, precision: str) -> Rows:
    if slow_links.is_possible():
        # If sharding is slower, it is retried in about steps 11 to 15. They must not determine the median.
        run = Run("", f"layers.py --step-ms {seconds}000 --steps 30", "slow links", 2, options=options, mbit=1000)
        yield from against_ddp(f"2 hosts, 1 Gbit/s, 25M parameters, {seconds} s alone, {precision}", run)


def on_trusted_network(millions: int) -> Rows:
    script = f"layers.py --parameters {millions}000000 --step-ms {20 * millions} --steps 17 --warm-up 10"
    run = Run("", script, "slow links", 2, options="--trusted-network --full-precision", mbit=0)
    case = f"2 hosts, `--trusted-network`, unthrottled, {millions}M parameters, {millions / 50:g} s alone"
    if slow_links.is_possible():
        yield from against_ddp(case, run)


def transport() -> Rows:
    found = measure(Run("", "vector_sum.py", "ddp", 2))
    for case, name, reference in (
        ("all-reduce of 25M parameters over gRPC with TLS", "gloo", "gloo without TLS"),
        ("the same", "bare", "grpcio alone, without the reduction"),
    ):
        yield case, milliseconds(found, "grpc"), f"{reference} {milliseconds(found, name)}", found[name] / found["grpc"]


def on_accelerators() -> Rows:
    if not (count := torch.accelerator.device_count()):
        raise SystemExit("torch finds no accelerator")
    run = Run("", "layers.py --device accelerator --batch 8192 --steps 60 --warm-up 20", machines=count)
    yield from against_ddp(f"{count} accelerators, 25 linear layers with 25M parameters, batches of 8192", run)
    alone = measure(replace(run, method="alone"))
    yield "the same on one of them, with plain `python`", "", milliseconds(alone), None


CASES: dict[str, Callable[[], Rows]] = {
    "synchronisations": synchronisations,
    "overlap-4": partial(overlap, 4),
    "overlap-2": partial(overlap, 2),
    "cpu-25m": partial(on_cpu, 25),
    "cpu-100m": partial(on_cpu, 100),
    "links": partial(on_links, 2, "--full-precision", "full precision"),
    "links-8-bits": partial(on_links, 1, "", "int8 allowed"),
    "trusted-25m": partial(on_trusted_network, 25),
    "trusted-100m": partial(on_trusted_network, 100),
    "transport": transport,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    in_study = [name for name in CASES if not name.startswith("trusted")]
    parser.add_argument("--only", nargs="+", choices=list(CASES), default=in_study, metavar="NAME")
    parser.add_argument("--accelerator", action="store_true")
    parser.add_argument("--insert", action="store_true", help="also replace the table in the studies")
    given = parser.parse_args()
    lines = [f"| step time, {time.strftime('%Y-%m-%d')} | Grapevine | reference | speedup |", "|---|--:|--:|--:|"]
    print(*lines, sep="\n")
    for rows in [on_accelerators] if given.accelerator else [CASES[name] for name in given.only]:
        for case, own, reference, ratio in rows():
            lines.append(f"| {case} | {own} | {reference} | {'' if ratio is None else f'{ratio:.2f}'} |")
            print(lines[-1], flush=True)
    if given.insert:
        insert("devices", "\n".join(lines))


if __name__ == "__main__":
    main()
