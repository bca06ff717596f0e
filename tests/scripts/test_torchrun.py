"""Tests scripts that are written for torchrun, and DistributedDataParallel in a group of one. test_scripts.py has the frameworks."""

import runpy
import socket
import sys
from pathlib import Path

import pytest
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from grapevine.cli.places import passed_on
from grapevine.options.scripts import read_options
from grapevine.scripts.runtime.group_of_one import group_of_one
from grapevine.scripts.runtime.torchrun_hint import TORCHRUN_HINT, needs_torchrun
from grapevine.sites.daemon.site_daemon import request_of_join
from grapevine.system.exit_codes import ConfigError, ExitCode
from tests.ports import free_address
from tests.scripts.forward.imagined import SCRIPTS
from tests.scripts.forward.test_trial import Model, check
from tests.scripts.group_of_one import torchrun_agent
from tests.scripts.machines import Start
from tests.scripts.test_scripts import RUN, Results, assert_same, results

SCRIPT = str(SCRIPTS / "for_torchrun.py")
TWO = (*RUN, "--local", "2")
#: A script with its own address, which checks where it listens. 0A is the state of a listening socket.
OWN_PORT = """
import os, sys, torch
from pathlib import Path
os.environ["MASTER_PORT"] = sys.argv[1]
torch.distributed.init_process_group("gloo")
own = {os.readlink(path) for path in Path("/proc/self/fd").iterdir() if path.exists()}
rows = [line.split() for path in Path("/proc/net").glob("tcp*") for line in path.read_text().splitlines()]
print("LISTENS", {row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own})
"""
JOINING = """
import runpy, sys, torch, grapevine
_, script, address, name = sys.argv
sys.path.insert(0, script.rpartition("/")[0])
sys.argv[1:], make, clusters = [name], torch.optim.SGD, []

def joining(parameters, **options):
    optimizer = make(parameters, **options)
    clusters.append(grapevine.join([], optimizer, address, min_peers=2, metrics_port=-1))
    return optimizer

torch.optim.SGD = joining
runpy.run_path(script)
clusters[0].close()
"""
SHARDED_JOIN = """
import sys, torch, grapevine, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = fully_shard(torch.nn.Linear(3, 3))
for given, options in (model, {}), (model, {"split": "loader"}), ([], {"algorithm": "dpsgd", "peers": 2, "min_peers": 1}):
    try:
        grapevine.join(given, torch.optim.SGD(model.parameters()), sys.argv[1], metrics_port=-1, **options).close()
    except grapevine.ClusterError as error:
        print(error)
"""


def alone(machine: Start, *names: str) -> Results:
    with torchrun_agent() as variables:
        return results(machine(SCRIPT, *names, PAUSE="0", **variables).finish())


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
class TestProcesses:
    @pytest.mark.parametrize(
        "names",
        [
            "plain accumulated unused static_copy",
            "plain_hook gathered zero_redundancy",
            pytest.param("compiled_inside", marks=pytest.mark.nightly),
            pytest.param("compiled_outside", marks=pytest.mark.nightly),
        ],
    )
    def test_two_processes_share_the_work_and_have_the_result_of_one(self, names: str, machine: Start) -> None:
        expected = alone(machine, *names.split())
        found = results(machine(*TWO, "--torchrun", SCRIPT, *names.split(), PAUSE="0.02").finish(seconds=200))
        for name in names.split():
            assert_same(found[name], expected[name])
        assert sum(each["rows"] for each in found.values()) < sum(each["rows"] for each in expected.values())

    def test_a_communication_hook_gets_whole_gradients(self, machine: Start) -> None:
        output = machine(*TWO, "--torchrun", SCRIPT, "clamping_hook").finish()
        assert_same(results(output)["clamping_hook"], alone(machine, "clamping_hook")["clamping_hook"])

    @pytest.mark.parametrize("name", ["plain", "clamping_hook"])
    def test_a_loop_joins_with_a_model_that_is_already_wrapped(self, name: str, machine: Start, tmp_path: Path) -> None:
        (tmp_path / "loop.py").write_text(JOINING)
        address = free_address()
        with torchrun_agent() as first, torchrun_agent() as second:
            loops = [machine("loop.py", SCRIPT, address, name, **variables) for variables in (first, second)]
            outputs = [each.finish() for each in loops]
        assert_same(results(outputs[0])[name], alone(machine, name)[name])

    def test_the_loader_is_split(self, machine: Start) -> None:
        output = machine(*TWO, "--torchrun", "--split", "loader", SCRIPT, "accumulated", PAUSE="0.02").finish()
        found, expected = results(output)["accumulated"], alone(machine, "accumulated")["accumulated"]
        assert found["weights"] == pytest.approx(expected["weights"], abs=1e-5)
        assert found["rows"] < expected["rows"]

    def test_with_gossip_both_end_with_the_same_weights(self, machine: Start, tmp_path: Path) -> None:
        machine(*TWO, "--torchrun", "--algorithm", "dpsgd", "--log-dir", "logs", SCRIPT, "plain").finish()
        first, second = (path.read_text() for path in (tmp_path / "logs").iterdir())
        assert "its loop, the script received the averaged" in first
        assert results(first)["plain"]["weights"] == results(second)["plain"]["weights"]

    @pytest.mark.parametrize("name", ["fully_sharded", "wrapped_in_fsdp"])
    def test_fsdp_is_an_error(self, name: str, machine: Start) -> None:
        output = machine(*TWO, "--torchrun", SCRIPT, name).finish(ExitCode.CONFIG)
        assert output.count("the model uses torch.distributed.fsdp") == 1
        assert "Traceback" not in output

    def test_join_refuses_fsdp_with_each_engine(self, machine: Start, tmp_path: Path) -> None:
        (tmp_path / "train.py").write_text(SHARDED_JOIN)
        output = machine("train.py", free_address()).finish()
        assert output.count("the model uses torch.distributed.fsdp") == 3

    @pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="needs Linux")
    def test_a_script_needs_no_free_port_and_listens_only_on_loopback(self, machine: Start, tmp_path: Path) -> None:
        (tmp_path / "train.py").write_text(OWN_PORT)
        with socket.create_server(("127.0.0.1", 0)) as taken:
            output = machine(
                *TWO, "--torchrun", "train.py", str(taken.getsockname()[1]), RANK="3", WORLD_SIZE="4"
            ).finish()
        assert "LISTENS {'0100007F'}" in output

    def test_without_the_option_a_line_names_it(self, machine: Start) -> None:
        assert machine(*TWO, SCRIPT, "plain").finish(1).count(TORCHRUN_HINT) == 1
        assert "grapevine run --torchrun SCRIPT" in machine(*TWO, "torchrun", SCRIPT).finish(ExitCode.CONFIG)


@pytest.mark.parametrize("option", ["find_unused_parameters", "static_graph", "gradient_as_bucket_view"])
def test_a_model_inside_ddp_is_shardable(option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # torch replaces it
    with group_of_one():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
        try:
            ddp = DistributedDataParallel(Model(lambda _, z, y: z), **{option: True})  # type: ignore[arg-type]
            assert check(ddp.module).obstacle == ""
        finally:
            dist.destroy_process_group()


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("name = 'RANK'\nos.environ[name]", True),
        ("rank = os.getenv('LOCAL_RANK')\nint(rank)", True),
        ("torch.distributed.init_process_group('gloo')", True),
        ("torch.distributed.get_rank()", True),
        ("is_ddp = 'WORLD_SIZE' in os.environ\nassert is_ddp", True),
        ("print('start me with torchrun.')\nsys.exit(1)", True),
        ("os.getenv('RANK')\nsys.exit(0)", False),
        ("os.getenv('RANK')\n1 / 0", False),
        ("open('/no/torchrun/data')", False),
        ("os.environ['LORA_RANK']", False),
    ],
)
def test_which_errors_get_the_hint(lines: str, expected: bool, tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(f"import os, sys, torch\n{lines}\n")
    with pytest.raises((Exception, SystemExit)) as raised:
        runpy.run_path(str(script), run_name="__main__")
    assert needs_torchrun(raised.value) is expected


def test_the_option_of_a_config_file_reaches_scripts_and_hosts(tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text("torchrun = true")
    options = read_options({"torchrun": None}, file)
    assert options.request(["127.0.0.1:7000"]).torchrun
    assert list(passed_on(options.given)) == ["--torchrun"]
    with pytest.raises(ConfigError, match="only `grapevine run`"):
        request_of_join(["127.0.0.1:7000"], str(file), {})
    file.write_text("torchrun = 'perhaps'")
    with pytest.raises(ConfigError, match="a valid boolean"):
        read_options({}, file)
