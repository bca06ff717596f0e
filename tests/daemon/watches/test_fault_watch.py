"""What the operator sees of a faulty peer, and which checkpoints are kept."""

from pathlib import Path

import pytest
from rich.console import Console

from grapevine.checkpoints.checkpoints import KEPT, CheckpointFolder, files_of
from grapevine.checkpoints.snapshot import read
from grapevine.cli.status import tables
from grapevine.members.anomaly import Anomaly, Screened
from grapevine.monitoring.metrics import _fault
from tests.daemon.rig import Rig, config


async def test_a_verdict_is_reported_once_and_cleared() -> None:
    peer = Rig(config(peers=2)).build().peers[0]
    text = "peer 0 is quarantined since round 7: its updates are 120 times as large"
    peer.control.coordination.publish_anomaly(Anomaly(0, "update", 120.0, 7), 0.0)
    console = Console(width=300)
    with console.capture() as shown:
        console.print(*tables(peer.status()))
    assert text in shown.get()
    assert text in peer.summary().fault
    assert peer.metrics.source is not None
    assert _fault(peer.metrics.source) == {("quarantined", "update"): 1.0}
    peer.fault_watch.check()
    peer.fault_watch.check()
    peer.control.coordination.publish_anomaly(None, 1.0)
    peer.fault_watch.check()
    assert [(each.kind, each.times) for each in peer.monitor.events] == [("quarantined", 1), ("cleared", 1)]
    await peer.close()


async def test_the_summary_repeats_a_dispute_that_has_ended() -> None:
    peer = Rig(config(peers=2)).build().peers[0]
    for anomaly, text in ((Anomaly(0, "update", 120.0, 7, (1,)), "is disputed"), (None, "was disputed from round 7")):
        peer.control.coordination.publish_anomaly(anomaly, 0.0)
        peer.fault_watch.check()
        (sentence,) = peer.fault_watch.summary()
        assert text in sentence
    await peer.close()


async def test_large_updates_are_reported_once_and_are_no_fault() -> None:
    peer = Rig(config(peers=2)).build().peers[0]
    for count, events in ((1, []), (3, [("large", 1)]), (4, [("large", 1)])):
        peer.control.coordination.publish_screened(Screened(0.0, 0, count, 17.0), 0.0)
        peer.fault_watch.check()
        assert [(each.kind, each.times) for each in peer.monitor.events] == events
    assert "withheld none of the updates of peer 0: 4 were unusually large" in peer.fault_watch.summary()[0]
    peer.control.coordination.publish_screened(Screened(0.25, 1, 4, 170.0), 0.0)
    assert "withheld 25.0% of the updates of peer 0: 1 was capped" in peer.fault_watch.summary()[0]
    assert (peer.summary().fault, peer.summary().withheld_fraction) == ("", 0.25)
    await peer.close()


@pytest.mark.slow
async def test_a_run_resumes_from_the_checkpoints_before_a_fault(tmp_path: Path) -> None:
    async def train(rounds: int, **options: object) -> str:
        rig = Rig(config(peers=2, closing="barrier", max_rounds=rounds, checkpoint=tmp_path, **options))
        await rig.run()
        return rig.peers[0].resumed

    for rounds in (1, 2, 3):
        await train(rounds)
    folder = CheckpointFolder(tmp_path, 0)
    assert folder.keep_before(0) is None
    kept, *_ = map(folder.keep_before, (2, 3, 4))
    folder.close()
    assert [len(files_of(tmp_path / f"before-round-{round}", 0)) for round in (2, 3, 4)] == [2, 0, 3]
    for rounds in range(4, 4 + KEPT):
        await train(rounds)
    assert read(files_of(tmp_path, 0)[0]).round == 4
    assert (await train(3, resume=str(kept))).startswith("round 2,")
