"""Searches all that a run sends and writes for the value of an option with `per_host`."""

import asyncio
import json
from pathlib import Path
from urllib.request import urlopen

import pytest

from grapevine.launch.addresses import free_address
from grapevine.security.keyring import Keyring
from grapevine.security.secret import new_secret
from grapevine.transport.client import connect
from tests.options.test_task_options import JOB
from tests.scripts.conftest import machine
from tests.scripts.machines import Start

__all__ = ["machine"]

MARKER = "only-for-this-host"


async def answers(address: str, secret: str) -> list[bytes]:
    """Return the status, the invitation, the snapshot, the page's data and the metrics of a peer."""
    client, status = await connect(address, [Keyring((secret,))], 60)
    snapshot = bytearray()
    try:
        invitation = await client.invitation()
        await client.stream_snapshot(lambda piece, _: snapshot.extend(piece), 1 << 20, 60)
    finally:
        await client.close()
    assert json.loads(invitation.options)["task_options"] == ["hidden=5"]
    found = [status.SerializeToString(), invitation.SerializeToString(), bytes(snapshot)]
    for path in ("state", "metrics"):
        with await asyncio.to_thread(urlopen, f"http://127.0.0.1:{status.metrics_port}/{path}", timeout=60) as reply:
            found.append(reply.read())
    return found


@pytest.mark.processes
def test_a_per_host_value_is_in_no_message_and_no_file(machine: Start, tmp_path: Path) -> None:
    address, secret = free_address(), new_secret()
    (tmp_path / "job.py").write_text(JOB)
    (tmp_path / "key").write_text(secret)
    (tmp_path / "key").chmod(0o600)
    files = "--secret-file key --checkpoint saved --save model.safetensors --report report.json"
    options = f"--address {address} --task job.py --hidden 5 --data {MARKER} --max-rounds 100000000 {files}"
    host = machine("grapevine", "peer", *options.split())
    host.wait_for(", training")
    sent = asyncio.run(answers(address, secret))
    machine("grapevine", "evict", address, "--all", "--secret-file", "key").finish()
    output = host.finish()
    assert not any(MARKER.encode() in each for each in sent)
    assert MARKER not in output
    assert secret not in output
    assert all(any(tmp_path.glob(each)) for each in ("saved/peer-0/*", "model.safetensors", "report.json"))
    holders = [each.name for each in tmp_path.rglob("*") if each.is_file() and MARKER.encode() in each.read_bytes()]
    assert holders == ["seen"], "only the task itself has written it"
