"""Ports examples/sites.py to Flower's FedAvg, with as few changed lines as possible: its training loop yields after each round.

Flower pins other versions of grpcio and protobuf than Grapevine, so it is installed into a separate folder."""

import difflib
import subprocess
import sys
import textwrap
from pathlib import Path

VERSION = "1.42.0"
PACKAGES = Path(__file__).resolve().parents[2] / "build" / f"flower-{VERSION}"
#: The prefix of commands that use Flower. It disables Flower's telemetry.
ENVIRONMENT = [
    "env",
    f"PYTHONPATH={PACKAGES}",
    "FLWR_HOME=.",
    "FLWR_TELEMETRY_ENABLED=0",
    "FLWR_DISABLE_UPDATE_CHECK=1",
]

SERVER = """
import flwr
strategy = flwr.server.strategy.FedAvg(min_fit_clients={sites}, min_evaluate_clients={sites}, min_available_clients={sites})
flwr.server.start_server(server_address="{address}", config=flwr.server.ServerConfig({rounds}), strategy=strategy)
"""
CLIENT = """
import flwr
def training():
{loop}
class Site(flwr.client.NumPyClient):
    def get_parameters(self, config):
        return [each.numpy() for each in model.state_dict().values()]
    def fit(self, parameters, config):
        self.evaluate(parameters, config)
        next(rounds)
        return self.get_parameters(config), {weight}, {{}}
    def evaluate(self, parameters, config):
        model.load_state_dict(dict(zip(model.state_dict(), map(torch.tensor, parameters))))
        return 0.0, 1, {{}}
rounds = training()
flwr.client.start_client(server_address="{address}", client=Site().to_client())
next(rounds, None)
"""
STEP = "        schedule.step()\n"


def install() -> None:
    if not (PACKAGES / "flwr").is_dir():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        subprocess.run([*pip, "--target", str(PACKAGES), f"flwr=={VERSION}"], check=True, timeout=600)


def client(example: str, address: str, rounds: int, weight: str) -> str:
    """Return the Flower client script of a site.

    Args:
        rounds: Rounds per epoch, at most the number of batches.
        weight: A Python expression for the site's weight in the average.
    """
    loop = example[example.index("for epoch in") :].partition("\n\n")[0]
    ending = f"        if schedule.last_epoch * {rounds} % len(loader) < {rounds}:\n            yield\n"
    before, after = loop.split(STEP)
    yielding = textwrap.indent(before + STEP + ("    yield\n" if rounds == 1 else ending) + after, "    ")
    return example.replace(loop, CLIENT.format(loop=yielding, weight=weight, address=address))


def changed_lines(before: str, after: str) -> int:
    """Return how many lines a diff adds, removes or replaces. Indentation and empty lines do not count."""
    old, new = ([line.strip() for line in text.splitlines() if line.strip()] for text in (before, after))
    changes = difflib.SequenceMatcher(None, old, new).get_opcodes()
    return sum(max(i2 - i1, j2 - j1) for kind, i1, i2, j1, j2 in changes if kind != "equal")
