"""Train a small GPT with the README's two commands, on one fast host and three slow ones, and then on the fast host alone.

    python bench/friends.py     # about five minutes, on an idle machine

The peers are real processes on the loopback interface, and their devices are emulated. workloads/streamed_gpt.py is the task. Both runs
have the same time limit, and no other option that changes the training.
"""

import argparse
import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

TASK = Path(__file__).parent / "workloads" / "streamed_gpt.py"
#: The emulated time of a sample on the fast host, and how many times longer the friends need.
SAMPLE_SECONDS, SLOWDOWN = 0.02, 4


def start(folder: Path, words: list[str], sample_seconds: float) -> subprocess.Popen[bytes]:
    folder.mkdir()
    shutil.copy(TASK, folder / "job.py")
    command = [sys.executable, "-m", "grapevine", *words, "--task", "job.py", "--report", "report.json"]
    own = {"SAMPLE_SECONDS": str(sample_seconds), "OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(folder)}
    with (folder / "log").open("w") as log:
        return subprocess.Popen(command, cwd=folder, env=os.environ | own, stdout=log, stderr=log)


def train(root: Path, num_friends: int, seconds: float) -> list[dict[str, Any]]:
    """Return the report of each host."""
    root.mkdir(parents=True)
    (secret := root / "secret").touch(0o600)
    secret.write_text(secrets.token_hex(32))
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    common = ["--secret-file", str(secret), "--metrics-port", "-1"]
    folders = [root / f"host{number}" for number in range(1 + num_friends)]
    opening = ["peer", "--address", address, "--max-seconds", str(seconds), *common]
    hosts = [start(folders[0], opening, SAMPLE_SECONDS)]
    try:
        hosts += [start(folder, ["join", address, *common], SLOWDOWN * SAMPLE_SECONDS) for folder in folders[1:]]
        for host, folder in zip(hosts, folders, strict=True):
            if host.wait(seconds + 180):
                raise SystemExit((folder / "log").read_text())
    finally:
        for host in hosts:
            host.kill()
            host.wait()
    return [json.loads((folder / "report.json").read_text()) for folder in folders]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--keep", type=Path, help="a new folder for the logs and the reports")
    given = parser.parse_args()
    print("| hosts | held-out loss | rounds | samples of each host | factor of the rate |\n|---|--:|--:|---|--:|")
    with tempfile.TemporaryDirectory() as folder:
        for name, num_friends in (("one fast and three slow", 3), ("the fast one alone", 0)):
            reports = train((given.keep or Path(folder)).resolve() / str(num_friends), num_friends, given.seconds)
            first, samples = reports[0], ", ".join(str(report["samples"]) for report in reports)
            factor = first["mean_learning_rate_scale"]
            print(f"| {name} | {first['test_loss']:.3f} | {first['rounds']} | {samples} | {factor:.2f} |", flush=True)


if __name__ == "__main__":
    main()
