"""Measures the CPU time that a script's daemon needs for a gossip round, in ms per step, peer and MB of the model (Linux).

    python bench/round_cost.py [--megabytes 100] [further options of `grapevine run`, such as --no-mix-gradients]

Two local D-PSGD peers train a linear layer with AdamW. The script sleeps in each step, as if it waited for a GPU. Its own CPU time does
not count, and neither does the start of the run.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

PEERS, WARM_UP_STEPS, MAX_SECONDS = 2, 4, 900
SCRIPT = """
import os, sys, time, torch

megabytes, step_seconds, warm_up, steps = map(float, sys.argv[1:])
torch.manual_seed(0)
model = torch.nn.Linear(1000, round(250 * megabytes), bias=False)
optimizer, marks = torch.optim.AdamW(model.parameters(), 1e-4, fused=True), []
daemon_clock = ~os.getppid() << 3 | 2  # as in clock_getcpuclockid(3)
for x in torch.utils.data.DataLoader(torch.randn(8 * int(warm_up + steps + 1), 1000), 8):
    time.sleep(step_seconds)
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    marks.append(time.clock_gettime(daemon_clock))
print("SECONDS", (marks[-1] - marks[int(warm_up)]) / steps)
"""


def daemon_seconds(megabytes: float, step_seconds: float, steps: int, options: list[str]) -> float:
    """Return the CPU seconds per step of the process that runs the daemons of all local peers."""
    run = [sys.executable, "-m", "grapevine", "run", "--local", str(PEERS), "--algorithm", "dpsgd", *options]
    command = [*run, "train.py", *map(str, (megabytes, step_seconds, WARM_UP_STEPS, steps))]
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=MAX_SECONDS)
    if done.returncode or "SECONDS" not in done.stdout:
        sys.exit(f"no result from {' '.join(command)}:\n{done.stdout}{done.stderr}")
    return float(done.stdout.partition("SECONDS")[2].split()[0])


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--megabytes", type=float, default=16.0, help="the size of the model")
    parser.add_argument("--step-seconds", type=float, default=0.6, help="how long the script sleeps in each step")
    parser.add_argument("--steps", type=int, default=16, help="the number of measured steps")
    given, options = parser.parse_known_args(arguments)
    seconds = daemon_seconds(given.megabytes, given.step_seconds, given.steps, options)
    print(f"{1000 * seconds / PEERS / given.megabytes:.2f} ms of CPU per step, peer and MB")


if __name__ == "__main__":
    main()
