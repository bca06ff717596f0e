"""Tests scripts and tasks on hosts behind real NAT. The reference for scripts is plain Python."""

import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from support import slow_links

from grapevine.security.secret import new_secret
from grapevine.system.exit_codes import ExitCode
from tests.scripts.launch import nat
from tests.scripts.machines import PATIENCE_SECONDS, Machine, Start, machines

pytestmark = [
    pytest.mark.scripts,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not (slow_links.is_possible() and shutil.which("iptables")), reason="needs root, iproute2 and iptables"
    ),
]
SCRIPTS: Final = Path(__file__).parents[2] / "scripts" / "programs"
FIRST, SECOND = (f"{slow_links.address(number)}:7000" for number in range(2))
TRAIN: Final = f"""
import sys
sys.path.append({str(SCRIPTS)!r})
import emulation, open_end, torch
from torch import nn

torch.manual_seed(0)
model = nn.Sequential(emulation.Slow(), nn.Linear(400, 400), nn.Tanh(), nn.Linear(400, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in open_end.steps():
    x = torch.randn(48, 400)
    optimizer.zero_grad()
    (model(x)[:, 0] - x[:, 0]).square().mean().backward()
    optimizer.step()
    print("step", step, flush=True)
torch.save(model.state_dict(), "model.pt")
"""


class Network:
    def __init__(self, names: list[str], folder: Path, start: Start) -> None:
        self._names, self._folder, self._start = names, folder, start
        self._variables = {"GRAPEVINE_SECRET": new_secret(), "OPEN_END": str(folder / "end"), "OMP_NUM_THREADS": "1"}
        self.script = folder / "train.py"
        self.script.write_text(TRAIN)
        (folder / "end").mkdir()

    def command(self, host: int, line: str) -> Machine:
        (home := self._folder / str(host)).mkdir(exist_ok=True)
        own = {"TEST_NAMESPACE": self._names[host], "XDG_STATE_HOME": str(home), **self._variables}
        return self._start("grapevine", *line.split(), folder=home, **own)

    def train(self, host: int, options: str) -> Machine:
        return self.command(host, f"run --metrics-port -1 {options} {self.script}")

    def wait_for_links(self, host: int, count: int, forwarders: set[str], address: str = f"{nat.PRIVATE}:7000") -> None:
        """Wait until a peer has this many links, through exactly these forwarders. A direct link has the forwarder ""."""
        until = time.monotonic() + PATIENCE_SECONDS
        while True:
            output = self.command(host, f"status --json {address}").finish()
            links = [each for each in json.loads(output)["neighbors"] if each["route"] in ("direct", "forwarded")]
            if len(links) == count and {each["forwarder"] for each in links} == forwarders:
                return
            assert time.monotonic() < until, output
            time.sleep(0.5)

    def check_weights(self, peers: dict[int, Machine]) -> None:
        """End the training, and compare the model of each host with that of plain Python."""
        (self._folder / "end" / "enough").touch()
        outputs = [each.finish() for each in peers.values()]
        assert not any("Traceback" in each for each in outputs), outputs
        self._start(str(self.script), PAUSE="0", **self._variables).finish()
        for host in peers:
            torch.testing.assert_close(*(torch.load(self._folder / each / "model.pt") for each in (str(host), "")))


Make = Callable[..., Network]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    with ExitStack() as stack:

        def new(count: int, **kinds: Any) -> Network:
            return Network(
                stack.enter_context(nat.hosts(count, **kinds)), tmp_path, stack.enter_context(machines(tmp_path))
            )

        yield new


def test_the_only_reachable_peer_forwards_and_rejoins_after_a_kill(make: Make, tmp_path: Path) -> None:
    network, options = make(3, public=[0]), f"--join {FIRST} --min-peers 3"
    peers = {host: network.train(host, options) for host in range(3)}
    peers[1].wait_for("^step 5")
    network.wait_for_links(1, 2, {"", "peer 0"})
    peers[0].kill()
    shutil.rmtree(tmp_path / "0")  # as in a new container
    peers[1].wait_for_more("^step", 3)
    peers[0] = network.train(0, options)
    assert peers[0].wait_for("joined|started a cluster") == "joined"
    network.wait_for_links(1, 2, {"", "peer 0"})
    peers[1].wait_for_more("^step", 5)
    network.check_weights(peers)


@pytest.mark.nightly
def test_a_second_standalone_forwarder_takes_over(make: Make) -> None:
    network = make(4, public=[0, 1])
    first = network.command(0, "forward")
    peers = {host: network.train(host, f"--join {FIRST} --join {SECOND} --min-peers 2") for host in (2, 3)}
    peers[2].wait_for("^step 5")
    network.wait_for_links(0, 1, {FIRST}, FIRST)
    network.command(1, "forward").wait_for("peers: 0, ")
    first.kill()
    network.wait_for_links(0, 1, {SECOND}, SECOND)
    assert "4 tensors" in network.command(0, f"export {SECOND}").finish()
    network.check_weights(peers)


def test_hosts_with_mapped_ports_connect_directly(make: Make) -> None:
    network = make(3, mapped=range(3))
    public = [f"{slow_links.address(host)}:{nat.MAPPED_PORT}" for host in range(3)]
    options = f"--join {public[0]} --min-peers 3 --listen 0.0.0.0:7000"
    peers = {host: network.train(host, f"{options} --announce {public[host]}") for host in range(3)}
    peers[1].wait_for("^step 5")
    network.wait_for_links(1, 2, {""})
    network.check_weights(peers)


def test_sites_behind_nat_get_the_same_model(make: Make) -> None:
    """Their second phase needs new tunnels."""
    network = make(3, public=[0])
    line = f"run --join {FIRST} --peers 3 --partition own {SCRIPTS / 'site_script.py'} sites=3 lbfgs=1"
    sites = [network.command(host, f"{line} site={host}") for host in range(3)]
    assert not any("Traceback" in each.finish() for each in sites)
    assert len({each.wait_for("^final .+") for each in sites}) == 1


@pytest.mark.nightly
def test_peers_of_a_task_behind_nat_need_no_address(make: Make, tmp_path: Path) -> None:
    network = make(3, public=[0])
    line = f"peer --peers 3 --min-peers 3 --address {FIRST} --algorithm dpsgd --topology ring --max-rounds 20 --save model.pt"
    first = network.command(0, f"{line} --peer 0")
    first.wait_for("listens on")
    (other := tmp_path / "other.secret").write_text(new_secret())
    assert "has a different secret" in network.command(1, f"join {FIRST} --secret-file {other}").finish(ExitCode.ABSENT)
    first.wait_for("without the secret of this cluster")
    peers = [first, *(network.command(host, f"{line} --peer {host}") for host in (1, 2))]
    assert all("final model of the run, from 3 peers" in each.finish() for each in peers)


@pytest.mark.nightly
@pytest.mark.parametrize(("partition", "graph"), [("iid", "base"), ("sorted", "random-regular")])
def test_the_default_graphs_work_behind_nat(make: Make, partition: str, graph: str) -> None:
    network = make(5, public=[0])
    line = f"peer --peers 5 --min-peers 5 --address {FIRST} --algorithm dpsgd --partition {partition} --max-rounds 20"
    peers = [network.command(host, f"{line} --save model.pt --peer {host}") for host in range(5)]
    for output in (each.finish() for each in peers):
        assert f"topology {graph}" in output
        assert "final model of the run, from 5 peers" in output
