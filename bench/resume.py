"""Measure a resume from a checkpoint: 25M parameters in 161 tensors, AdamW, one thread. The goal is at most 2 ms per skipped step.

    python bench/resume.py                                    # step 20,000, 75 ms of loading per batch; four minutes
    python bench/resume.py --steps 2000 --loading 0 --extras clip scaler keep-grads

Real steps would take hours. So the run that produces the checkpoint takes a shortcut after five steps: its model computes only the last
layer, and its dataset does not sleep. It is an ordinary `grapevine run --checkpoint`, whose log has the entries of a real run, and whose
state has the full size. The measured command takes no shortcut, so it pays in full for each step or batch that it does not skip.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SCRIPT = str(Path(__file__).resolve().parent / "workloads" / "resumed.py")
CHECKPOINT_SECONDS = 15
#: The exit code of the script after it has produced the checkpoint.
INTERRUPTED = 77


def run(words: list[str], folder: Path, *, pause: int = 0, resumes_at: int = 0) -> float:
    """Run Python with the arguments `words`, and return the elapsed seconds. `pause` sets the environment variable PAUSE."""
    variables = os.environ | {"OMP_NUM_THREADS": "1", "PAUSE": str(pause)}
    began, output = time.monotonic(), ""
    with subprocess.Popen(
        [sys.executable, *words], cwd=folder, env=variables, stderr=subprocess.PIPE, text=True
    ) as process:
        for line in process.stderr or ():
            output += line
            if (found := re.search(r"this peer fast-forwarded to step (\d+)", line)) and int(found[1]) != resumes_at:
                process.terminate()
    if resumes_at and f"this peer fast-forwarded to step {resumes_at} and" not in output:
        raise SystemExit(f"the script did not resume at step {resumes_at}; the machine may be too busy:\n{output}")
    if process.returncode != (INTERRUPTED if pause else 0):
        raise SystemExit(f"exit code {process.returncode}:\n{output}")
    return time.monotonic() - began


def milliseconds(folder: Path, last: int) -> tuple[float, float]:
    """Return the mean (wall-clock time, CPU time of the script) of the steps from the second one to this one."""
    clocks = json.loads((folder / "clocks.json").read_text())
    wall, cpu = (1000 * (clocks[last - 1][each] - clocks[0][each]) / (last - 1) for each in (0, 1))
    return wall, cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=20_000, help="the step of the checkpoint")
    parser.add_argument("--loading", type=float, default=75.0, help="milliseconds to load a batch")
    parser.add_argument(
        "--extras",
        nargs="*",
        default=[],
        choices=["clip", "scaler", "keep-grads"],
        help="add clip_grad_norm_, a GradScaler, or zero_grad(set_to_none=False)",
    )
    options = parser.parse_args()
    if options.steps < 10 or options.loading < 0:
        parser.error("--steps must be at least 10, and --loading at least 0")
    steps, rest = options.steps, [str(options.loading), *options.extras]
    grapevine = ["-m", "grapevine", "run", "--metrics-port", "-1", "--checkpoint", "saved"]
    script = [SCRIPT, str(steps), *rest]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        whole = run([SCRIPT, "0", *rest], folder)
        wall, cpu = milliseconds(folder, 5)
        print(f"python: {wall:.0f} ms per step (CPU {cpu:.0f} ms); whole command with 5 steps {whole:.1f} s")
        print(f"python: {steps} steps would take {steps * wall / 1000:.0f} s (calculated)", flush=True)
        run([*grapevine, "--checkpoint-every", str(CHECKPOINT_SECONDS), *script], folder, pause=CHECKPOINT_SECONDS + 10)
        whole = run([*grapevine, *script], folder, resumes_at=steps)
        wall, cpu = milliseconds(folder, steps - 1)  # the last one loads the state
        print(f"resume: {wall:.2f} ms per skipped step (CPU of the script {cpu:.2f} ms)")
        print(f"resume: whole command with {steps} skipped and 5 real steps {whole:.1f} s")


if __name__ == "__main__":
    main()
