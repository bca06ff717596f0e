"""Train a script on four hosts with a fault every 15 s, kill all peers twice, and compare the result with plain `python`.

    python bench/soak_script.py [--steps 1500] [--every 15] [--seed 0] [--only-faults]

A fault kills a peer, which restarts at once, or pauses it or drops its packets for 1 to 10 s. Each host is a network namespace with its own
folder, and always runs the same command. A real Prometheus evaluates the alerts. The run takes about ten minutes, and the one without
faults eight. This needs root, and the Debian packages iproute2 and prometheus.

The exit code is 1 if a peer fails or gets a different result, or if an alert fires after the end.
"""

import argparse
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from support import slow_links
from support.prometheus_server import prometheus

from grapevine.security.keyring import new_keyring
from grapevine.security.secret import VARIABLE

HERE: Final = Path(__file__).resolve().parent
SCRIPT: Final = str(HERE / "workloads" / "steady.py")
NUM_MACHINES, STEP_SECONDS, METRICS_PORT = 4, 0.8, 9100
#: The largest difference of a weight or a loss that counts as rounding.
TOLERANCE: Final = 1e-4
#: Alerts need this many seconds after the end until they fire.
AFTER_SECONDS: Final = 80.0


class Machine:
    """An emulated host that runs one peer.

    Args:
        host: The command prefix that enters its network namespace.
        command: The training command, which is the same on all hosts.

    Attributes:
        busy_until: When its current fault ends.
    """

    def __init__(self, host: Sequence[str], command: Sequence[str], folder: Path) -> None:
        self.folder, self.busy_until = folder, 0.0
        self._host, self._command = host, command
        self._recover: Callable[[], object] = lambda: None
        folder.mkdir(parents=True)
        self.start()

    def start(self) -> None:
        with (self.folder.with_suffix(".log")).open("ab") as log:
            words = [*self._host, *self._command]
            self.process = subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log, start_new_session=True)

    @property
    def output(self) -> str:
        return self.folder.with_suffix(".log").read_text()

    def send(self, sign: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, sign)

    def kill(self) -> None:
        self.send(signal.SIGKILL)
        self.process.wait()

    def _route(self, verb: str) -> None:
        """Add or delete bogus ARP entries that silently drop this host's outgoing packets."""
        for number in range(NUM_MACHINES):
            neighbor = [slow_links.address(number), "dev", slow_links.INTERFACE]
            nowhere = ["lladdr", "02:00:00:00:00:99"] if verb == "replace" else []
            subprocess.run([*self._host, "ip", "neighbor", verb, *neighbor, *nowhere], check=True, timeout=30)

    def suffer(self, fault: str, seconds: float) -> None:
        if fault == "kill":
            self.kill()
            self.start()
            return
        self.busy_until = time.monotonic() + seconds
        if fault == "pause":
            self.send(signal.SIGSTOP)
            self._recover = partial(self.send, signal.SIGCONT)
        else:
            self._route("replace")
            self._recover = partial(self._route, "delete")

    def recover_if_due(self) -> None:
        if time.monotonic() >= self.busy_until:
            self._recover, recover = lambda: None, self._recover
            recover()


def names(series: Sequence[dict[str, Any]]) -> list[str]:
    """Return the names of the alerts in the result of a query."""
    return sorted({each["metric"].get("alertname", "") for each in series})


def train(
    hosts: Sequence[Sequence[str]], folder: Path, steps: int, every: float, seed: int
) -> tuple[float, list[Machine]]:
    """Train with a fault every `every` seconds (0 disables faults). Return the elapsed seconds and the hosts."""
    command = [sys.executable, "-m", "grapevine", "run", "--join", f"{slow_links.address(0)}:7000", "--full-precision"]
    command += ["--checkpoint", "saved", "--metrics-port", str(METRICS_PORT), SCRIPT, str(steps), str(STEP_SECONDS)]
    chance, counts, began = random.Random(seed), Counter[str](), time.monotonic()
    with ExitStack() as running:
        machines = [Machine(host, command, folder / str(number)) for number, host in enumerate(hosts)]
        for machine in machines:
            running.callback(machine.kill)
        next_at, totals = began + every, [steps // 3, 2 * steps // 3]
        while any(each.process.poll() is None for each in machines):
            if (seconds := time.monotonic() - began) > 2 * steps * STEP_SECONDS + 300:
                raise SystemExit(f"no end after {seconds:.0f} s:\n{machines[0].output[-2000:]}")
            time.sleep(0.2)
            for machine in machines:
                machine.recover_if_due()
            step = max(map(int, re.findall(r"^step (\d+)", "".join(each.output for each in machines), re.M)), default=0)
            if not every or time.monotonic() < next_at or step > steps - 50:
                continue
            next_at, fault, victims = (
                next_at + every,
                chance.choice(("kill", "pause", "cut")),
                [chance.choice(machines)],
            )
            if totals and step >= totals[0]:
                totals, fault, victims = totals[1:], "kill all", machines
                for machine in machines:
                    machine.send(signal.SIGKILL)
            for machine in victims:
                if machine.process.poll() not in (None, -signal.SIGKILL):
                    raise SystemExit(f"peer {machine.folder.name} failed:\n{machine.output[-2000:]}")
                machine.suffer(fault.removesuffix(" all"), chance.uniform(1, min(10, every - 1)))
            counts[fault] += 1
            print(f"{seconds:4.0f} s  step {step:5}  {fault}", *(each.folder.name for each in victims), flush=True)
    print(f"{steps} steps in {time.monotonic() - began:.0f} s, faults: {dict(counts)}", flush=True)
    return time.monotonic() - began, machines


def difference(machine: Machine, expected: dict[str, torch.Tensor]) -> float:
    """Return the largest difference of a weight or a loss; infinite if the peer failed."""
    if machine.process.returncode or not (machine.folder / "result.pt").exists():
        print(f"peer {machine.folder.name} has exit code {machine.process.returncode}:\n{machine.output[-2000:]}")
        return torch.inf
    result = torch.load(machine.folder / "result.pt")
    return max(float((result[name] - value).abs().nan_to_num(torch.inf).max()) for name, value in expected.items())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--every", type=float, default=15.0, help="seconds between two faults")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only-faults", action="store_true", help="skip the run without faults")
    parser.add_argument("--keep", type=Path, help="a new folder for the output and the files of the peers")
    given, keyring = parser.parse_args(), new_keyring()
    os.environ |= {VARIABLE: keyring.secrets[0], "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as name, slow_links.hosts(NUM_MACHINES + 1, 1000) as (*hosts, watcher):
        (folder := given.keep or Path(name)).mkdir(exist_ok=True)
        subprocess.run([sys.executable, SCRIPT, str(given.steps), "0"], cwd=folder, check=True, capture_output=True)
        targets = [f"{slow_links.address(number)}:{METRICS_PORT}" for number in range(NUM_MACHINES)]
        with prometheus("127.0.0.1:9090", targets, keyring.read_tokens()[0], folder, every=5, host=watcher) as series:
            seconds, machines = train(hosts, folder / "faults", given.steps, given.every, given.seed)
            time.sleep(AFTER_SECONDS)
            assert series("last_over_time(grapevine_state[1h])"), "Prometheus has seen no peer"
            firing, fired = (
                names(series('ALERTS{alertstate="firing"}')),
                names(series('last_over_time(ALERTS{alertstate="firing"}[1h])')),
            )
        worst = max(difference(each, torch.load(folder / "result.pt")) for each in machines)
        print(
            f"largest difference to `python`: {worst:.1e}\nalerts during the run: {fired}\nalerts after it: {firing}",
            flush=True,
        )
        if not given.only_faults:
            without, _ = train(hosts, folder / "without", given.steps, 0, 0)
            print(f"with faults, the run takes {seconds / without:.2f} times as long")
    return int(worst > TOLERANCE or bool(firing))


if __name__ == "__main__":
    sys.exit(main())
