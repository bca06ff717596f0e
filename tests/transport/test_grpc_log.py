"""Tests which errors of gRPC's server reach the log."""

import importlib
import logging

import pytest
from grpc._cython import cygrpc  # type: ignore[attr-defined]


def test_a_client_that_disappears_at_the_end_of_a_call_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    importlib.import_module("grapevine.transport.grpc")
    for error in (cygrpc.ExecuteBatchError("gone"), KeyError("a defect")):
        logging.getLogger(cygrpc.__name__).error("%s", error.args[0], exc_info=error)
    assert caplog.messages == ["a defect"]
