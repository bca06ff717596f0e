"""A site whose loop has finished writes its last checkpoint, also if a round is just ending."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from grapevine.sites.daemon import gossip_peer
from grapevine.sites.daemon.gossip_peer import GossipPeer


def peer_in_closed_round(round_timeout: float) -> Mock:
    return Mock(
        config=Mock(round_timeout=round_timeout),
        _trainer=Mock(is_open=False),
        _checkpoints=Mock(are_written=True),
        snapshots=AsyncMock(),
        stop_reason="",
    )


@pytest.mark.parametrize(("round_timeout", "least"), [(300.0, 0.0), (0.0, 300.0)])
async def test_it_waits_for_the_next_round(round_timeout: float, least: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip_peer, "OPENING_SECONDS", least)
    saving = asyncio.create_task(GossipPeer._save_at_end(peer := peer_in_closed_round(round_timeout)))
    await asyncio.sleep(0)
    peer.snapshots.between_rounds.assert_not_called()

    peer._trainer.is_open = True
    await saving
    peer.snapshots.between_rounds.assert_awaited_once_with(is_last=True)
    peer._checkpoints.failed.assert_not_called()


async def test_it_reports_a_round_that_does_not_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip_peer, "OPENING_SECONDS", 0.0)
    await GossipPeer._save_at_end(peer := peer_in_closed_round(round_timeout=0.05))
    peer.snapshots.between_rounds.assert_not_called()
    peer._checkpoints.failed.assert_called_once()
