"""Tests that a run waits for a slow site with private data, but not for a lost or hung one. The peers run in virtual time."""

import asyncio

import pytest
import torch

from grapevine.launch.slots.start import local_slot
from grapevine.options.config import SITES_START_SECONDS, Config, validated
from grapevine.security.keyring import new_keyring
from grapevine.sim.simulate import simulate
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import Rig, config
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers

ALGORITHMS = ("shared-batch", "dpsgd", "matcha", "ring-all-reduce")
ROUNDS, BATCH = 20, 24


def sites(algorithm: str, *straggler: str, **values: object) -> Config:
    options = {"peers": 3, "partition": "own", "batch_size": BATCH, "max_rounds": ROUNDS, "chunk_seconds": 0.05}
    return config(algorithm=algorithm, straggler=straggler, **options | values)


def run(settings: Config) -> list[TaskPeer]:
    async def main(loop: VirtualLoop) -> list[TaskPeer]:
        rig = Rig(settings).build()
        async with asyncio.timeout(2000):
            await asyncio.gather(*(peer.run(rig.address_book) for peer in rig.peers))
        return rig.peers

    return run_peers(main)


def full_share(algorithm: str) -> int:
    return ROUNDS * BATCH // (3 if algorithm == "shared-batch" else 1)


@pytest.mark.slow
@pytest.mark.parametrize("straggler", [pytest.param("0=30x", marks=pytest.mark.nightly), "2=30x", "2=pause:45s@0.5s"])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_slow_site_trains_on_as_many_samples_as_the_others(algorithm: str, straggler: str) -> None:
    peers = run(sites(algorithm, straggler))
    assert [peer.runner.totals.samples for peer in peers] == [full_share(algorithm)] * 3


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["shared-batch", "ring-all-reduce"])
def test_the_model_does_not_depend_on_the_speed_of_a_site(algorithm: str) -> None:
    equal, uneven = (run(sites(algorithm, *each, seed=1))[0].final_model()[0] for each in ((), ("1=30x",)))
    torch.testing.assert_close(uneven, equal)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_the_simulator_waits_for_a_slow_site(algorithm: str) -> None:
    report = simulate(sites(algorithm, "2=100x", trainer="auto", metrics_port=0, start_timeout=60.0))
    assert [peer["samples"] for peer in report["peers"]] == [full_share(algorithm)] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "values", [{"partition": "iid-fixed", "straggler": ("2=50x",)}, {"batch_size": 2, "chunks": 1}]
)
def test_each_site_has_a_sample_in_each_shared_step(values: dict[str, object]) -> None:
    settings = sites("shared-batch").model_copy(update=values)
    assert min(peer.runner.totals.samples for peer in run(settings)) >= ROUNDS


@pytest.mark.slow
@pytest.mark.parametrize("hung", [0, pytest.param(2, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("algorithm", ["shared-batch", "dpsgd", "ring-all-reduce"])
def test_the_others_continue_without_a_hung_site_and_wait_for_it_again_later(algorithm: str, hung: int) -> None:
    settings = sites(
        algorithm, f"{hung}=6x", f"{hung}=pause:100s@1s", max_rounds=None, round_timeout=20.0, chunk_seconds=0.2
    )

    async def main(loop: VirtualLoop) -> None:
        rig = Rig(settings).build()
        running = [asyncio.create_task(peer.run(rig.address_book)) for peer in rig.peers]
        site, other = rig.peers[hung].runner.totals, rig.peers[1].runner.totals
        await asyncio.sleep(95)
        assert other.rounds > 20
        await asyncio.sleep(35)
        before = site.samples, other.samples
        await asyncio.sleep(50)
        assert site.samples - before[0] == pytest.approx(other.samples - before[1], abs=BATCH)
        assert site.samples - before[0] > 5 * BATCH
        for peer in rig.peers:
            peer.request_stop("the test is over")
        await asyncio.wait(running)

    run_peers(main)


@pytest.mark.parametrize(("given", "waits"), [({}, True), ({"closing": "first"}, False), ({"partition": "iid"}, False)])
def test_only_the_default_closing_waits_for_sites(given: dict[str, object], waits: bool) -> None:
    settings = validated({"algorithm": "dpsgd", "partition": "own", **given})
    assert settings.waits_for_sites == local_slot(settings, 1, new_keyring()).config.waits_for_sites == waits


def test_the_defaults_of_sites_wait_for_a_slow_start_and_have_rounds() -> None:
    settings = validated({"partition": "own", "topology": "ring"})
    assert (settings.algorithm, settings.start_timeout) == ("dpsgd", SITES_START_SECONDS)
    assert "start_timeout" not in settings.model_fields_set
