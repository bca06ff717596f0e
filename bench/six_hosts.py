"""Train a CNN on six hosts with one slow device, one slow link and two kills: D-PSGD and MATCHA, blocking and non-blocking.

    python bench/six_hosts.py            # execute the runs that the result file lacks, then print the table; up to seven minutes
    python bench/six_hosts.py --insert   # also write the table and the picture into the docs

The curves show the test loss of the mean of the live peers' models. Times count from the end of the first step, because six starts on one
computer delay each other. It needs root, and the Debian packages iproute2 and dataset-fashion-mnist. The host should be otherwise idle.
"""

from __future__ import annotations

import argparse
import math
import re
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from subprocess import Popen, TimeoutExpired

import matplotlib
import torch
from matplotlib.figure import Figure
from support import slow_links
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, ROOT, Result, Run, commands, kill, start

sys.path.append(str(HERE / "workloads"))  # the script imports the files beside it
from workloads.cnn import load, make_network, normalize

HOSTS, SLOWNESS, SLOW_PEER, MBIT = 6, 4, 3, 5
#: The time of each kill, by peer. The two are not neighbours, so their loss cuts the ring into two parts.
KILLS = {1: 10.0, 4: 18.0}
START_SECONDS, EVERY_SECONDS, TARGETS = 120.0, 2, (1.5, 1.0, 0.7)
#: Each run with its colour and the style of its line.
RUNS = {
    Run("one machine", "cnn.py", "alone"): ("#5c6470", "-"),
    **{
        Run(
            f"{name}, {kind}",
            "cnn.py",
            "slow links",
            HOSTS,
            options=f"--peers {HOSTS} --algorithm {algorithm} --closing {closing}",
        ): (color, style)
        for name, algorithm, color in (("D-PSGD", "dpsgd", "#0072b2"), ("MATCHA", "matcha", "#d55e00"))
        for kind, closing, style in (("blocking", "barrier", "--"), ("non-blocking", "first", "-"))
    },
}


@dataclass(slots=True)
class Host:
    """A command with its own folder. Times are on the clock of the files' modification times."""

    prefix: list[str]
    folder: Path
    process: Popen[bytes]
    killed_at: float = math.inf

    @property
    def errors(self) -> str:
        return (self.folder / "0.err").read_text()

    @property
    def peer(self) -> int | None:
        """The host's position in the ring, which depends on the order of joining."""
        return int(found[1]) if (found := re.search(r"as peer (\d+)", self.errors)) else None

    def snapshots(self) -> list[tuple[float, Path]]:
        return sorted((path.stat().st_mtime, path) for path in self.folder.glob("*.pt"))


def start_hosts(run: Run, arguments: Sequence[str], stack: ExitStack) -> list[Host]:
    """Start the commands of a run. The first host of a cluster has the slow device, and becomes peer 0."""
    home, secret, hosts = Path(stack.enter_context(tempfile.TemporaryDirectory())), secrets.token_hex(16), []
    command = commands(run, [str(HERE / "workloads" / run.script), *arguments], f"{slow_links.address(0)}:7000")[0]
    for number, prefix in enumerate(stack.enter_context(slow_links.hosts(run.machines, 0))):
        (folder := home / str(number)).mkdir()
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secret)
        slowness = SLOWNESS if number == 0 and run.machines > 1 else 1
        hosts.append(Host(prefix, folder, start([*prefix, *command, f"--slowness={slowness}"], run, folder, 0)))
        stack.callback(kill, hosts[-1].process)
    return hosts


def wait_for_first_step(hosts: Sequence[Host]) -> float:
    """Return the end of the first step. Slow down the link of SLOW_PEER as soon as that peer is known."""
    deadline, has_limit = time.monotonic() + START_SECONDS, len(hosts) == 1
    while time.monotonic() < deadline and all(host.process.poll() is None for host in hosts):
        if not has_limit and (slow := next((host for host in hosts if host.peer == SLOW_PEER), None)):
            slow_links.limit(slow.prefix, MBIT)
            has_limit = True
        if has_limit and (times := [at for host in hosts for at, _ in host.snapshots()]):
            return min(times)
        time.sleep(0.1)
    raise SystemExit("the training did not start:\n" + "\n".join(host.errors[-1000:] for host in hosts))


def measure(run: Run, given: argparse.Namespace) -> Result:
    """Return `curve`: [seconds, loss], `steps`: those of the leading peer, and `codes`: the survivors' exit codes, None if stopped."""
    with ExitStack() as stack:
        launched = time.time()
        hosts = start_hosts(run, [f"--steps={given.steps}", f"--optimizer={given.optimizer}"], stack)
        began = wait_for_first_step(hosts)
        for peer, seconds in KILLS.items() if run.machines > 1 else ():
            time.sleep(max(began + seconds - time.time(), 0.0))
            (victim,) = (host for host in hosts if host.peer == peer)
            kill(victim.process)
            victim.killed_at = time.time()
        survivors = [host for host in hosts if host.killed_at == math.inf]
        with suppress(TimeoutExpired):
            for host in survivors:
                host.process.wait(began + given.seconds - time.time())
        seconds, codes = time.time() - began, [host.process.poll() for host in survivors]
        given.logs.mkdir(parents=True, exist_ok=True)
        for host in hosts:
            kill(host.process)
            shutil.copy(host.folder / "0.err", given.logs / f"{run.name}, peer {host.peer or 0}.log")
        models = [vector(path) for host in survivors if (path := host.folder / "model.pt").exists()]
        return {
            "date": time.strftime("%Y-%m-%d"),
            "startup_seconds": round(began - launched, 1),
            "codes": codes,
            "final_models": len({model.numpy().tobytes() for model in models}),
            "steps": max(
                int(path.stem.removeprefix("step-")) for host in hosts for path in host.folder.glob("step-*.pt")
            ),
            "curve": evaluate(hosts, began, seconds),
        }


def vector(path: Path) -> torch.Tensor:
    return torch.nn.utils.parameters_to_vector(torch.load(path).values())


@torch.no_grad()
def evaluate(hosts: Sequence[Host], began: float, seconds: float) -> list[tuple[float, float]]:
    (images, labels), network, curve = load("t10k").tensors, make_network(), []
    batches, saved = torch.split(normalize(images), 250), [(host, host.snapshots()) for host in hosts]
    for at in (*range(0, int(seconds), EVERY_SECONDS), seconds):
        now = began + at
        paths = ([path for saved_at, path in files if saved_at <= now] for host, files in saved if now < host.killed_at)
        mean = torch.stack([vector(each[-1]) for each in paths if each]).mean(0)
        torch.nn.utils.vector_to_parameters(mean, network.parameters())
        loss = torch.nn.functional.cross_entropy(torch.cat([*map(network, batches)]), labels).item()
        curve.append((round(at, 1), round(loss, 4)))
    return curve


def time_to(target: float, curve: Sequence[Sequence[float]]) -> str:
    for (before, higher), (at, loss) in pairwise(curve):
        if loss <= target < higher:
            return f"{before + (at - before) * (higher - target) / (higher - loss):.0f} s"
    return "not reached"


def end_of(result: Result) -> str:
    seconds, count = result["curve"][-1][0], result["final_models"]
    if any(result["codes"]):
        return f"failed with exit code {max(filter(None, result['codes']))}"
    if None in result["codes"]:
        return f"stopped at {seconds:.0f} s"
    return f"{'one model' if count == 1 else f'{count} different models'} after {seconds:.0f} s"


def table(results: Mapping[str, Result]) -> str:
    date = max(each["date"] for each in results.values())
    head = [f"one run each, {date}", "steps", *(f"to loss {target}" for target in TARGETS), "last test loss", "end"]
    lines = [f"| {' | '.join(head)} |", "|---|" + "--:|" * (len(head) - 1)]
    for name, result in results.items():
        times = " | ".join(time_to(target, result["curve"]) for target in TARGETS)
        lines.append(f"| {name} | {result['steps']} | {times} | {result['curve'][-1][1]:.3f} | {end_of(result)} |")
    return "\n".join(lines)


def draw(results: Mapping[str, Result], path: Path) -> None:
    with matplotlib.rc_context({"svg.hashsalt": "0", "axes.spines.top": False, "axes.spines.right": False}):
        figure = Figure((8, 3.8), layout="constrained")
        axes = figure.add_subplot(
            xlabel="seconds since the first step", ylabel="test loss of the mean model", xmargin=0.01
        )
        for run, (color, style) in RUNS.items():
            if result := results.get(run.name):
                (seconds, losses), end = zip(*result["curve"], strict=True), "o" if {*result["codes"]} == {0} else ""
                axes.plot(seconds, losses, style, color=color, lw=2, label=run.name, marker=end, markevery=[-1])
        for peer, at in KILLS.items():
            axes.axvline(at, color="#1b1f24", lw=0.7, ls=":")
            axes.text(at, 1.01, f"peer {peer} killed", ha="center", transform=axes.get_xaxis_transform())
        axes.legend(frameon=False, loc="upper right")
        figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "results" / "six_hosts.json", help="use a new file to measure again"
    )
    parser.add_argument(
        "--logs", type=Path, default=ROOT / "build" / "six-hosts", help="folder for the peers' messages"
    )
    parser.add_argument("--only", nargs="+", choices=[run.name for run in RUNS], help="execute only these runs")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=45.0, help="stop a run this long after its first step")
    parser.add_argument("--optimizer", choices=("sgd", "adamw"), default="sgd")
    parser.add_argument("--insert", action="store_true")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    file = ResultFile(given.out, {name: getattr(given, name) for name in ("steps", "seconds", "optimizer")})
    for run in RUNS:
        if run.name not in file.runs and (not given.only or run.name in given.only):
            if not slow_links.is_possible():
                raise SystemExit("this benchmark needs root and the Debian package iproute2")
            file.add(run.name, measure(run, given))
            print(f"{run.name}: {end_of(file.runs[run.name])}", flush=True)
    results = {run.name: file.runs[run.name] for run in RUNS if run.name in file.runs}
    print(table(results))
    if given.insert:
        draw(results, ROOT / "docs" / "images" / "six-hosts.svg")
        picture = "![Test loss over time for one machine, D-PSGD and MATCHA](../images/six-hosts.svg)"
        insert("six hosts", f"{picture}\n\n{table(results)}")


if __name__ == "__main__":
    main()
