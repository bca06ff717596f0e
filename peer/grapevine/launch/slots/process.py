"""Start a peer in its slot, for all commands: with the gRPC transport, and an HTTP server for the web page and the metrics."""

import asyncio
import errno
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final

import torch

from grapevine.assembly.parts import BAD_INPUT
from grapevine.checkpoints.checkpoints import OtherLayout
from grapevine.daemon.base_peer import BasePeer, BoundPorts
from grapevine.daemon.peer import Peer
from grapevine.launch.addresses import page_listen
from grapevine.launch.slots.start import Slot
from grapevine.members.deadlines import PRESETS
from grapevine.monitoring.web.other_pages import plain_url
from grapevine.options.config import Config
from grapevine.options.scenario import Scenario
from grapevine.security.keyring import Keyring, is_local
from grapevine.security.secret import store_read_token
from grapevine.system.address import Address, host_of
from grapevine.system.exit_codes import CheckpointsInUse, ConfigError, ExitCode, Fatal, OtherModel
from grapevine.system.logs import configure_logs
from grapevine.system.output import FileInUse
from grapevine.transport.grpc import GrpcTransport
from grapevine.transport.grpc_channel import listen_error
from grapevine.transport.message_stream import SlowNetwork

try:
    import resource
except ImportError:  # on Windows
    resource = None  # type: ignore[assignment]


#: How many files and sockets a peer allows its process to open. A link needs up to five. So with the usual limit of 1024, a peer could have
#: only about 190 neighbours on one host.
OPEN_FILES: Final = 65_536
#: Measured numbers of open files: for a process without connections, per connected neighbour, and per peer that the launcher starts.
FILES, FILES_OF_A_LINK, FILES_OF_A_CHILD = 30, 4, 4


def raise_file_limit() -> None:
    """Raise the limit for open files of this process as far as the system allows, up to OPEN_FILES."""
    if resource is None:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # some systems allow less than their hard limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def check_open_files(links: int, children: int = 0) -> None:
    """Raise ConfigError if this process or one of its children needs more files than the system lets it open.

    Args:
        links: The largest number of neighbours of any peer.
        children: The number of peers that this process starts.
    """
    raise_file_limit()
    if resource is None:
        return
    needed = FILES + max(FILES_OF_A_LINK * links, FILES_OF_A_CHILD * children)
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if allowed != resource.RLIM_INFINITY and allowed < needed:
        raise ConfigError(
            f"this process may open {allowed} files, but needs about {needed}; raise the limit (ulimit -n), or run fewer peers"
        )


@asynccontextmanager
async def open_peer[P: Peer](
    slot: Slot, make_peer: Callable[..., P], prepare: Callable[[P], None] = lambda peer: None, *, loaded_in: float = 0.0
) -> AsyncIterator[P]:
    """Build a peer and its network, and serve its web page and its metrics inside a `with` block. The block calls `Peer.run`.

    All errors are raised as Fatal.

    Args:
        make_peer: Takes the options, the peer's id, a function that makes the transport, and `begins`.
        prepare: Called with the new peer, before the process starts threads.
        loaded_in: The seconds that the model and the data have needed to load before this call.
    """
    config, peer = slot.config, slot.number

    def make_transport(local_peer: Peer) -> GrpcTransport:
        return grpc_transport(slot, local_peer, _slow_network(local_peer.parts.scenario, config.seed + peer))

    prepare_process(config)
    began = time.monotonic()
    async with AsyncExitStack() as opened:
        try:
            local_peer = make_peer(config, peer, make_transport, begins=slot.begins)
            opened.push_async_callback(local_peer.close)
            check_open_files(len(local_peer.parts.schedule.links(0, peer)))
            prepare(local_peer)
        except FileInUse as error:
            raise CheckpointsInUse(ExitCode.CONFIG, str(error)) from None
        except OtherLayout as error:
            raise OtherModel(ExitCode.CONFIG, str(error)) from None
        except BAD_INPUT as error:
            raise Fatal(ExitCode.CONFIG, str(error)) from None
        local_peer.allow_for_loading(loaded_in + time.monotonic() - began)
        kill = getattr(signal, "SIGKILL", signal.SIGTERM)  # on Windows, SIGTERM has the same effect
        for crash in local_peer.parts.scenario.crash:
            if crash.peer == peer:
                events = asyncio.get_running_loop()
                local_peer.on_start.append(partial(events.call_later, crash.at, os.kill, os.getpid(), kill))
        async with serving_web(config, local_peer, slot.keyring, slot.page_port):
            yield local_peer


def prepare_process(config: Config) -> None:
    configure_logs(config.log_format, config.log_level, config.peer)
    raise_file_limit()
    torch.set_num_threads(1)


def grpc_transport(slot: Slot, peer: BasePeer, network: SlowNetwork | None = None) -> GrpcTransport:
    credentials, timeout = slot.keyring.credentials(slot.number), PRESETS[slot.config.preset].least
    return GrpcTransport(
        peer.identity,
        slot.config.listen,
        service=peer,
        credentials=credentials,
        timeout=timeout,
        network=network,
        forwarders=slot.forwarders,
    )


def _slow_network(scenario: Scenario, seed: int) -> SlowNetwork | None:
    network = scenario.network
    return None if network is None else SlowNetwork(network.latency, network.jitter, network.bandwidth, seed)


@asynccontextmanager
async def serving_web(config: Config, peer: BasePeer, keyring: Keyring, port: int = 0) -> AsyncIterator[None]:
    """Serve the web page and the metrics of a peer inside a `with` block, if it has a port for them. Raises Fatal if that is in use.

    Args:
        port: See `Slot.page_port`.
    """
    if config.metrics_port < 0:
        yield
        return
    from grapevine.monitoring.web.server import WebServer, listen  # aiohttp is slow to import

    address = Address(host_of(page_listen(config.listen, config.metrics_port)), port or config.metrics_port)
    tokens = () if is_local(str(address)) else keyring.read_tokens()
    try:
        listener = listen(*address)
    except OSError:
        why = listen_error(str(address))
        if why.errno == errno.EADDRNOTAVAIL:  # the peer's own port would fail next
            raise Fatal(ExitCode.PORT, f"peer {peer.peer} can't listen: {why.strerror}") from None
        advice = "; try another --metrics-port" if why.errno == errno.EADDRINUSE else ""
        raise Fatal(ExitCode.PORT, f"peer {peer.peer} can't serve metrics: {why.strerror}{advice}") from None
    peer.bound = BoundPorts(peer.peer, "", listener.getsockname()[1])
    peer.monitor.page = plain_url(config.page or "") or str(address._replace(port=peer.bound.metrics_port))
    if tokens:
        with suppress(OSError):  # the page works without the file
            store_read_token(tokens[0], peer.bound.metrics_port)
    server = WebServer(peer.monitor, peer.metrics, tokens)
    try:
        await server.start(listener)
        yield
    finally:
        await server.stop()
