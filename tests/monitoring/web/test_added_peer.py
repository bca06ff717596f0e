"""Tests the page of a run that has grown beyond `--peers`."""

from unittest.mock import Mock, patch

from grapevine.monitoring.web.cluster_monitor import ClusterMonitor
from tests.monitoring.web.rig import make_monitor, member, receive_records


async def test_a_broken_link_of_an_added_peer_leaves_the_others_in_the_log() -> None:
    monitor = make_monitor(4)
    receive_records(monitor, member(1, version=11, broken_links=(2,)))
    added = monitor.held[1]._replace(member=member(4, broken_links=(1,)))
    monitor._event_log = log = Mock()
    assert monitor._coordination is not None
    with patch.object(ClusterMonitor, "held", {**monitor.held, 4: added}), patch.object(ClusterMonitor, "membership"):
        monitor._check_connections(monitor._coordination, monitor.now(), 0.0)
    assert log.check_connections.call_args.args[3] == {(1, 2)}
