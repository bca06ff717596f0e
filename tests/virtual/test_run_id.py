"""The id of a run keeps other runs out, but no peer of its own. An ended run stays ended after a kill."""

import asyncio
import io
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from rich.console import Console

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read_facts
from grapevine.cli.export import export_checkpoints
from grapevine.members.run_id import Tokens
from grapevine.system.exit_codes import ConfigError, ExitCode
from grapevine.tasks.conclusion import Conclusion
from grapevine.wire.gossip_pb2 import Eviction
from tests.virtual import sleepers
from tests.virtual.hosts import Hosts, hosts
from tests.virtual.sleepers import Sleep, crash
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow


def ids(cluster: Hosts) -> list[Tokens]:
    return [each.peer.identity.run_id.tokens for each in cluster.current.values()]


async def stop(cluster: Hosts) -> None:
    for each in cluster.current.values():
        each.peer.request_stop("an outage")
    await cluster.results()


@pytest.mark.parametrize(
    "sleep",
    [
        Sleep(0, wakes_at=-2),
        Sleep(1, "shared-batch", sleeper=0, wakes_at=10, forgetful=1),
        Sleep(2, is_restarted=True),
        *(pytest.param(sleepers.draw(seed), marks=pytest.mark.nightly) for seed in range(10)),
    ],
)
def test_a_sleeper_stays_out_of_the_next_run(sleep: Sleep) -> None:
    sleepers.check(sleep)


@in_virtual_time
@pytest.mark.parametrize("cuts", [[(0, 1), (0, 2), (1, 2)], [(0, 1), (0, 2)]], ids=["all alone", "peer 0 alone"])
async def test_parts_that_train_before_they_meet_are_one_run(tmp_path: Path, cuts: list[tuple[int, int]]) -> None:
    async with hosts(tmp_path, algorithm="dpsgd", min_peers=1, start_timeout=2.0, max_rounds=None) as cluster:
        for ends in cuts:
            cluster.wiring.cut(*ends)
        for i in range(3):
            await cluster.until_round(5, i)
        assert not ids(cluster)[0]
        for ends in cuts:
            cluster.wiring.heal(*ends)
        await asyncio.sleep(10)
        assert frozenset.intersection(*ids(cluster))
        assert [each.peer.num_ready() for each in cluster.current.values()] == [3] * 3


@in_virtual_time
async def test_a_peer_that_restarts_without_state_behind_a_cut_returns_to_its_run(tmp_path: Path) -> None:
    async with hosts(tmp_path, algorithm="dpsgd", min_peers=1, start_timeout=2.0, max_rounds=None) as cluster:
        await cluster.until_round(5)
        await crash(cluster, 0)
        for j in (1, 2):
            cluster.wiring.cut(0, j)
        cluster.start(0)
        await cluster.until_round(5)
        for j in (1, 2):
            cluster.wiring.heal(0, j)
        await asyncio.sleep(10)
        assert frozenset.intersection(*ids(cluster))
        assert cluster.current[0].peer.num_ready() == 3


@in_virtual_time
async def test_checkpoints_without_an_id_resume_separately_into_one_run(tmp_path: Path) -> None:
    async with hosts(tmp_path, algorithm="dpsgd", min_peers=1, start_timeout=2.0, checkpoint=True) as cluster:
        with mock.patch("grapevine.members.run_id.RunId.begin"):
            await cluster.until_round(5)
            await stop(cluster)
        assert not read_facts(files_of(tmp_path / "host0" / "saved", 0)[-1]).run_id
        for i in (2, 0, 1):
            cluster.start(i, max_rounds=200)
            await cluster.until_round(10, i)
        assert [(each.code, each.metadata["contributors"]) for each in await cluster.results()] == [(0, "3")] * 3
        assert frozenset.intersection(*ids(cluster))


@in_virtual_time
async def test_a_rollback_is_a_new_run_even_if_it_is_killed_before_a_checkpoint(tmp_path: Path) -> None:
    async with hosts(tmp_path, algorithm="dpsgd", checkpoint=True) as cluster:
        await cluster.until_round(5)
        await stop(cluster)
        before, saved = ids(cluster)[0], [tmp_path / f"host{i}" / "saved" for i in range(3)]
        for i in range(3):
            cluster.start(i, resume=str(saved[i]))
        with mock.patch.object(cluster.current[0].peer._checkpoints, "is_due", return_value=False):
            await cluster.until_round(10)
            await stop(cluster)
        after = ids(cluster)[1]
        assert after
        assert after.isdisjoint(before)
        for i in range(3):
            cluster.start(i)
        assert [each.code for each in await cluster.results()] == [0] * 3
        assert all(each & after for each in ids(cluster))


@in_virtual_time
async def test_checkpoints_of_another_run_neither_join_nor_are_exported(tmp_path: Path) -> None:
    saved = [tmp_path / f"host{i}" / "saved" for i in range(3)]
    async with hosts(tmp_path, algorithm="dpsgd", checkpoint=True) as cluster:
        await cluster.until_round(5)
        await stop(cluster)
        saved[0].rename(old := tmp_path / "old")
        for i in range(3):
            cluster.start(i, resume="never")
        await cluster.until_round(5)
        await cluster.end(cluster.current[0])
        shutil.rmtree(saved[0])
        old.rename(saved[0])
        files = files_of(saved[0], 0)
        cluster.start(0)
        (refused,) = await cluster.results([0])
        assert refused.code == ExitCode.REFUSED
        assert "another run with the same name" in refused.output
        assert files_of(saved[0], 0) == files
        assert [each.code for each in await cluster.results([1, 2])] == [0, 0]
    with pytest.raises(ConfigError, match="belong to different runs"):
        export_checkpoints(saved, tmp_path / "mean.safetensors", Console(file=io.StringIO()))


@in_virtual_time
@pytest.mark.parametrize("algorithm", ["dpsgd", "shared-batch"])
@pytest.mark.parametrize(("peers", "killed"), [(1, [0]), (3, [0, 1, 2]), (3, [1])], ids=["alone", "all", "one"])
async def test_a_host_that_is_killed_in_its_last_save_only_finishes_it(
    tmp_path: Path, algorithm: str, peers: int, killed: list[int]
) -> None:
    save = Conclusion.save

    async def save_or_die(conclusion: Conclusion) -> None:
        if conclusion._peer.peer in killed:
            await asyncio.Event().wait()
        await save(conclusion)

    async with hosts(tmp_path, algorithm=algorithm, peers=peers, max_rounds=None, checkpoint=True) as cluster:
        await cluster.until_round(10)
        with mock.patch.object(Conclusion, "save", save_or_die):
            for each in cluster.current.values():
                each.peer.control.evictions.end = Eviction()
                each.peer.on_end_ordered()
            await asyncio.sleep(20)
        mean = cluster.current[killed[0]].peer.final_model()[0].clone()
        for i in killed:
            await crash(cluster, i)
        for i in killed:
            cluster.start(i)
        is_whole = len(killed) == peers or algorithm == "shared-batch"
        for i, ended in zip(killed, await cluster.results(killed), strict=True):
            assert (ended.code, ended.report["rounds"]) == (0, 0)
            assert ended.report["stop_reason"] == "the operator has ended the run"
            assert ended.metadata["model"] == ("final" if is_whole else "replica")
            if is_whole:
                torch.testing.assert_close(cluster.current[i].peer.final_model()[0], mean)
