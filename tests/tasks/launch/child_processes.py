"""Processes that take the place of peers in the tests of the launcher, to test how it handles unusual behaviour. Each function here is the
main function of such a process. Each process imports this module, so the import must be fast."""

import signal
import socket
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from grapevine.launch.slots.start import Slot
    from grapevine_topology import Solutions


def ignores_stop(channel: socket.socket) -> None:
    """Report to the launcher that this peer is ready. Then ignore all messages, also the one to stop, and never end."""
    channel.sendall(b'{"kind": "ready_at", "content": 1.0}\n')
    while True:
        signal.pause()


def closes_channel_and_runs_on(channel: socket.socket, done: socket.socket) -> None:
    """Close the connection to the launcher, but never end the process. done: a socket to the test. It gets a message when the connection is
    closed."""
    channel.close()
    done.sendall(b"closed")
    while True:
        signal.pause()


def sends_summary_in_parts(channel: socket.socket) -> None:
    """Send the final summary of a peer to the launcher, and end. The summary has 300 kB and is sent in three parts with pauses between
    them, so the launcher must put them together."""
    message = b'{"kind": "summary", "content": {"rounds": "' + b"x" * 300_000 + b'"}}\n'
    for first, last in ((0, 7), (7, 200_000), (200_000, len(message))):
        channel.sendall(message[first:last])
        time.sleep(0.2)


def cannot_solve_matcha(slot: Slot, end: socket.socket, solved: Solutions) -> None:
    """Run a peer that can't compute the schedule of MATCHA itself. So it fails unless the launcher sends the schedule."""
    from grapevine.tasks.launch.child import child_main  # fast, because the fork server has already imported it
    from grapevine_topology import matcha

    matcha.solve.cache_clear()  # the fork server may have computed and stored a schedule
    vars(matcha).pop("activation_probabilities")
    child_main(slot, end, solved)
