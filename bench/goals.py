"""Measure the goals for speed and quality, and print the medians beside their baselines.

    python bench/goals.py                                   # execute the runs that the result file lacks, then print the tables
    python bench/goals.py --only race --repeats 1           # one case; a later command can add repetitions
    python bench/goals.py --only scripts --scripts FOLDER   # your own scripts: see own_scripts.py
    python bench/goals.py --repeats 0                       # only print the stored results

It needs root, and the Debian packages iproute2 and dataset-fashion-mnist. The host should be otherwise idle.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from statistics import StatisticsError

from support import own_scripts, slow_links
from support.goal_cases import CASES, STEADY, Case, Results, median, scripts_case
from support.result_file import ResultFile
from support.runs import HERE, Result, Run, execute, key

FIGURES = {"seconds": "{:.3g} s", "whole": "{:.1f} s", "loss": "{:.4f}"}


def results_of(run: Run, saved: Mapping[str, Result]) -> dict[str, Result]:
    return {name: result for name, result in saved.items() if name == key(run, result["repeat"])}


def row(name: str, results: Results) -> str:
    cells = [form.format(median(results, each)) if each in results[0] else "" for each, form in FIGURES.items()]
    parts = sorted(results, key=lambda each: each["whole"])[len(results) // 2]["parts"]
    return f"| {name} | {len(results)} | {' | '.join(cells)} | {parts} |"


def tables(cases: Mapping[str, Case], saved: Mapping[str, Result]) -> str:
    """Return the table of the goals and that of their runs, as Markdown."""
    goals = ["| case | goal | measured | met | date |", "|---|---|---|---|---|"]
    rows = ["| case | runs | time | whole command | loss | time breakdown |", "|---|--:|--:|--:|--:|---|"]
    for name, case in cases.items():
        results = [list(results_of(run, saved).values()) for run in case.runs]
        rows += [row(f"{name}, {run.name}", each) for run, each in zip(case.runs, results, strict=True) if each]
        try:
            text, is_met = case.judge(*results)
        except StatisticsError:
            goals.append(f"| {name} | {case.goal} | runs are missing | | |")
            continue
        date = max(result["date"] for each in results for result in each)
        goals.append(f"| {name} | {case.goal} | {text} | {'yes' if is_met else '**no**'} | {date} |")
    return "\n".join([*goals, "", *rows])


def selected(cases: Mapping[str, Case], given: argparse.Namespace) -> Iterator[tuple[int, str, Run]]:
    """Yield (repetition, case, run) for all runs that the options select."""
    for name in given.only:
        for run in cases[name].runs:
            if name == "scripts" and not (given.scripts and own_scripts.exists(run, given.scripts)):
                continue
            if any(word in run.name for word in given.rows) and (run.threads == 1 or given.two_threads):
                repeats = given.repeats if given.repeats is not None else 10 if run == STEADY else 3
                yield from ((repeat, name, run) for repeat in range(repeats))


def measure(name: str, run: Run, repeat: int, given: argparse.Namespace) -> Result | None:
    """Execute a run in network namespaces, because DDP listens on all addresses."""
    if not slow_links.is_possible():
        raise SystemExit("this benchmark needs root and the Debian package iproute2")
    run = replace(run, script=run.script.replace("{repeat}", str(repeat)))
    if run.has_slow_links:
        return execute(run, given.quick)
    with slow_links.hosts(1, run.mbit) as (host,):
        host += ["env", "GLOO_SOCKET_IFNAME=lo", "PET_LOCAL_ADDR=127.0.0.1"]
        if name == "scripts":
            result = own_scripts.execute(run, given.scripts, host)
            return result and {**result, "subfolder": run.script}
        return execute(run, given.quick, host=host)


def download(model: str) -> None:
    from huggingface_hub import snapshot_download

    snapshot_download(model, allow_patterns=["config.json", "model.safetensors", "*token*", "vocab.*", "merges.txt"])


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=[*CASES, "scripts"], default=[*CASES, "scripts"])
    parser.add_argument("--rows", nargs="+", default=[""], metavar="WORD", help="only runs whose name contains a WORD")
    parser.add_argument("--repeats", type=int, help="runs of each row; default: 3, and 10 of Grapevine in `steady`")
    parser.add_argument("--again", action="store_true", help="discard the stored runs of the selected rows")
    parser.add_argument("--scripts", type=Path, metavar="FOLDER", help="folder with one subfolder per script")
    parser.add_argument("--two-threads", action="store_true", help="also run your scripts alone with two threads")
    parser.add_argument("--out", type=Path, default=HERE / "results" / "goals.json")
    parser.add_argument("--quick", action="store_true", help="test the benchmark with few steps; store nothing")
    given = parser.parse_args()
    if given.scripts and not any(given.scripts.glob("*/command")):
        parser.error(f"no subfolder of {given.scripts} has a file `command`")
    return given


def main() -> None:
    given, num_failed = options(), 0
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    with tempfile.TemporaryDirectory() as folder:
        file = ResultFile(Path(folder, "quick.json") if given.quick else given.out, {})
        stored = {each["subfolder"] for each in file.runs.values() if "subfolder" in each}
        names = {each.parent.name for each in given.scripts.glob("*/command")} if given.scripts else stored
        cases = {**CASES, "scripts": scripts_case(sorted(names))}
        # The speed of a computer changes over minutes, so the repetitions of the rows are interleaved.
        wanted = sorted(selected(cases, given), key=lambda each: each[0])
        for old in {old for _, _, run in wanted if given.again for old in results_of(run, file.runs)}:
            del file.runs[old]
        for model in {cases[name].model for repeat, name, run in wanted if key(run, repeat) not in file.runs} - {""}:
            download(model)
        os.environ["HF_HUB_OFFLINE"] = "1"
        for repeat, name, run in wanted:
            if key(run, repeat) in file.runs:
                continue
            if result := measure(name, run, repeat, given):
                file.add(key(run, repeat), {**result, "repeat": repeat, "date": time.strftime("%Y-%m-%d")})
                print(row(f"{name}, {run.name}", [result]), result["reason"], file=sys.stderr, flush=True)
            else:
                num_failed += 1
    print(tables({name: cases[name] for name in given.only}, file.runs))
    if num_failed:
        raise SystemExit(f"{num_failed} runs failed and are missing from the tables")


if __name__ == "__main__":
    main()
