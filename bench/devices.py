"""Measure the steps of a script with large gradients, beside DDP: on two emulated hosts, or on the accelerators of this host.

    python bench/devices.py [--only NAME ...]    # links of 1 Gbit/s, and unthrottled links with --trusted-network
    python bench/devices.py --accelerator        # a real model on all accelerators of this host

All processes run on this host, which should be otherwise idle. The links need root and the package iproute2.
"""

import argparse
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import torch
from support import slow_links
from support.runs import Result, Run, execute

#: A table row: (case, Grapevine's result, baseline, speedup over the baseline).
Rows = Iterator[tuple[str, str, str, float | None]]


def measure(run: Run) -> Result:
    if (result := execute(run, is_quick=False)) is None:
        raise SystemExit(1)
    return result


def milliseconds(result: Result) -> str:
    return f"{1000 * result['step']:.0f} ms"


def against_ddp(case: str, run: Run) -> Rows:
    ddp, found = measure(replace(run, method="ddp, slow links" if run.has_slow_links else "ddp")), measure(run)
    yield case, milliseconds(found), f"DDP {milliseconds(ddp)}", ddp["step"] / found["step"]
    yield (
        "the same, whole command",
        f"{found['whole']:.0f} s",
        f"DDP {ddp['whole']:.0f} s",
        ddp["whole"] / found["whole"],
    )


def on_links() -> Rows:
    # If sharding is slower, it is retried in about steps 11 to 15. They must not determine the median.
    run = Run("", "layers.py --step-ms 2000 --steps 30", "slow links", 2, options="--full-precision", mbit=1000)
    yield from against_ddp("2 hosts, 1 Gbit/s, 25M parameters, 2 s alone", run)


def on_trusted_network(millions: int) -> Rows:
    script = f"layers.py --parameters {millions}000000 --step-ms {20 * millions} --steps 17 --warm-up 10"
    run = Run("", script, "slow links", 2, options="--trusted-network --full-precision", mbit=0)
    case = f"2 hosts, `--trusted-network`, unthrottled, {millions}M parameters, {millions / 50:g} s alone"
    yield from against_ddp(case, run)


def on_accelerators() -> Rows:
    if not (count := torch.accelerator.device_count()):
        raise SystemExit("torch finds no accelerator")
    run = Run("", "layers.py --device accelerator --batch 8192 --steps 60 --warm-up 20", machines=count)
    yield from against_ddp(f"{count} accelerators, 25 linear layers with 25M parameters, batches of 8192", run)
    alone = measure(replace(run, method="alone"))
    yield "the same on one of them, with plain `python`", "", milliseconds(alone), None


CASES: dict[str, Callable[[], Rows]] = {
    "links": on_links,
    "trusted-25m": partial(on_trusted_network, 25),
    "trusted-100m": partial(on_trusted_network, 100),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(CASES), default=list(CASES), metavar="NAME")
    parser.add_argument("--accelerator", action="store_true")
    given = parser.parse_args()
    if not (given.accelerator or slow_links.is_possible()):
        raise SystemExit("emulated links need root and the package iproute2")
    print(
        f"| step time, {time.strftime('%Y-%m-%d')} | Grapevine | reference | speedup |", "|---|--:|--:|--:|", sep="\n"
    )
    for rows in [on_accelerators] if given.accelerator else [CASES[name] for name in given.only]:
        for case, own, reference, ratio in rows():
            print(f"| {case} | {own} | {reference} | {'' if ratio is None else f'{ratio:.2f}'} |", flush=True)


if __name__ == "__main__":
    main()
