"""Tests the options and the size that docker/task.py gives to a peer."""

from pathlib import Path

import pytest

from docker.join import CannotJoin
from docker.task import command, holding_size, live_size, peer_environment, quorum_options, stored_size, variables_of
from grapevine.launch.slots.start import configured_slot
from grapevine.options.config import Config, validated
from grapevine.options.sources import load
from grapevine.security.secret import VARIABLE, new_secret
from tests.docker.engine import ROOT

DEMO = ROOT / "docker" / "demo.toml"


def config_of(folder: Path, edit: str, variables: dict[str, str]) -> Config:
    (file := folder / "cluster.toml").write_text((ROOT / "docker" / "cluster.toml").read_text() + edit)
    environment = peer_environment(variables, variables_of(file), variables_of(DEMO))
    return load({}, environment, file, lambda task, _: (task, {"lr": 0.01, "batch_size": 24} if ":" in task else {}))


@pytest.mark.parametrize(
    ("edit", "variables", "expected"),
    [
        ("", {}, (64, 0.3, 0.03, ("0=4x",))),
        ("lr = 0.2", {"GRAPEVINE_STRAGGLER": ""}, (64, 0.2, 0.03, ())),
        ("", {"GRAPEVINE_TASK": "own:Task"}, (24, 0.01, 0, ())),
        ('task = "digits"\nlr = 0.3', {}, (16, 0.3, 0, ())),
        ("", {"GRAPEVINE_OPTIMIZER": "adam"}, (64, 0.001, 0.03, ("0=4x",))),
        ('optimizer = "adam"', {"GRAPEVINE_LR": "0.3"}, (64, 0.3, 0.03, ("0=4x",))),
    ],
    ids=["demo", "changed demo", "own task", "task in the file", "adam", "adam with a rate"],
)
def test_the_settings_of_the_demo_apply_only_without_a_task(
    edit: str, variables: dict[str, str], expected: object, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = config_of(tmp_path, edit, variables)
    assert (config.batch_size, config.lr, config.chunk_seconds, config.straggler) == expected
    assert not capsys.readouterr().err


@pytest.mark.parametrize("name", ["PEER", "LISTEN", "ADDRESSES", "METRICS_PORT"])
def test_an_option_that_compose_would_override_is_refused(name: str) -> None:
    with pytest.raises(CannotJoin, match=f"unset GRAPEVINE_{name}:"):
        peer_environment({f"GRAPEVINE_{name}": "1"}, {}, {})


def test_a_new_container_takes_the_size_only_from_running_ones(tmp_path: Path) -> None:
    folder = tmp_path / "containers"
    assert live_size(folder) is stored_size(folder / "a") is None
    with holding_size(folder / "a", 6):
        assert live_size(folder) == 6
    assert (live_size(folder), stored_size(folder / "a")) == (None, 6)
    with holding_size(folder / "b", 3):
        assert live_size(folder) == 3


@pytest.mark.parametrize(("peer", "num_known"), [(0, 3), (2, 3), (3, 4), (5, 6)])
def test_each_replica_gets_its_slot_and_the_initial_size(
    peer: int, num_known: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, new_secret())
    words = command(peer, 3, "127.0.0.", 7000, [])[5:]
    pairs = list(zip(words[::2], words[1::2], strict=True))
    values = {flag[2:]: value for flag, value in pairs if flag != "--address"}
    slot = configured_slot(validated({**values, "addresses": [value for flag, value in pairs if flag == "--address"]}))
    assert (slot.number, slot.config.peers) == (peer, 3)
    assert slot.addresses == {k: f"127.0.0.{k + 1}:7000" for k in range(num_known)}


def test_only_a_minority_with_shared_data_gets_a_lower_quorum() -> None:
    assert quorum_options(4, 2, {}) == ["--min-peers", "2"]
    assert not quorum_options(4, 3, {})
    assert not quorum_options(4, 2, {"GRAPEVINE_MIN_PEERS": "3"})
    assert not quorum_options(4, 2, {"GRAPEVINE_PARTITION": "own"})
