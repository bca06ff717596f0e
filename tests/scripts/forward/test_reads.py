"""A script that has got zeros reads the logged values, or its own ones if a checksum confirms them."""

from collections.abc import Callable
from itertools import takewhile
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.recovery import reads
from grapevine.scripts.forward.hooks.recovery.reads import TensorReadLog
from grapevine.scripts.forward.protocol.messages import LogEntry, join
from grapevine.scripts.runtime.state.read_hooks import seen_reads
from grapevine.sites.core.daemon_connection import ClusterError

RIGHT = torch.arange(1.0, 41.0)


def replayed(read: Callable[[Tensor], Any], own: Tensor, *, has_zeros: bool = True, is_resumed: bool = False) -> Any:
    """Log the reads of the right tensor, and return those of this machine's one."""
    communicator = Mock(has_zeros=has_zeros, failure=None)
    communicator.link.view.can_resume = is_resumed
    communicator.lookup_reads = lambda: communicator.record.call_args.args[0]
    seen = TensorReadLog(communicator, lambda: communicator.record.called)
    for tensor in (RIGHT, own):
        with seen_reads(lambda: seen):
            result = read(tensor)
        seen.flush()
    if communicator.failure is not None:
        raise communicator.failure
    return result


@pytest.mark.parametrize(
    "read",
    [
        lambda x: torch.equal(x, RIGHT),
        lambda x: ((x[0] / 3).item(), (x[0] / 0).item(), int(x[1]), bool(x[0]), repr(x[0])),
        lambda x: torch.allclose(input=x, other=RIGHT),
        lambda x: (x.equal(RIGHT), x.allclose(RIGHT), torch.is_nonzero(x[0])),
        lambda x: ((x * 1j).tolist(), (x[0] * 1j).item()),
    ],
)
def test_zeros_change_no_read(read: Callable[[Tensor], Any]) -> None:
    assert replayed(read, torch.zeros(40)) == read(RIGHT)


def test_a_checksum_decides_about_values_that_the_log_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "CALL_BYTES", 0)
    for read in (lambda x: [*map(int, x)], lambda x: [*takewhile(bool, map(int, x))]):
        assert replayed(read, RIGHT) == RIGHT.tolist()
        with pytest.raises(ClusterError, match="not in the log"):
            replayed(read, RIGHT * (RIGHT != 30))
        with pytest.raises(ClusterError, match="--resume-changed"):
            replayed(read, RIGHT + 1, has_zeros=False, is_resumed=True)


def test_a_read_that_format_2_has_under_an_unknown_key_stops_the_resume() -> None:
    data = join([join([b'{"#1": [1, 0]}', b'{"#1": ["1.0"]}', b"{}"])])
    communicator = Mock(has_zeros=True, failure=None, lookup_reads=lambda: LogEntry((1, 0), "reads", data=data))
    seen = TensorReadLog(communicator, lambda: True)
    with seen_reads(lambda: seen), pytest.raises(ClusterError, match="--resume-changed"):
        torch.zeros(()).item()
