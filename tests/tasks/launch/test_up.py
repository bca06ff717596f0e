"""Tests `grapevine up` and `grapevine peer` with real processes: how runs end, what happens if peers are killed or suspended, and errors at
the start.

After each run, none of its processes may be left."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from grapevine.training.chunks.gradient_process import DAEMON_NICENESS
from tests.conftest import Grapevine
from tests.launch.forked_command import ForkedCommand
from tests.ports import free_block, free_ports
from tests.tasks.launch.tasks import held

pytestmark = pytest.mark.processes
DONE_WITHIN = 100
HELD_TASK = "--task", "tests.tasks.launch.tasks:HeldDigits"
MODEL_BYTES = 4 * (64 * 256 + 256 + 256 * 128 + 128 + 128 * 10 + 10)


@contextmanager
def start_command(*words: str, **environment: str) -> Iterator[ForkedCommand]:
    """Run the command `grapevine WORDS`. At the end of the `with` block, kill the command and all processes that it has started.
    environment: additional environment variables."""
    process = ForkedCommand(words, **environment)
    try:
        yield process
    finally:
        kill_session(process.pid)
        process.wait(10)
        process.stdout.close()
        process.stderr.close()


def kill_session(leader: int) -> None:
    """Kill a command and all processes that it has started. leader: the process id of the command, which is the first process of its
    session."""
    for pid in session(leader):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def session(leader: int) -> list[int]:
    """Return the process ids of a command and of all running processes that it has started. leader: the process id of the command, which is
    the first process of its session."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            fields = (entry / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[3]) == leader and fields[0] != "Z":
            found.append(int(entry.name))
    return found


def assert_no_orphans(leader: int) -> None:
    """Check that a command and all processes that it has started end within ten seconds. leader: the process id of the command."""
    until = time.monotonic() + 10
    while (left := session(leader)) and time.monotonic() < until:
        time.sleep(0.05)
    assert not left


def wait_for(process: ForkedCommand, word: str) -> str:
    """Read the standard output of a command until a line contains the text `word`. Return this line."""
    for line in process.stdout:
        if word in line:
            return line
    raise AssertionError(f"the output does not contain {word!r}; stderr: {process.stderr.read()}")


def wait_until(process: ForkedCommand, condition: Callable[[], bool]) -> None:
    """Wait until the condition is true. Check it whenever the running command prints a line about its progress."""
    until = time.monotonic() + DONE_WITHIN
    while not condition():
        assert time.monotonic() < until, "the condition did not become true"
        wait_for(process, "loss")


def signalled(
    report: Path, words: Sequence[str], victim: int, sign: signal.Signals, code: int = 0
) -> tuple[dict[str, Any], str, str]:
    """Run `grapevine up`, and send a signal to one peer during the training. Return the report of the run, its standard output and its
    standard error.

    report: the path for the report. words: options of the command. victim: the id of the peer that gets the signal `sign`. code: the
    expected exit code."""
    with start_command("up", *HELD_TASK, *words, "--report", str(report), HOLD_FOLDER=str(report.parent)) as process:
        with held(report.parent):
            os.kill(pids_of_peers(process.pid)[victim], sign)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == code, out + err
        assert "Traceback" not in err
        assert_no_orphans(process.pid)
    return json.loads(report.read_text()), out, err


@pytest.mark.smoke
def test_up_trains_to_a_target_and_reports(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    words = [
        "up",
        "--peers",
        "4",
        "--target-loss",
        "2.0",
        "--chunk-seconds",
        "0.002",
        "--straggler",
        "0=4x",
        "--lr",
        "0.5",
        "--alone",
    ]
    with start_command(*words, "--report", str(report), "--eval-every", "0.1") as process:
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)
    for word in (
        "target loss",
        "idle time",
        "bytes sent",
        "rounds",
        "the fastest single machine",
    ):
        assert word in out
    result = json.loads(report.read_text())
    assert result["train_loss"] <= 2.0
    assert 0 < result["seconds_to_target"] <= result["wall_seconds"]
    assert result["samples"] == sum(peer["samples"] for peer in result["peers"])
    assert result["bytes_sent"] == sum(peer["bytes_sent"] for peer in result["peers"])
    assert result["worst_peer_test_accuracy"] == min(peer["test_accuracy"] for peer in result["peers"])
    assert result["curve"][-1]["loss"] <= 2.0 < result["curve"][0]["loss"]
    assert result["compared_loss"] == 2.0
    assert result["curve_alone"][-1]["loss"] <= 2.0
    for peer in result["peers"]:
        fates = ("samples", "samples_redone", "samples_nonfinite", "samples_dropped", "samples_abandoned")
        parts = sum(peer[fate] for fate in fates)
        assert peer["samples_started"] == parts
    documented = (Path(__file__).parents[3] / "docs" / "reference" / "report.md").read_text()
    for name in [*result, *result["peers"][0], *result["curve"][0]]:
        assert f"`{name}`" in documented, f"docs/reference/report.md does not document {name}"


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ring-all-reduce", "matcha"])
def test_up_ends_after_the_set_number_of_rounds(algorithm: str, grapevine: Grapevine, tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    words = ["up", "--peers", "3", "--algorithm", algorithm, "--max-rounds", "12", "--report", str(report)]
    done = grapevine(*words, "--eval-every", "3600")
    assert done.code == 0, done.out + done.err
    result = json.loads(report.read_text())
    assert (result["rounds"], result["seconds_to_target"]) == (12, None)
    assert result["stop_reason"] == "12 rounds are done"
    if algorithm == "ring-all-reduce":
        assert result["consensus_distance"] == 0.0


@pytest.mark.parametrize("sign", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_run_in_order_with_exit_code_0(sign: signal.Signals, tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    with start_command("up", "--peers", "3", "--chunk-seconds", "0.005", "--report", str(report)) as process:
        wait_for(process, "loss")
        os.killpg(process.pid, sign) if sign is signal.SIGINT else process.send_signal(sign)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert "Traceback" not in err
        assert_no_orphans(process.pid)
    result = json.loads(report.read_text())
    assert (result["stop_reason"], result["error"], len(result["peers"])) == ("interrupted", None, 3)


@contextmanager
def suspended_cluster() -> Iterator[ForkedCommand]:
    """Run a cluster whose peers are suspended, so that they do not react when the launcher stops them. So a test can check what the
    launcher does in this situation. The peers continue after the `with` block."""
    with start_command("up", "--peers", "3", "--chunk-seconds", "0.005") as process:
        wait_for(process, "loss")
        peers = pids_of_peers(process.pid)
        for pid in peers:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield process
        finally:
            for pid in peers:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert "Traceback" not in err, out + err
        assert_no_orphans(process.pid)


def test_a_second_interrupt_ends_the_run_immediately_without_orphans() -> None:
    with suspended_cluster() as process:
        process.send_signal(signal.SIGINT)
        wait_for(process, "stopping after SIGINT")
        process.send_signal(signal.SIGINT)
        process.wait(DONE_WITHIN)
    assert process.returncode == 130


def test_a_second_sigterm_has_no_effect() -> None:
    with suspended_cluster() as process:
        for _ in range(2):
            process.send_signal(signal.SIGTERM)
            wait_for(process, "stopping after SIGTERM")
    assert process.returncode == 0


@pytest.mark.slow
def test_peers_do_not_outlive_a_killed_launcher() -> None:
    with start_command("up", "--peers", "3", "--chunk-seconds", "0.005", "--trainer", "process") as process:
        wait_for(process, "loss")
        process.kill()
        process.wait(10)
        assert_no_orphans(process.pid)


#: The length of the runs that must complete after a fault. Their task waits for that fault.
ROUNDS = 200


@pytest.mark.slow
def test_ring_all_reduce_continues_without_a_killed_peer(tmp_path: Path) -> None:
    words = ["--peers", "4", "--algorithm", "ring-all-reduce", "--chunk-seconds", "0.003", "--max-rounds", str(ROUNDS)]
    result, out, err = signalled(tmp_path / "report.json", words, victim=-1, sign=signal.SIGKILL)
    assert "died (killed by signal 9)" in err
    assert re.search(r"peers lost +1 of 4 +peer 3: killed by signal 9 ", out)
    assert (result["peers_lost"], result["lost"]) == (1, {"3": "killed by signal 9"})
    assert [peer["rounds"] for peer in result["peers"]] == [ROUNDS] * 3


def niceness(pid: int) -> set[int]:
    """Return the priorities (niceness) that the threads of a process have in the system."""
    found = set()
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(ProcessLookupError):  # gRPC ends its idle threads at any time
            found.add(os.getpriority(os.PRIO_PROCESS, int(thread)))
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "task", "trainer"),
    [("relay", "digits", "process"), ("dpsgd", "tests.daemon.tasks:Large", "thread")],
)
def test_only_an_option_starts_a_gradient_process(algorithm: str, task: str, trainer: str) -> None:
    """That process must have a higher priority than the rest of the peer."""
    port, own = free_block(2), os.getpriority(os.PRIO_PROCESS, 0)
    words = ("--peers", "2", "--task", task, "--lr", "0.0001", "--metrics-port", str(port), "--algorithm", algorithm)
    with start_command("up", *words, *["--trainer", "process"] * (trainer == "process")) as process:
        wait_for(process, "loss")
        gradient_processes = children(process.pid)
        for i, daemon in enumerate(pids_of_peers(process.pid)):
            assert len(gradient_processes.get(daemon, [])) == (trainer == "process")
            assert own + DAEMON_NICENESS * (trainer == "process") in niceness(daemon)
            assert f'trainer="{trainer}"' in metrics_of(port + i)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)


@pytest.mark.slow
def test_a_run_continues_without_killed_or_stopped_peers(tmp_path: Path) -> None:
    """One peer is killed. Of another peer, only the process that computes gradients is killed. A third peer is stopped with SIGTERM. The
    remaining two peers must complete all rounds, and lose only their exchanges with these three."""
    report = tmp_path / "report.json"
    words = ["--peers", "5", "--algorithm", "shared-batch", "--chunk-seconds", "0.003", "--trainer", "process"]
    words += ["--partition", "iid-fixed"]  # with common data, peer 2 could go idle, and never miss its trainer
    words += [*HELD_TASK, "--max-rounds", str(ROUNDS), "--report", str(report)]
    with start_command("up", *words, HOLD_FOLDER=str(tmp_path)) as process:
        with held(tmp_path):
            peers = pids_of_peers(process.pid)
            trainer = children(process.pid)[peers[2]][0]
            assert niceness(peers[2]) == niceness(trainer), "the process that computes gradients waits for the peer"
            os.kill(peers[4], signal.SIGKILL)
            os.kill(trainer, signal.SIGKILL)
            os.kill(peers[1], signal.SIGTERM)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert "Traceback" not in err
        assert_no_orphans(process.pid)
    assert "died (killed by signal 9)" in err
    assert "died (peer 2: its trainer process was killed by signal 9)" in err
    assert re.search(r"peers lost +2 of 5 +peer 2: its trainer process ", out)
    result = json.loads(report.read_text())
    assert (result["peers_lost"], result["lost"].keys()) == (2, {"2", "4"})
    assert set(result["edges_lost"]) <= {"link_down", "suspect", "declined", "stale", "left"}
    assert result["rounds"] == ROUNDS
    last = {peer["peer"]: peer["round"] for peer in result["peers"]}
    assert last.pop(1) < ROUNDS
    assert last == {0: ROUNDS, 3: ROUNDS}, "both have the final model"


@pytest.mark.parametrize("algorithm", ["sync-sgd", "async-sgd"])
def test_all_workers_report_a_killed_parameter_server_as_the_reason(algorithm: str, tmp_path: Path) -> None:
    words = ["--peers", "3", "--algorithm", algorithm, "--max-seconds", "40", "--chunk-seconds", "0.002", "--head", "1"]
    result, out, err = signalled(tmp_path / "report.json", words, 1, signal.SIGKILL, code=5)
    reason = f"peer 1 died (killed by signal 9); {algorithm} needs its parameter server"
    assert result["error"] == result["stop_reason"]
    assert result["error"].startswith(reason)
    assert [row["peer"] for row in result["peers"]] == [0, 2]
    assert all(reason in row["stop_reason"] for row in result["peers"])
    for worker in (0, 2):
        assert re.search(rf"peer {worker} .*its parameter server, peer 1", err), err
    assert "continues without" not in err
    assert (result["rounds"] is None) == (result["max_staleness"] is None) == (algorithm == "async-sgd")
    assert ("–" in out) == (algorithm == "async-sgd")
    assert "mean of the workers" in out


@pytest.mark.slow
def test_gradients_that_were_never_applied_are_not_in_updates(tmp_path: Path) -> None:
    """Each gradient is held back until 20 others have arrived. So the peers compute about 50 gradients until the model has been updated 30
    times, with 16 samples each. The remaining gradients must not count as samples in the model. Also, no peer may report at the end that it
    continues without another one."""
    report = tmp_path / "report.json"
    words = ["--peers", "4", "--algorithm", "async-sgd", "--simulate-staleness", "20", "--max-rounds", "30"]
    with start_command("up", *words, "--chunk-seconds", "0.01", "--report", str(report)) as process:
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)
    result = json.loads(report.read_text())
    assert (result["rounds"], result["samples"]) == (30, 480)
    assert sum(row["samples_started"] for row in result["peers"]) >= 50 * 16
    for row in result["peers"]:
        assert row["samples_started"] == row["samples"] + row["samples_abandoned"]
    assert "continues without" not in err


def test_stopping_the_parameter_server_ends_the_run(tmp_path: Path) -> None:
    words = ["--peers", "3", "--algorithm", "sync-sgd", "--chunk-seconds", "0.002"]
    result, _, _ = signalled(tmp_path / "report.json", words, 0, signal.SIGTERM)
    assert result["error"] is None
    assert result["stop_reason"] == "peer 0 was stopped (SIGTERM), and sync-sgd needs its parameter server"
    assert {row["stop_reason"] for row in result["peers"]} == {
        "asked: SIGTERM",
        "peer 0 left, and sync-sgd needs its parameter server",
    }


def test_a_run_whose_gradients_are_all_nan_fails_with_a_report(grapevine: Grapevine, tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    words = ["up", "--peers", "2", "--task", "tests.daemon.tasks:Hopeless", "--batch-size", "8", "--chunks", "2"]
    done = grapevine(*words, "--report", str(report))
    assert done.code == 7, done.out + done.err
    result = json.loads(report.read_text())
    assert "10 chunks in a row had NaN or infinite gradients" in result["error"]
    assert "Traceback" not in done.err


def children(leader: int) -> dict[int, list[int]]:
    """Return the running processes that a command has started, grouped by the process id of their parent. leader: the process id of the
    command."""
    by_parent: dict[int, list[int]] = {}
    for pid in session(leader):
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        by_parent.setdefault(parent, []).append(pid)
    return by_parent


def pids_of_peers(leader: int) -> list[int]:
    """Return the process ids of the peers that a command has started, in the order in which they were started. leader: the process id of
    the command."""
    by_parent = children(leader)
    server = next(pid for pid in by_parent.get(leader, []) if by_parent.get(pid))
    # The ids begin again after the highest one. Modulo any larger number, they still ascend from that of the server.
    return sorted(by_parent[server], key=lambda pid: (pid - server) % 2**32)


def metrics_of(port: int) -> str:
    with closing(urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10)) as scrape:
        return str(scrape.read().decode())


def scraped(port: int) -> tuple[float, dict[str, float]]:
    """Read the metrics of a peer. Return how many rounds it has finished, and how many bytes it has received from each neighbour. port: the
    metrics port of the peer."""
    text = metrics_of(port)
    rounds = re.search(r"^grapevine_round\{.*\} (\S+)$", text, re.MULTILINE)
    assert rounds
    received = re.findall(
        r'^grapevine_neighbor_received_bytes_total\{.*neighbor="(\d+)".*\} (\S+)$', text, re.MULTILINE
    )
    return float(rounds[1]), {neighbor: float(moved) for neighbor, moved in received}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "num_senders"), [("dpsgd", 2), pytest.param("relay", 1, marks=pytest.mark.nightly)]
)
def test_a_suspended_peer_exchanges_again_after_it_continues(algorithm: str, num_senders: int, tmp_path: Path) -> None:
    """A peer is suspended until its links break, like a laptop that sleeps. The others must continue without it. Afterwards, it must
    reach their round, and both of its links must work again. Relay sends along a tree, so one link may carry only announcements.

    tests/virtual/test_virtual.py checks how long the others wait."""
    port = free_block(4)
    report = tmp_path / "report.json"
    words = ["up", "--peers", "4", "--topology", "ring", "--chunk-seconds", "0.003", "--metrics-port", str(port)]
    words += ["--algorithm", algorithm, "--log-level", "info"]  # the lost link to a silent peer is no warning
    with start_command(*words, "--report", str(report)) as process:
        wait_for(process, "loss")
        victim = pids_of_peers(process.pid)[3]
        # In the first rounds, the peers have not yet measured how long a neighbour takes, and would wait longer.
        wait_until(process, lambda: scraped(port + 3)[0] > 20 and set(scraped(port + 3)[1]) == {"0", "2"})
        os.kill(victim, signal.SIGSTOP)
        assert any(re.search("peer [02] lost its link to peer 3", line) for line in process.stderr)
        others = max(scraped(port + i)[0] for i in range(3)) + 10
        wait_until(process, lambda: all(scraped(port + i)[0] > others for i in range(3)))
        os.kill(victim, signal.SIGCONT)
        wait_until(process, lambda: scraped(port + 3)[0] > others)
        before = scraped(port + 3)[1]  # with the bytes that had waited in the old connections

        def receives() -> bool:
            # While the graph heals, there can also be a temporary link to peer 1.
            new = sorted(count - before[j] for j, count in scraped(port + 3)[1].items() if j != "1")
            return new[0] > 0 and new[-num_senders] > MODEL_BYTES

        wait_until(process, receives)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)
    result = json.loads(report.read_text())
    assert [peer["pid"] for peer in result["peers"]][3] == victim


@pytest.mark.slow
def test_standalone_peers_connect_by_address_and_serve_status_and_metrics(tmp_path: Path) -> None:
    *ports, metrics_port = free_ports(3)
    config = tmp_path / "peer.toml"
    addresses = ", ".join(f'"127.0.0.1:{port}"' for port in ports)
    config.write_text(f"peers = 2\naddresses = [{addresses}]\nchunk_seconds = 0.005\nmetrics_eval_every = 0.1\n")
    common = ["peer", "--config", str(config)]
    first = [*common, "--peer", "0", "--metrics-port", str(metrics_port)]
    with start_command(*first, "--report", str(tmp_path / "0.json")) as zero:
        wait_for(zero, "waiting for the other peers")
        with start_command(*common, "--metrics-port", "-1", RANK="1") as one:
            wait_for(zero, "training")
            status = subprocess.run(
                [sys.executable, "-m", "grapevine", "status", f"127.0.0.1:{ports[0]}", "--json"],
                capture_output=True,
                text=True,
                check=True,
                timeout=30,
            )
            metrics = ""
            until = time.monotonic() + DONE_WITHIN
            while "grapevine_eval_accuracy_ratio" not in metrics:
                assert time.monotonic() < until, metrics
                metrics = metrics_of(metrics_port)
            one.send_signal(signal.SIGTERM)
            zero.send_signal(signal.SIGINT)
            ends = [peer.communicate(timeout=DONE_WITHIN) for peer in (zero, one)]
            assert (zero.returncode, one.returncode) == (0, 0), ends
            assert_no_orphans(one.pid)
        assert_no_orphans(zero.pid)
    reply = json.loads(status.stdout)
    assert (reply["peer"], reply["num_peers"], reply["trainer"]) == (0, 2, "thread")
    assert reply["state"] in ("STATE_TRAINING", "STATE_RESTING"), (
        "with steps as short as these, one machine may be faster alone"
    )
    assert [neighbor["state"] for neighbor in reply["neighbors"]] == ["alive"]
    for name in (
        "grapevine_rounds_total",
        "grapevine_samples_total",
        "grapevine_train_loss",
        "grapevine_neighbor_sent_bytes_total",
        "grapevine_trainer_seconds_total",
        "grapevine_staleness_updates_bucket",
        "grapevine_build_info",
    ):
        assert name in metrics
    report = json.loads((tmp_path / "0.json").read_text())
    assert report["rounds"] >= 1
    assert report["stop_reason"] == "asked: SIGINT"


def test_a_standalone_worker_writes_its_report_when_the_parameter_server_is_killed(tmp_path: Path) -> None:
    report, ports = tmp_path / "1.json", free_ports(2)
    common = ["peer", "--peers", "2", "--algorithm", "sync-sgd", "--chunk-seconds", "0.002", "--metrics-port", "-1"]
    common += [word for port in ports for word in ("--address", f"127.0.0.1:{port}")]
    with (
        start_command(*common, "--peer", "0", "--listen", f"127.0.0.1:{ports[0]}") as server,
        start_command(*common, "--peer", "1", "--listen", f"127.0.0.1:{ports[1]}", "--report", str(report)) as worker,
    ):
        wait_for(worker, "training")
        os.kill(server.pid, signal.SIGKILL)
        out, err = worker.communicate(timeout=DONE_WITHIN)
        assert worker.returncode == 5, out + err
    result = json.loads(report.read_text())
    assert result["error"] == result["stop_reason"]
    assert "sync-sgd needs its parameter server" in result["error"]
    assert f"grapevine: {result['error']}" in err
    assert "its parameter server, peer 0" in err
    assert result["samples_started"] >= result["samples"]


def test_a_task_with_a_lock_like_that_of_tqdm_ends_without_a_warning(tmp_path: Path) -> None:
    task = "import multiprocessing\nfrom grapevine.training.tasks import digits\nclass Job(digits.DigitsMLP):\n"
    task += "    def model(self):\n        digits.lock = multiprocessing.RLock()\n        return super().model()\n"
    (tmp_path / "job.py").write_text(task)
    command = [sys.executable, "-m", "grapevine", *("up", "--peers", "1", "--task", "job:Job", "--max-rounds", "2")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True)
    assert "leaked" not in done.stderr


def test_an_occupied_port_has_exit_code_3() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        words = ["peer", "--peer", "0", "--peers", "2", "--address", f"127.0.0.1:{port}", "--address", "127.0.0.1:1"]
        with start_command(*words, "--metrics-port", "-1") as process:
            _, err = process.communicate(timeout=DONE_WITHIN)
            assert process.returncode == 3
            # Other libraries, such as gRPC, must not print anything about the error.
            assert err == f"grapevine: peer 0 can't listen: another process uses 127.0.0.1:{port}\n"


def test_a_peer_that_never_appears_has_exit_code_4() -> None:
    ports = free_ports(2)
    addresses = [word for port in ports for word in ("--address", f"127.0.0.1:{port}")]
    words = ["peer", "--peer", "0", "--peers", "2", *addresses, "--listen", f"127.0.0.1:{ports[0]}"]
    with start_command(*words, "--start-timeout", "1", "--metrics-port", "-1") as process:
        _, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 4
        assert f"peer 1 (127.0.0.1:{ports[1]}) did not appear within 1 s" in err


def test_an_occupied_metrics_port_ends_the_cluster_with_one_sentence(grapevine: Grapevine) -> None:
    port = free_block(3) + 1
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", port))
        taken.listen()
        done = grapevine("up", "--peers", "3", "--metrics-port", str(port - 1))
        assert done.code == 3
        assert f"127.0.0.1:{port}" in done.err
        assert "Traceback" not in done.err


@pytest.mark.slow
def test_an_interrupt_before_the_training_has_exit_code_0(tmp_path: Path) -> None:
    words = (
        "--peers",
        "3",
        "--task",
        "tests.tasks.launch.tasks:SlowToLoad",
    )  # the training can't begin before the signal
    with start_command("up", *words, LOADED=str(tmp_path / "loaded")) as process:
        wait_for(process, "starting")
        os.killpg(process.pid, signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert "interrupted before training began" in out
        assert "Traceback" not in err
        assert_no_orphans(process.pid)
