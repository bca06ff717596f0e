"""Measures how soon two peers detect a silent cut, and how soon they connect again after it.

In a silent cut, all packets between the hosts of the peers are lost, but no peer gets an error.

    sudo python tests/transport/silent_cut.py [--seconds 60]

Two network namespaces represent the hosts, and a bridge in a third one is the switch between them. The cut removes a port from the bridge.
Both network interfaces stay up, so TCP gets no error. The peers run `grapevine peer`, and this program reads the times from their log.

For comparison, the program also uses a gRPC channel with default options. Over this channel, it requests the status of a peer again and
again, with a time limit of 1 s for each request.

Prints one JSON object with times in seconds. Needs root and iproute2.
"""

import argparse
import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import grpc
import grpc.aio

from grapevine.security.certificates import ANY_MEMBER, issue
from grapevine.security.secret import VARIABLE, new_secret
from grapevine.wire import gossip_pb2 as wire

ADDRESSES = ("10.79.0.1", "10.79.0.2")
PORT = 7000
RECONNECT_LIMIT = 120.0
"""Seconds to wait for a new connection after the cut."""


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


class Network:
    """Two simulated hosts and the switch between them, each in a network namespace of its own."""

    def __init__(self) -> None:
        self.hosts = [f"grapevine-{os.getpid()}-{name}" for name in ("a", "b")]
        self._switch = f"grapevine-{os.getpid()}-s"

    @contextmanager
    def up(self) -> Iterator[Network]:
        """Create the network namespaces, and delete them at the end."""
        namespaces = [self._switch, *self.hosts]
        try:
            for name in namespaces:
                ip("netns", "add", name)
            ip("-n", self._switch, "link", "add", "br0", "type", "bridge")
            ip("-n", self._switch, "link", "set", "br0", "up")
            for number, (host, address) in enumerate(zip(self.hosts, ADDRESSES, strict=True)):
                self._plug(host, address, f"port{number}")
            yield self
        finally:
            for name in namespaces:
                subprocess.run(["ip", "netns", "del", name], check=False, stderr=subprocess.DEVNULL)

    def _plug(self, host: str, address: str, port: str) -> None:
        ip("-n", host, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", self._switch)
        ip("-n", host, "addr", "add", f"{address}/24", "dev", "eth0")
        for name, device in ((host, "lo"), (host, "eth0"), (self._switch, port)):
            ip("-n", name, "link", "set", device, "up")
        ip("-n", self._switch, "link", "set", port, "master", "br0")

    def cut(self) -> None:
        """Stop the traffic: all packets between the hosts are lost until `heal` is called."""
        ip("-n", self._switch, "link", "set", "port1", "nomaster")

    def heal(self) -> None:
        ip("-n", self._switch, "link", "set", "port1", "master", "br0")


class LoggedProcess:
    """A process on a simulated host. A thread stores each line that the process prints, with the time."""

    def __init__(self, host: str, *command: str) -> None:
        self.process = subprocess.Popen(
            ["ip", "netns", "exec", host, *command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.lines: list[tuple[float, str]] = []
        self._more = threading.Condition()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._more:
                self.lines.append((time.monotonic(), line.rstrip()))
                self._more.notify_all()

    def seconds_until(self, text: str | tuple[str, ...], since: float, limit: float) -> float | None:
        """Wait for a line that contains this text, or one of several texts. Return how many seconds after `since` the process printed it.

        Return None if there is no such line within `limit` seconds."""
        texts = (text,) if isinstance(text, str) else text

        def found() -> float | None:
            return next((at - since for at, line in self.lines if at >= since and any(t in line for t in texts)), None)

        with self._more:
            self._more.wait_for(lambda: found() is not None, max(since + limit - time.monotonic(), 0.0))
            return found()

    @contextmanager
    def running(self) -> Iterator[LoggedProcess]:
        """Return the process, and stop it at the end of the `with` block."""
        try:
            yield self
        finally:
            self.process.terminate()
            try:
                self.process.wait(20)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()


def start_peer(network: Network, number: int) -> LoggedProcess:
    """Start `grapevine peer` for peer `number` on its simulated host."""
    addresses = [word for address in ADDRESSES for word in ("--address", f"{address}:{PORT}")]
    options = ["--peer", str(number), "--peers", "2", *addresses, "--listen", f"{ADDRESSES[number]}:{PORT}"]
    more = ["--metrics-port", "-1", "--chunk-seconds", "0.1", "--log-level", "info"]
    return LoggedProcess(network.hosts[number], sys.executable, "-m", "grapevine", "peer", *options, *more)


async def request_status_repeatedly() -> None:
    """Request the status of peer 1 again and again over a gRPC channel with default options. Print the result of each request."""
    credentials = issue([os.environ[VARIABLE]])
    tls = grpc.ssl_channel_credentials(credentials.authorities, credentials.key, credentials.certificate)
    name = [("grpc.ssl_target_name_override", ANY_MEMBER)]
    async with grpc.aio.secure_channel(f"{ADDRESSES[1]}:{PORT}", tls, options=name) as channel:
        request: Any = channel.unary_unary("/grapevine.v1.Gossip/Status", wire.StatusRequest.SerializeToString)
        while True:
            try:
                await request(wire.StatusRequest(), timeout=1.0)
                print("answered", flush=True)
            except grpc.aio.AioRpcError as error:
                print(f"failed: {error.code().name}", flush=True)
            await asyncio.sleep(0.1)


def measure(seconds: float | None, *, reference: bool) -> dict[str, object]:
    """Cut the network, and return the measured times.

    Args:
        seconds: Duration of the cut. With None, it lasts until both peers have dropped their connection.
        reference: Whether to measure a plain gRPC channel too.
    """
    with ExitStack() as stack:
        network = stack.enter_context(Network().up())
        peers = [stack.enter_context(start_peer(network, number).running()) for number in (0, 1)]
        first_lines = [(process, "training") for process in peers]
        if reference:
            plain = stack.enter_context(LoggedProcess(network.hosts[0], sys.executable, __file__, "--plain").running())
            first_lines.append((plain, "answered"))
        for process, text in first_lines:
            if process.seconds_until(text, 0.0, time.monotonic() + 60) is None:
                raise SystemExit(f"a process did not print {text!r} within 60 s; its output: {process.lines}")
        cut_at = time.monotonic()
        network.cut()
        if seconds is not None:
            time.sleep(seconds)
        elif any(process.seconds_until("lost its link", cut_at, 60.0) is None for process in peers):
            raise SystemExit("a peer kept its dead connection")
        noticed = [process.seconds_until(("continues without", "lost its link"), cut_at, 0.0) for process in peers]
        healed_at = time.monotonic()
        network.heal()
        again = [process.seconds_until("again", healed_at, RECONNECT_LIMIT) for process in peers]
        return {
            "cut_seconds": seconds,
            "noticed_seconds": noticed,
            "again_seconds": again,
            "plain_channel_again_seconds": (
                plain.seconds_until("answered", healed_at, RECONNECT_LIMIT) if reference else None
            ),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60.0, help="Duration of the cut")
    parser.add_argument(
        "--until-dropped", action="store_true", help="End the cut when both peers have dropped their connection"
    )
    parser.add_argument(
        "--plain", action="store_true", help="Run the reference channel; this program uses it internally"
    )
    parser.add_argument("--no-reference", action="store_true", help="Measure only the peers")
    a = parser.parse_args()
    if a.plain:
        asyncio.run(request_status_repeatedly())
    os.environ[VARIABLE] = new_secret()
    signal.signal(
        signal.SIGTERM, lambda *_: sys.exit("stopped by SIGTERM")
    )  # this also stops the peers and deletes the namespaces
    print(json.dumps(measure(None if a.until_dropped else a.seconds, reference=not a.no_reference)))


if __name__ == "__main__":
    main()
