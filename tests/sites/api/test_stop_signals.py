"""Delivers a held signal, without a daemon."""

import signal

import pytest

from grapevine.sites.api.stop_signals import StopSignals


def test_the_first_process_of_a_container_exits_although_the_kernel_drops_its_signal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(signal, "getsignal", lambda _: signal.SIG_DFL)
    monkeypatch.setattr(signal, "raise_signal", lambda _: None)
    (signals := StopSignals()).begin_leaving(signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"):
        signals.close()
