"""Tests failures of peers. Each one must cause an error message of one sentence and a documented exit code. The other peers must
continue."""

import asyncio
import socket
from unittest.mock import Mock

import pytest
import torch

from grapevine.gossip.core.round import RoundReport
from grapevine.gossip.mixing.formats import PlainMixing
from grapevine.members.deadlines import PRESETS, DeadlineBounds
from grapevine.options.config import validated
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.tasks.peer import TaskPeer
from grapevine.training.task import TaskError
from tests.daemon.rig import Rig, assert_samples_add_up, config, grpc_transport
from tests.daemon.tasks import Linear, Wider
from tests.transport.faulty import FaultyWiring
from tests.virtual.trainer import in_virtual_time


async def fails(rig: Rig) -> Fatal:
    with pytest.raises(Fatal) as fatal:
        await rig.run()
    assert "\n" not in fatal.value.message
    return fatal.value


@pytest.mark.slow
async def test_peers_that_train_another_model_refuse_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """All options are equal, also --task. One peer has another version of the task's file."""
    rig = Rig(config(start_timeout=10.0)).build()
    monkeypatch.setattr(Linear, "model", Wider.model)
    rig.peers[3] = TaskPeer(rig.config, 3, rig.network.transport_of)
    fatal = await fails(rig)
    assert fatal.code is ExitCode.REFUSED
    assert "trains a different model: it has weight with shape [1, 6]" in fatal.message


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
async def test_a_missing_gpu_is_not_replaced_by_the_cpu() -> None:
    with pytest.raises(ConfigError, match=r"--device: torch .+ finds no CUDA device here"):
        TaskPeer(config(device="cuda"), 0, grpc_transport)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="this machine has no GPU")
async def test_peers_that_compute_on_a_gpu_train_as_on_the_cpu() -> None:
    losses = []
    for device in ("cpu", "cuda"):
        reports = await Rig(config(device=device, max_rounds=5, closing="barrier", task="digits")).run()
        losses.append(torch.tensor([summary.train_loss for summary in reports]))
    torch.testing.assert_close(losses[0], losses[1], rtol=1e-3, atol=1e-3)


async def test_peers_with_different_options_refuse_each_other_and_name_the_option() -> None:
    rig = Rig(config(lr=0.1), configs={2: config(lr=0.2)})
    fatal = await fails(rig)
    assert fatal.code is ExitCode.REFUSED
    assert "--lr" in fatal.message
    assert "0.1" in fatal.message
    assert "0.2" in fatal.message


@pytest.mark.slow
@in_virtual_time
async def test_a_peer_that_never_appears_is_named() -> None:
    rig = Rig(config(start_timeout=0.3, chunk_seconds=0.004))
    rig.build()
    del rig.peers[2]
    rig._addresses[2] = "memory:2"
    rig.peers = [peer for peer in rig.peers if peer.peer != 2]
    fatal = await fails(rig)
    assert fatal.code is ExitCode.ABSENT
    assert "did not appear within 0.3 s" in fatal.message


@pytest.mark.slow
async def test_peers_may_start_in_any_order() -> None:
    rig = Rig(config(max_rounds=3), "grpc")
    summaries = await rig.run(delays=[0.6, 0.0, 0.9, 0.3])
    assert [s.rounds for s in summaries] == [3, 3, 3, 3]


async def test_an_occupied_port_is_named() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        rig = Rig(config(peers=2), "grpc")
        peer = TaskPeer(rig.config, 0, lambda peer: grpc_transport(peer, address))
        with pytest.raises(Fatal) as fatal:
            await peer.run(rig.address_book)
    assert fatal.value.code is ExitCode.PORT
    assert address in fatal.value.message


@pytest.mark.parametrize(
    ("listen", "why"),
    [
        ("192.0.2.1:0", "this host does not have the address 192.0.2.1; .* add --listen"),
        ("nowhere.invalid:0", "there is no host nowhere.invalid"),
    ],
)
async def test_an_address_of_another_machine_is_reported_as_such(listen: str, why: str) -> None:
    rig = Rig(config(peers=2), "grpc")
    peer = TaskPeer(rig.config, 0, lambda peer: grpc_transport(peer, listen))
    with pytest.raises(Fatal, match=why):
        await peer.run(rig.address_book)


@pytest.mark.slow
async def test_too_many_nan_chunks_in_a_row_end_the_peer_with_the_reason() -> None:
    rig = Rig(config(task="tests.daemon.tasks:Hopeless", chunks=2, closing="first", max_rounds=50))
    fatal = await fails(rig)
    assert fatal.code is ExitCode.NONFINITE
    assert "10 chunks in a row" in fatal.message
    for peer in rig.peers:
        assert torch.isfinite(peer.runner.master.params).all()


@pytest.mark.slow
async def test_a_task_that_fails_ends_the_peer_with_its_message() -> None:
    fatal = await fails(Rig(config(task="tests.daemon.tasks:Broken", max_rounds=50)))
    assert fatal.code is ExitCode.TASK
    assert "ArithmeticError: the flux capacitor is empty" in fatal.message


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "matcha"])
@in_virtual_time
async def test_the_run_continues_without_a_killed_peer(algorithm: str) -> None:
    """Peer 2 is killed. The others must finish their rounds, and may wait for peer 2 in only one round."""
    rig = Rig(config(algorithm=algorithm, topology="complete", max_rounds=20, chunks=1, chunk_seconds=0.008))
    rig.build()

    async def kill() -> None:
        while rig.peers[2].state != "training" or rig.peers[2].runner.totals.rounds < 5:
            await asyncio.sleep(0.005)
        rig.transports[2].kill()  # type: ignore[attr-defined]
        rig.peers[2].request_stop("the test killed it")

    summaries, _ = await asyncio.gather(rig.run(), kill())
    by_id = {s.peer: s for s in summaries}
    for i in (0, 1, 3):
        assert by_id[i].rounds == 20
        assert by_id[i].edges_lost, "the dead peer's edges were missed"
        assert set(by_id[i].edges_lost) <= {"link_down", "suspect", "left", "declined"}
        assert rig.peers[i].runner.totals.lost_by_neighbor.keys() == {2}


@pytest.mark.slow
@in_virtual_time
async def test_a_barrier_does_not_wait_for_a_killed_peer_without_a_link() -> None:
    """Peer 2 of a ring of 6 is killed. Peers 0, 4 and 5 have no connection to it, so they can't detect this themselves. They must not wait
    for it anyway, although a round may last 300 s."""
    rig = Rig(config(peers=6, closing="barrier", round_timeout=300.0, max_rounds=30, chunks=1, chunk_seconds=0.008))
    rig.build()

    async def kill() -> None:
        while rig.peers[2].state != "training" or rig.peers[2].runner.totals.rounds < 5:
            await asyncio.sleep(0.005)
        rig.transports[2].kill()  # type: ignore[attr-defined]
        rig.peers[2].request_stop("the test killed it")

    killer = asyncio.create_task(kill())
    summaries = {s.peer: s for s in await rig.run()}
    await killer
    for i in (0, 1, 3, 4, 5):
        assert summaries[i].rounds_by_reason == {"barrier": 30}
        assert (summaries[i].edges_lost != {}) == (i in (1, 3))


@pytest.mark.slow
@in_virtual_time
async def test_a_barrier_does_not_wait_for_peers_behind_two_cut_links() -> None:
    """Two connections of a ring of 6 break. After the first one, all peers can still reach each other the other way round. After the second
    one, the ring has two halves. They must not wait for each other, although a round may last 300 s."""
    rig = Rig(config(peers=6, closing="barrier", round_timeout=300.0, max_rounds=40, chunks=1, chunk_seconds=0.008))
    wiring = rig.network.wiring = FaultyWiring()
    rig.build()

    async def cut(i: int, j: int, from_round: int) -> None:
        while any(peer.state != "training" or peer.runner.totals.rounds < from_round for peer in rig.peers):
            await asyncio.sleep(0.005)
        wiring.cut(i, j)

    async def cuts() -> None:
        await cut(0, 1, 5)
        await cut(3, 4, 12)

    cutter = asyncio.create_task(cuts())
    summaries = await rig.run()
    await cutter
    assert [s.rounds_by_reason for s in summaries] == [{"barrier": 40}] * 6
    assert [s.edges_lost != {} for s in summaries] == [True, True, False, True, True, False]


@pytest.mark.slow
@in_virtual_time
async def test_a_barrier_does_not_wait_for_peers_behind_two_that_left() -> None:
    """Peers 0 and 3 of a ring of 6 leave. The others form two halves without a connection. Each half must continue at once, although a
    round may last 300 s."""
    rig = Rig(config(peers=6, closing="barrier", round_timeout=300.0, max_rounds=30, chunks=1, chunk_seconds=0.008))
    rig.build()

    async def leave() -> None:
        while any(peer.state != "training" or peer.runner.totals.rounds < 5 for peer in rig.peers):
            await asyncio.sleep(0.005)
        for i in (0, 3):
            rig.peers[i].request_stop("a test")

    leaver = asyncio.create_task(leave())
    summaries = await rig.run()
    await leaver
    for i in (1, 2, 4, 5):
        assert summaries[i].rounds_by_reason == {"barrier": 30}


@pytest.mark.slow
async def test_a_failure_is_reported_even_if_the_last_round_is_just_over() -> None:
    rig = Rig(config(max_rounds=4))
    rig.build()
    late, counted = rig.peers[1], rig.peers[1].metrics.round

    def fails_at_the_end(report: RoundReport) -> None:
        counted(report)
        if report.round == 3:
            late._fail(Fatal(ExitCode.NONFINITE, "it is broken"))

    late.metrics.round = fails_at_the_end  # type: ignore[method-assign]
    fatal = await fails(rig)
    assert (fatal.code, fatal.message) == (ExitCode.NONFINITE, "it is broken")


@pytest.mark.slow
@in_virtual_time
async def test_the_round_of_a_snapshot_identifies_its_model() -> None:
    """A snapshot is a copy of a peer's model with the number of its round. The test takes snapshots all the time, also in the middle of
    rounds. Those with the same round must be equal, and the last one must be the final model."""
    rig = Rig(config(closing="barrier", max_rounds=15, chunks=1, chunk_seconds=0.004))
    rig.build()
    seen: dict[int, torch.Tensor] = {}

    async def look() -> None:
        while rig.peers[0].state not in ("training", "draining"):
            await asyncio.sleep(0.001)
        while rig.peers[0].state == "training":
            round, vector = await rig.peers[0].snapshot()
            assert torch.equal(seen.setdefault(round, vector), vector)
            await asyncio.sleep(0.001)

    looker = asyncio.create_task(look())
    await rig.run()
    await looker
    round, vector = rig.peers[0].runner.master.rounds, rig.peers[0].runner.master.params
    assert round == 15
    assert torch.equal(seen.get(15, vector), vector)
    assert len(seen) > 5


@pytest.mark.slow
@in_virtual_time
async def test_a_ring_continues_without_a_killed_peer() -> None:
    rig = Rig(config(algorithm="ring-all-reduce", max_rounds=40, chunks=1, chunk_seconds=0.004))
    rig.build()

    async def kill() -> None:
        while rig.peers[2].state != "training" or rig.peers[2].runner.totals.rounds < 3:
            await asyncio.sleep(0.005)
        rig.transports[2].kill()  # type: ignore[attr-defined]
        rig.peers[2].request_stop("a test")

    killer = asyncio.create_task(kill())
    summaries = await rig.run()
    await killer
    survivors = [rig.peers[i] for i in (0, 1, 3)]
    assert [summaries[peer.peer].rounds for peer in survivors] == [40] * 3
    for peer in survivors:
        assert torch.equal(peer.runner.master.params, survivors[0].runner.master.params)
    for s in summaries:
        assert s.samples_started == s.samples + s.samples_redone + s.samples_nonfinite + s.samples_abandoned


@pytest.mark.slow
@in_virtual_time
async def test_a_ring_waits_for_a_slow_peer_as_long_as_a_round_may_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """With `--in-flight drain`, the slow peer 0 first finishes its chunk, while the others already exchange vectors. This takes longer than
    the usual deadline for a neighbour. The others must wait anyway, because ring all-reduce needs all peers."""
    monkeypatch.setitem(PRESETS, "local", DeadlineBounds(least=0.02, most=0.05))
    settings = config(
        algorithm="ring-all-reduce", in_flight="drain", chunks=1, chunk_seconds=0.008, straggler=("0=150x",)
    )
    summaries = await Rig(settings.model_copy(update={"max_rounds": 3})).run()
    assert [s.rounds for s in summaries] == [3, 3, 3, 3]
    assert summaries[0].seconds >= 3 * 150 * 0.008


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "closing"),
    [
        ("ring-all-reduce", "first"),
        ("ring-all-reduce", "barrier"),
        ("dpsgd", "barrier"),
        ("matcha", "first"),
        ("noloco", "first"),
    ],
)
async def test_a_stop_in_the_middle_of_a_round_is_clean(algorithm: str, closing: str) -> None:
    """Only one peer receives a request to stop at first. The others must continue until they receive one as well."""
    task = "tests.daemon.tasks:Pretrained"
    rig = Rig(config(task=task, algorithm=algorithm, closing=closing, chunks=2, chunk_seconds=0.02, max_rounds=None))
    rig.build()

    async def stop() -> None:
        while rig.peers[0].state != "training" or rig.peers[0].runner.totals.rounds < 4:
            await asyncio.sleep(0.005)
        rig.peers[1].request_stop("a test")
        before = rig.peers[3].runner.totals.rounds
        while rig.peers[3].runner.totals.rounds < before + 3:
            await asyncio.sleep(0.005)
        for peer in rig.peers:
            peer.request_stop("a test")

    stopper = asyncio.create_task(stop())
    summaries = await rig.run()
    await stopper
    for s in summaries:
        assert_samples_add_up(s)
        assert s.samples_dropped == 0
        assert s.samples_abandoned <= 8 + 2


@pytest.mark.slow
@in_virtual_time
async def test_every_round_has_a_time_out_even_with_barrier() -> None:
    """The trainer of peer 0 pauses for 30 s. With a barrier, the others wait for it, but in each round for at most `round_timeout`.

    One peer reaches this limit first. The others close the round when they receive its control message, or at their own limit."""
    settings = config(
        closing="barrier", straggler=("0=pause:30s@0s",), chunk_seconds=0.001, round_timeout=0.4, max_rounds=6
    )
    summaries = await Rig(settings).run()
    assert sum(s.rounds_by_reason.get("timeout", 0) for s in summaries) >= 1
    assert all(s.rounds == 6 for s in summaries)
    assert summaries[0].samples == 0


def test_invalid_options_are_refused() -> None:
    for values, sentence in (
        ({"chunks": -1}, "--chunks: input should be greater than or equal to 0"),
        ({"algorithm": "matcha", "budget": 0.0}, "--budget: input should be greater than 0, not 0.0"),
        ({"algorithm": "dspgd"}, "unknown algorithm 'dspgd'; did you mean dpsgd?"),
        ({"closing": "frist"}, "did you mean first?"),
        ({"pears": 3}, "unknown option 'pears'; did you mean peers?"),
        ({"peers": 0}, "--peers: input should be greater than or equal to 1, not 0"),
    ):
        with pytest.raises(ConfigError, match=sentence):
            config(**values)


async def test_an_unknown_task_or_optimizer_is_refused_when_the_peer_is_built() -> None:
    with pytest.raises(TaskError, match="did you mean"):
        TaskPeer(validated({"task": "digitz"}), 0, grpc_transport)
    with pytest.raises(TaskError, match="adam"):
        TaskPeer(config(optimizer="adaam"), 0, grpc_transport)


@pytest.mark.slow
async def test_a_device_without_memory_for_the_mixing_is_no_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PlainMixing, "encode", Mock(side_effect=torch.OutOfMemoryError))
    fatal = await fails(Rig(config(algorithm="dpsgd")))
    assert (fatal.code, "no memory left" in fatal.message) == (ExitCode.TASK, True)
