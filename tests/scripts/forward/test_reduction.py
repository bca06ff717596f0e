"""Tests the reuse of gradient layouts, and the setup of NCCL with a stand-in for its backend."""

import os
import threading
import weakref
from functools import lru_cache
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from grapevine.scripts.forward.hooks.reduction import group
from grapevine.scripts.forward.hooks.reduction.gradient_layout import GradientLayout, VectorFormat
from grapevine.scripts.forward.hooks.reduction.network_group import NetworkGroup, TrustedNetwork
from grapevine.scripts.forward.hooks.reduction.streaming import GradientStreamer
from grapevine.scripts.forward.protocol.messages import GroupPlan

CUDA = torch.device("cuda", 0)


def test_a_cached_format_follows_changed_parameters_and_keeps_none_alive() -> None:
    format_of = lru_cache(4)(VectorFormat)
    vector = torch.empty(13)
    weight, bias, unused = (nn.Parameter(torch.zeros(size)) for size in (6, 3, 1))
    for step, like in enumerate([torch.ones(2, 3), torch.ones(2, 3), torch.ones(3, 2), torch.ones(3, 2).half()], 1):
        weight.grad = None
        weight.data = like
        layout = GradientLayout([weight, bias, unused], format_of)
        gradients = {id(weight): step * like, id(bias): torch.ones(3)}
        layout.write(gradients, vector)
        layout.write_flags(gradients, vector)
        layout.add_to_grad(vector.mul_(2), layout.flags(vector).tolist(), gradients)
        expected = [2 * step * like, torch.full((3,), 2.0 * step), None]
        torch.testing.assert_close([weight.grad, bias.grad, unused.grad], expected)
    assert format_of.cache_info().hits == 1
    reference = weakref.ref(weight)
    del weight, layout
    assert reference() is None


@pytest.mark.parametrize(("version", "blocking"), [((2, 21, 5), 0), ((2, 26, 2), 1), ((2, 27, 3), 0)])
def test_nccl_is_created_so_that_an_error_does_not_end_the_process(
    version: tuple[int, ...], blocking: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = Mock(side_effect=lambda *args: (args[-1].config.blocking, dict(os.environ)))
    monkeypatch.setattr(os, "environ", {**os.environ, "TORCH_NCCL_ENABLE_MONITORING": "1"})
    monkeypatch.setattr(group, "_backend_class", lambda _: backend)
    monkeypatch.setattr(group, "nccl", SimpleNamespace(version=lambda: version))
    found, variables = group.make_backend(CUDA, None, 0, 2, "")
    assert found == blocking
    for name in ("ASYNC_ERROR_HANDLING", "ENABLE_MONITORING", "DUMP_ON_TIMEOUT"):
        assert variables[f"TORCH_NCCL_{name}"] == "0"


def test_the_group_of_a_host_is_not_used_while_another_communicator_connects(monkeypatch: pytest.MonkeyPatch) -> None:
    is_connecting = threading.Event()
    monkeypatch.setattr(NetworkGroup, "_run", lambda *_: is_connecting.set())
    network = TrustedNetwork(lambda: "127.0.0.1:1")
    communicator = Mock(open_stream=Mock(return_value=None))
    streamer = GradientStreamer(communicator, Mock(size_for=lambda _: 2), network)

    def offered_size() -> object:
        streamer.open(Mock(device=CUDA), Mock(rows={}))
        return communicator.open_stream.call_args.args[1]

    assert offered_size() == 2
    network.follow(GroupPlan(1, {0: "127.0.0.1", 1: "127.0.0.1"}), 0, CUDA)
    assert network._group is not None
    assert network._group.thread.ident is None, "this all-reduce still uses the host's group"
    assert offered_size() == 0
    assert is_connecting.wait(60)
    network._group.is_ready = True
    assert offered_size() == 2
    network.close()
