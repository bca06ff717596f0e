"""Measure the data for a plot in comparisons.md: the loss over time on slow links, with a straggler and a killed peer.

    python bench/loss_over_time.py            # execute the runs that the result file lacks, then print the table; 13 minutes
    python bench/loss_over_time.py --insert   # also write the table and the picture into the docs

DDP gets the best case of a restart: it begins at the moment of the kill, on the remaining peers, from the last checkpoint.
It needs root, and the Debian packages iproute2 and dataset-fashion-mnist. The host should be otherwise idle.
"""

import argparse
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from subprocess import Popen, TimeoutExpired

import matplotlib
import torch
from matplotlib.figure import Figure
from support import slow_links
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, ROOT, Result, Run, commands, kill, started
from workloads.dense import Device, make_network, read

STEPS, KILLED_AT, MAX_SECONDS = 240, 50.0, 200.0
SCRIPT = f"snapshots.py --steps {STEPS}"
DDP = Run("DDP", f"{SCRIPT} --straggler 1", "ddp, slow links", 4)
#: Each run with its colour and the style of its line. The first one is the reference.
RUNS = {
    Run("one machine", SCRIPT, "alone"): ("#5c6470", "-"),
    DDP: ("#d55e00", "-"),
    replace(DDP, name="DDP with PowerSGD", script=f"{DDP.script} --power-rank 16"): ("#e69f00", "-"),
    replace(DDP, name="the same without the straggler", script=f"{SCRIPT} --power-rank 16", machines=3): (
        "#e69f00",
        ":",
    ),
    Run("Grapevine --compress", f"{DDP.script} --machine {{peer}}", "slow links", 4, options="--compress"): (
        "#0072b2",
        "-",
    ),
}


def measure(run: Run) -> Result:
    """Return `curve`: [step, seconds, loss] of each snapshot, and `whole`: the seconds of the command, or None if it was stopped."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secrets.token_hex(16))
        hosts = stack.enter_context(slow_links.hosts(run.machines, run.mbit))
        script, *arguments = run.script.split()

        def start(count: int) -> list[Popen[bytes]]:
            words, address = [str(HERE / "workloads" / script), *arguments], f"{slow_links.address(0)}:{7000 + count}"
            pairs = zip(hosts, commands(replace(run, machines=count), words, address), strict=False)
            return stack.enter_context(started([[*host, *command] for host, command in pairs], run, folder))

        began, machines, whole = time.monotonic(), start(run.machines), None
        if run.machines > 1:
            time.sleep(KILLED_AT)
            kill(machines.pop())
        if run.method == DDP.method:
            for machine in machines:
                kill(machine)
            machines = start(len(machines))
        with suppress(TimeoutExpired):
            for number, machine in enumerate(machines):
                if machine.wait(began + MAX_SECONDS - time.monotonic()):
                    raise SystemExit(f"{run.name} failed:\n{(folder / f'{number}.err').read_text()[-2000:]}")
            whole = round(time.monotonic() - began, 1)
        for machine in machines:
            kill(machine)
        return {"whole": whole, "date": time.strftime("%Y-%m-%d"), "curve": evaluate(folder, began)}


@torch.no_grad()
def evaluate(folder: Path, began: float) -> list[tuple[int, float, float]]:
    images = read("t10k-images-idx3-ubyte.gz", 16).view(-1, 784) / 255 - 0.29
    labels, network, curve = read("t10k-labels-idx1-ubyte.gz", 8).long(), make_network(Device(1)), []
    for path in folder.glob("step-*.pt"):
        saved_at, weights = torch.load(path)
        network.load_state_dict(weights)
        loss = torch.nn.functional.cross_entropy(network(images), labels).item()
        curve.append((int(path.stem.removeprefix("step-")), round(saved_at - began, 1), round(loss, 4)))
    return sorted(curve)


def table(results: Mapping[str, Result]) -> str:
    date, alone = max(each["date"] for each in results.values()), results["one machine"]["whole"]
    lines = [f"| one run each, {date} | steps | whole command | speedup | test loss |", "|---|--:|--:|--:|--:|"]
    for run in RUNS:
        whole, (steps, _, loss) = results[run.name]["whole"], results[run.name]["curve"][-1]
        cells = f"{whole:.0f} s | {alone / whole:.2f}" if whole else f"stopped at {MAX_SECONDS:.0f} s | –"
        lines.append(f"| {run.name} | {steps} | {cells} | {loss:.4f} |")
    return "\n".join(lines)


def draw(results: Mapping[str, Result], path: Path) -> None:
    with matplotlib.rc_context({"svg.hashsalt": "0", "axes.spines.top": False, "axes.spines.right": False}):
        figure = Figure((8, 3.8), layout="constrained")
        axes = figure.add_subplot(xlabel="seconds since the command", ylabel="test loss", xlim=(0, MAX_SECONDS))
        for run, (color, style) in RUNS.items():
            whole, (_, seconds, losses) = results[run.name]["whole"], zip(*results[run.name]["curve"], strict=True)
            label = f"{run.name}: {f'{whole:.0f} s' if whole else 'unfinished'}"
            end = "o" if whole else ""
            axes.plot(seconds, losses, style, color=color, lw=2, label=label, marker=end, markevery=[-1])
        axes.set_ylim(top=1.0)
        axes.axvline(KILLED_AT, color="#1b1f24", lw=0.7, ls="--")
        axes.text(KILLED_AT, 1.01, "a machine is killed", ha="center", transform=axes.get_xaxis_transform())
        axes.legend(frameon=False, loc="upper right")
        figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "results" / "loss_over_time.json", help="use a new file to measure again"
    )
    parser.add_argument("--insert", action="store_true")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    file = ResultFile(given.out, {"steps": STEPS, "killed_at": KILLED_AT})
    for run in RUNS:
        if run.name not in file.runs:
            if not slow_links.is_possible():
                raise SystemExit("this benchmark needs root and the Debian package iproute2")
            file.add(run.name, measure(run))
    print(table(file.runs))
    if given.insert:
        insert("loss over time", table(file.runs))
        draw(file.runs, ROOT / "docs" / "images" / "loss-over-time.svg")


if __name__ == "__main__":
    main()
