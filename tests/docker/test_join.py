"""Tests docker/join.py, with which a container finds out its peer id and the number of peers. It uses the DNS server of Docker, which is
simulated here. test_cluster.py uses the real one."""

from collections.abc import Callable
from pathlib import Path

import pytest

from docker.join import (
    ABSENT,
    CONFIG,
    LOOKUP_SECONDS,
    STABLE_SECONDS,
    CannotJoin,
    find_peers,
    given_peers,
    replica,
    secret_options,
)
from grapevine.security.secret import new_secret, read_token


class Network:
    """A simulated DNS server and a simulated clock, as one container sees them. The containers of a service are called replicas and have
    numbers from 1.

    running: returns the numbers of the replicas that run at a given time, in seconds. own: the number of this replica. prefix: the
    beginning of the names of the containers."""

    def __init__(self, running: Callable[[float], set[int]], own: int = 1, prefix: str = "grapevine-peer-") -> None:
        self.seconds = 0.0
        self._running, self._own, self._prefix = running, own, prefix

    def find_peers(self, peers: int | None) -> tuple[int, list[str]]:
        return find_peers("peer", peers, self._find_replicas, self._own_name, lambda: self.seconds, self._wait)

    def _find_replicas(self, service: str) -> frozenset[str]:
        return frozenset(f"{self._prefix}{k}" for k in self._running(self.seconds))

    def _own_name(self) -> str:
        return f"{self._prefix}{self._own}"

    def _wait(self, seconds: float) -> None:
        self.seconds += seconds


def names(count: int) -> list[str]:
    return [f"grapevine-peer-{k}" for k in range(1, count + 1)]


def one_by_one(count: int, every: float) -> Callable[[float], set[int]]:
    """Return a function for `Network`, with which the replicas 1 to `count` start one after the other, every `every` seconds."""
    return lambda seconds: {k for k in range(1, count + 1) if seconds >= (k - 1) * every}


def test_all_replicas_count_the_same_number() -> None:
    """Twelve containers start, one every second. Each container counts the others, and must wait long enough to find all twelve."""
    for own in range(1, 13):
        network = Network(one_by_one(12, 1.0), own)
        network.seconds = own - 1.0
        assert network.find_peers(None) == (own - 1, names(12))
        assert 11 + STABLE_SECONDS <= network.seconds <= 11 + STABLE_SECONDS + 2 * LOOKUP_SECONDS


def test_with_a_given_number_a_peer_waits_until_all_replicas_run() -> None:
    network = Network(one_by_one(4, 2.0))
    assert network.find_peers(4) == (0, names(4))
    assert network.seconds == 6.0


def test_a_peer_counts_the_highest_number_while_another_replica_is_stopped() -> None:
    assert Network(lambda seconds: {1, 2, 5}, own=2).find_peers(None) == (1, names(5))


def test_with_a_given_number_a_peer_starts_without_a_missing_replica() -> None:
    network = Network(lambda seconds: {1, 2, 4}, own=4)
    assert network.find_peers(4) == (3, names(4))
    assert network.seconds == STABLE_SECONDS


def test_a_replica_above_the_given_number_is_refused() -> None:
    with pytest.raises(CannotJoin, match=r"this is replica 6 of 'peer', but GRAPEVINE_PEERS is 4") as error:
        Network(lambda seconds: {1, 2, 3, 4, 5, 6}, own=6).find_peers(4)
    assert error.value.code == CONFIG
    assert Network(lambda seconds: {1, 2, 3, 4, 5, 6}, own=2).find_peers(4) == (1, names(4))


def test_replicas_that_keep_changing_cause_an_error() -> None:
    with pytest.raises(CannotJoin, match="kept changing for 60 s") as error:
        Network(lambda seconds: {1, 2 + int(seconds / 2)}).find_peers(None)
    assert error.value.code == ABSENT


def test_a_container_outside_the_service_is_refused() -> None:
    with pytest.raises(CannotJoin, match=r"not among the replicas of 'peer' \(grapevine-peer-1\)"):
        Network(lambda seconds: {1}, own=2).find_peers(None)
    with pytest.raises(CannotJoin, match="no such service"):
        Network(lambda seconds: set()).find_peers(3)


def test_two_services_with_the_same_name_are_refused() -> None:
    def find_replicas(service: str) -> frozenset[str]:
        return frozenset({"grapevine-peer-1", "grapevine-peer-gpu-1"})

    with pytest.raises(CannotJoin, match="grapevine-peer-gpu-1 also has the DNS name 'peer'"):
        find_peers("peer", None, find_replicas, lambda: "grapevine-peer-1")


def test_replica_splits_the_name_of_a_container() -> None:
    assert replica("my-run-peer-12.my-run_default") == ("my-run-peer-", 12)
    assert replica("old_style_peer_3") == ("old_style_peer_", 3)
    for name in ("7f3a9c2b11de", "peer", "peer-0", "-3"):
        with pytest.raises(CannotJoin, match="must end with a number"):
            replica(name)


def test_given_peers_reads_the_environment() -> None:
    assert given_peers({}) is None
    assert given_peers({"GRAPEVINE_PEERS": ""}) is None
    assert given_peers({"GRAPEVINE_PEERS": "6"}) == 6
    for wrong in ("0", "-1", "six"):
        with pytest.raises(CannotJoin, match="GRAPEVINE_PEERS must be a number"):
            given_peers({"GRAPEVINE_PEERS": wrong})


def test_the_peers_of_a_project_share_a_secret_and_prometheus_gets_the_read_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    token = tmp_path / "read"
    first, second = (secret_options({}, token) for _ in range(2))
    assert first == second
    option, file = first
    assert option == "--secret-file"
    assert token.read_text() == read_token(Path(file).read_text().strip())
    assert Path(file).stat().st_mode & 0o777 == 0o600


def test_two_containers_can_write_the_read_token_at_the_same_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The containers write to the same folder, and their processes have the same process id. So the id can't be part of the name of a
    temporary file."""
    token, environment = tmp_path / "read", {"GRAPEVINE_SECRET": new_secret()}

    def replace(new_file: Path, target: Path) -> Path:
        monkeypatch.undo()
        secret_options(environment, token)
        return new_file.replace(target)

    monkeypatch.setattr(Path, "replace", replace)
    secret_options(environment, token)
    assert token.read_text() == read_token(environment["GRAPEVINE_SECRET"])
    assert list(tmp_path.iterdir()) == [token]


def test_a_secret_from_the_user_replaces_that_of_the_volume(tmp_path: Path) -> None:
    token, file, secret = tmp_path / "read", tmp_path / "file", new_secret()
    file.write_text(f"{secret}\n{new_secret()}\n")
    for environment in ({"GRAPEVINE_SECRET": secret}, {"GRAPEVINE_SECRET_FILE": str(file)}):
        assert secret_options(environment, token) == []
        assert token.read_text() == read_token(secret)
    with pytest.raises(CannotJoin, match="No such file"):
        secret_options({"GRAPEVINE_SECRET_FILE": str(tmp_path / "missing")}, token)
