"""Fixtures that provide a `Rig`, with which a test starts and connects peers.

`rig` runs a test with each kind of connection. `memory_rig` and `grpc_rig` use only one kind.
"""

from collections.abc import AsyncIterator

import pytest

from .rig import PATIENCE_SECONDS, Rig


@pytest.fixture(autouse=True)
def patient_local_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the time limit ends for only one of two peers, the other one has a link that ends at once. Tests expect a link to stay."""
    monkeypatch.setattr("grapevine.transport.local.CONNECT_SECONDS", PATIENCE_SECONDS)


@pytest.fixture(params=["memory", "grpc", "local"])
async def rig(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    rig = Rig(request.param)
    yield rig
    await rig.stop()


@pytest.fixture
async def memory_rig() -> AsyncIterator[Rig]:
    rig = Rig("memory")
    yield rig
    await rig.stop()


@pytest.fixture
async def grpc_rig() -> AsyncIterator[Rig]:
    rig = Rig("grpc")
    yield rig
    await rig.stop()
