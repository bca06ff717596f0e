"""Runs the command, and records all that its daemon writes to other machines, before TLS: control messages, vectors and snapshots."""

import os
import runpy

from grapevine.daemon.snapshots import Snapshots
from grapevine.transport.control import ControlSender
from grapevine.transport.grpc import GrpcTransport


def record(kind, data):
    with open(os.environ["RECORD"], "a") as file:
        print(kind, bytes(data).hex(), file=file)


put, exchange, snapshot = ControlSender.put, GrpcTransport.exchange, Snapshots.for_other_peer


def recording_put(sender, message):
    record("control", message.SerializeToString())
    put(sender, message)


def recording_exchange(transport, peer, key, vector, *rest, **options):
    record("vector", vector.numpy().tobytes())
    return exchange(transport, peer, key, vector, *rest, **options)


async def recording_snapshot(snapshots):
    if (packed := await snapshot(snapshots)) is not None:
        record("snapshot", packed.numpy().tobytes())
    return packed


ControlSender.put, GrpcTransport.exchange, Snapshots.for_other_peer = (
    recording_put,
    recording_exchange,
    recording_snapshot,
)
runpy.run_module("grapevine", run_name="__main__")
