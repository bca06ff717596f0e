"""Tests how the variables of Slurm become a cluster. tests/scripts/launch/ssh/test_clusters.py runs the real Slurm."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from grapevine.channel.events import ClusterJoined, Event, PageServed, emit
from grapevine.channel.variables import CLUSTER, EVENTS
from grapevine.launch.node_lists import expand
from grapevine.launch.slots import slurm_step
from grapevine.launch.slots.start import configured_slot
from grapevine.options.config import Config
from grapevine.options.request import ClusterRequest
from grapevine.scripts.launch import slurm
from grapevine.scripts.launch.local.processes import number_in_cluster
from grapevine.system.exit_codes import ConfigError
from tests.conftest import Grapevine

VARIABLES = {
    "SLURM_JOB_ID": "41",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NODELIST": "gpu[09-11]",
    "SLURM_STEP_TASKS_PER_NODE": "2(x2),1",
    "SLURM_PROCID": "3",
    "SLURM_NODEID": "1",
    "SLURM_LOCALID": "1",
}


def step(**changes: str) -> slurm_step.Step:
    found = slurm_step.find_step(VARIABLES | changes)
    assert found is not None
    return found


def test_compressed_lists_of_nodes_are_expanded() -> None:
    assert " ".join(expand("a,gpu[08-10,3],r[1-2]n[7,9]x")) == "a gpu08 gpu09 gpu10 gpu3 r1n7x r1n9x r2n7x r2n9x"


def test_only_a_task_of_srun_is_in_a_step() -> None:
    assert (step().num_tasks, step().num_local, step(SLURM_NODEID="2").num_local) == (5, 2, 1)
    assert slurm_step.find_step({"SLURM_JOB_ID": "41", "SLURM_NTASKS": "4", "SLURM_PROCID": "0"}) is None
    assert slurm_step.find_step(VARIABLES | {"SLURM_STEP_ID": "4294967290"}) is None
    with pytest.raises(ConfigError, match="--join"):
        step(SLURM_NODEID="7")


@pytest.mark.parametrize("counts", ["1(x99999999999)", "0(x99999999999)", "1,99999999999", "8(x1250),1"])
def test_a_step_has_a_limited_number_of_tasks(counts: str) -> None:
    assert step(SLURM_STEP_TASKS_PER_NODE="8(x1250)").num_tasks == 10_000
    with pytest.raises(ConfigError, match="at most 10000 tasks"):
        step(SLURM_STEP_TASKS_PER_NODE=counts)


def test_jobs_steps_and_requeued_jobs_have_their_own_port_and_secret() -> None:
    steps = [step(), step(SLURM_JOB_ID="42"), step(SLURM_STEP_ID="1"), step(SLURM_RESTART_COUNT="1")]
    assert len({each.port for each in steps}) == len({each.secret_file for each in steps}) == 4


def test_the_tasks_of_a_node_divide_the_gpus_that_all_of_them_see() -> None:
    four = ("0", "1", "2", "3")
    assert (step(SLURM_LOCALID="0").gpus(four), step().gpus(four)) == (("0", "2"), ("1", "3"))
    assert step(SLURM_GPUS_PER_TASK="4").gpus(four) == four
    assert step().gpus(("0",)) == ("0",)


def test_tasks_that_start_together_get_the_same_private_secret() -> None:
    with ThreadPoolExecutor(8) as tasks:
        assert len({*tasks.map(lambda _: slurm_step.create_step_secret(step()).read_text(), range(8))}) == 1
    assert step().secret_file.stat().st_mode & 0o077 == 0


def test_the_script_gets_the_job_but_no_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", VARIABLES | {"SLURM_NTASKS": "5", "PMIX_RANK": "3"})
    slurm_step.hide_ranks()
    assert {*os.environ} == {"SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_STEP_NODELIST"}


@pytest.mark.parametrize(("event", "is_stopped"), [(PageServed(""), True), (ClusterJoined(3, 2), False)])
async def test_only_a_task_that_has_not_joined_ends_with_the_first_one(
    event: Event, is_stopped: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    signals: list[int] = []
    monkeypatch.setattr("signal.raise_signal", signals.append)
    monkeypatch.setattr(slurm, "WATCH_SECONDS", 0)
    monkeypatch.setenv(EVENTS, str(log := tmp_path / "events"))
    emit(event)
    assert await slurm._stop_if_too_late(step(SLURM_JOB_ID="7"), log) == bool(signals) == is_stopped


def test_the_first_node_has_the_name_of_the_cluster_although_it_joins_at_its_ip_address(
    grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[ClusterRequest] = []

    async def launch_task(_: slurm_step.Step, request: ClusterRequest, *__: object, **___: object) -> int:
        requests.append(request)
        return 0

    monkeypatch.setattr(os, "environ", {**os.environ, **VARIABLES})
    monkeypatch.setattr(slurm_step.Step, "addresses", lambda _, port: [f"127.0.0.1:{port}"])
    monkeypatch.setattr(slurm, "launch_task", launch_task)
    assert grapevine("run", "--port", "7001", "--local", "8", "--topology", "ring", "--torchrun", __file__).code == 0
    assert os.environ[CLUSTER] == "gpu09:7001"
    assert [*map(number_in_cluster, range(3))] == [3, 8, 13], "no other task has these, however many processes it has"
    assert requests[0].options["peers"] == requests[0].min_peers == 40
    assert requests[0].torchrun
    os.environ.update(VARIABLES)
    assert grapevine("run", "--trusted-network", __file__).code == 0
    assert [each.trusted_network for each in requests] == [False, True]


@pytest.fixture
def peers(monkeypatch: pytest.MonkeyPatch) -> list[Config]:
    """Record the options of `grapevine peer` in the fourth of five tasks."""
    found: list[Config] = []
    monkeypatch.setattr(os, "environ", {**os.environ, **VARIABLES, "SLURM_STEP_NODELIST": "127.0.0.[1-3]"})
    monkeypatch.setattr("grapevine.cli.standalone.run_standalone", lambda config, console: found.append(config))
    return found


def test_the_peer_of_a_task_gets_its_place_from_the_step(grapevine: Grapevine, peers: list[Config]) -> None:
    assert (
        grapevine("peer", "--min-peers", "5", "--metrics-port", "9100", "--save", ".", "--report", "a.json").code == 0
    )
    slot = configured_slot(config := peers[0])
    assert (slot.number, config.peers, config.metrics_port) == (3, 5, 9101)
    assert (config.save, config.report) == (Path(), Path("a-peer-3.json"))
    assert slot.addresses == {0: f"127.0.0.1:{step().port}", 3: "127.0.0.1:0"}
    assert slot.keyring.secrets == (step().secret_file.read_text().strip(),)
    assert "start_timeout" in config.model_fields_set, "a job must not hold its nodes for a day"
    assert "SLURM_PROCID" not in os.environ


@pytest.mark.slow
@pytest.mark.parametrize("words", ["--peer 1 --peers 2", "--peers 1"])
def test_a_peer_that_has_its_place_ignores_slurm(words: str, grapevine: Grapevine, peers: list[Config]) -> None:
    assert grapevine("peer", *words.split()).code == 0
    assert (peers[0].peers, peers[0].addresses, peers[0].secret_file) == (int(words[-1]), (), None)


@pytest.mark.parametrize("words", ["--peers 4", "--listen 0.0.0.0:7000"])
@pytest.mark.usefixtures("peers")
def test_a_peer_refuses_options_that_contradict_the_step(words: str, grapevine: Grapevine) -> None:
    done = grapevine("peer", *words.split())
    assert done.code == 2
    assert f"{words.split()[0]}: " in done.err
