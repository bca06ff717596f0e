"""The newest state of a run wins, whenever its holder arrives, and damaged checkpoints never make a run begin anew."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from grapevine.checkpoints.snapshot import Snapshot, read
from grapevine.system.exit_codes import ExitCode
from grapevine.tasks.peer import TaskPeer
from tests.nightly import nightly_except
from tests.virtual import resumes
from tests.virtual.cluster import VirtualCluster
from tests.virtual.hosts import Ended, Hosts, idle_hosts
from tests.virtual.loop import VirtualLoop
from tests.virtual.resumes import DAMAGED, NEWEST, NONE, OLD, Resume
from tests.virtual.trainer import run_peers

pytestmark = pytest.mark.slow

#: The first host begins alone after its timeout, and the second one arrives during its training.
LATE = (0.0, 5.0)


def play(root: Path, resume: Resume, **more: object) -> tuple[dict[int, Ended], list[TaskPeer]]:
    """Return the result of each host, and all peers that the hosts have started."""
    options = resumes.options_of(resume.algorithm, len(resume.ages)) | {"max_rounds": resume.max_rounds} | more

    async def main(loop: VirtualLoop) -> tuple[dict[int, Ended], list[TaskPeer]]:
        async with idle_hosts(root, 0, options) as cluster:
            await resumes.play(resume, cluster)
            return cluster.ended, [each.peer for each in cluster.daemons]

    return run_peers(main)


def checkpoints_in(root: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in root.glob("*/saved/**/*") if file.is_file()}


@pytest.mark.parametrize("seed", nightly_except(range(12), 0, 3, 6))
def test_hosts_resume_in_any_order(seed: int) -> None:
    resumes.check(resumes.draw(seed, "dpsgd" if seed % 2 else "shared-batch"))


def test_a_host_has_time_to_copy_a_state_that_begins_just_before_its_deadline() -> None:
    resumes.check(resumes.Resume(258, "ad-psgd", ages=(90, 6, 48), starts=(1.78, 6.02, 0.0), max_rounds=96, stop=26.0))


def test_a_late_host_gives_the_same_model_as_a_punctual_one(tmp_path: Path) -> None:
    models = []
    for name, starts in (("late", LATE), ("punctual", (0.0, 0.0))):
        resumes.prepare(tmp_path / name, "shared-batch", (OLD, NEWEST))
        ended, _ = play(tmp_path / name, Resume(0, "shared-batch", (OLD, NEWEST), starts))
        assert [each.code for each in ended.values()] == [0, 0]
        assert all(each.report["rounds"] <= 6 for each in ended.values())
        models += [each.tensors() for each in ended.values()]
    for model in models[1:]:
        torch.testing.assert_close(model, models[0])


@pytest.mark.parametrize("algorithm", ["shared-batch", "dpsgd"])
def test_a_host_that_wakes_with_a_newer_state_wins_although_the_others_have_made_more_steps(algorithm: str) -> None:
    resumes.check(Resume(0, algorithm, (OLD, NEWEST), (0.0, 9.0), max_rounds=1000, stop=14.0, sleeper=1))


def test_a_restarted_host_does_not_copy_the_older_state_of_a_slower_one() -> None:
    resumes.check(Resume(41, "dpsgd", (OLD, NEWEST, OLD), (5.201451, 8.224501, 0.0)))


@pytest.mark.parametrize(
    "spoil",
    [
        lambda own: replace(own, settings={**own.settings, "quarantined": True}),
        lambda own: replace(own, model=own.model * math.nan),
        lambda own: replace(own, round=OLD + 20, samples_clock=own.samples_clock * (OLD + 20) // own.round),
    ],
    ids=["quarantined", "not finite", "an ordinary lead"],
)
def test_a_state_that_does_not_win(spoil: Callable[[Snapshot], Snapshot], tmp_path: Path) -> None:
    file = resumes.prepare(tmp_path, "dpsgd", (OLD, NEWEST))[1]
    file.write_bytes(content := spoil(read(file)).layout().pack().numpy().tobytes())
    ended, peers = play(tmp_path, Resume(0, "dpsgd", (OLD, NEWEST), LATE, max_rounds=24))
    assert len(peers) == 2, "no host starts again"
    assert [(each.code, each.metadata["rounds"]) for each in ended.values()] == [(0, "24")] * 2
    assert content in checkpoints_in(tmp_path).values()


def test_peers_that_can_not_restart_keep_a_newer_host_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripts and `grapevine.Gossip` have these rules."""
    monkeypatch.setattr(Hosts, "_make_peer", VirtualCluster._make_peer)
    resumes.prepare(tmp_path, "dpsgd", (OLD, NEWEST))
    before = checkpoints_in(tmp_path)
    ended, _ = play(tmp_path, Resume(0, "dpsgd", (OLD, NEWEST), LATE, max_rounds=24))
    assert (ended[0].code, ended[1].code, ended[1].tensors()) == (0, ExitCode.CONFIG, {})
    assert "start all hosts together" in ended[1].output
    assert all(file.read_bytes() == content for file, content in before.items() if "host1" in file.parts)


def test_a_host_that_has_missed_a_rollback_stops_and_changes_no_file(tmp_path: Path) -> None:
    files = resumes.prepare(tmp_path, "dpsgd", (OLD, NEWEST))
    before = files[1].read_bytes()

    async def main(loop: VirtualLoop) -> list[Ended]:
        async with idle_hosts(tmp_path, 0, resumes.options_of("dpsgd", 2) | {"round_timeout": 4.0}) as cluster:
            cluster.start(0, resume=str(files[0]), max_rounds=30)
            await asyncio.sleep(LATE[1])
            cluster.start(1, max_rounds=30)
            return await cluster.results()

    first, late = run_peers(main)
    assert (first.code, first.metadata["rounds"]) == (0, "30")
    assert late.code == ExitCode.CONFIG
    assert "stop them, and start all hosts together" in late.output
    assert not late.tensors()
    assert [each.read_bytes() for each in files[1].parent.iterdir()] == [before]


@pytest.mark.parametrize("ages", [(DAMAGED, DAMAGED), (NONE, DAMAGED)])
def test_a_run_with_only_damaged_checkpoints_stops_and_changes_no_file(ages: tuple[int, ...], tmp_path: Path) -> None:
    resumes.prepare(tmp_path, "dpsgd", ages)
    before = checkpoints_in(tmp_path)
    ended, _ = play(tmp_path, Resume(0, "dpsgd", ages, (0.0, 0.0)))
    assert [(each.code, each.tensors()) for each in ended.values()] == [(ExitCode.CONFIG, {})] * 2
    assert all("restore a checkpoint" in each.output for each in ended.values())
    assert checkpoints_in(tmp_path) == before


def test_a_host_with_damaged_checkpoints_gets_the_state_of_another_one(tmp_path: Path) -> None:
    resumes.prepare(tmp_path, "dpsgd", (DAMAGED, NEWEST))
    ended, peers = play(tmp_path, Resume(0, "dpsgd", (DAMAGED, NEWEST), (0.0, 0.5)))
    assert [each.code for each in ended.values()] == [0, 0]
    assert "from the checkpoint of peer 1" in peers[0].resumed
