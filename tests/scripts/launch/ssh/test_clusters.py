"""Tests the guide "Start a cluster" with the daemons of OpenSSH and Slurm: `make test-clusters`."""

import json
import os
import re
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import slow_links

from grapevine.channel.variables import FIRST
from grapevine.system.exit_codes import ExitCode
from tests.scripts.gossip.runs import TRAIN, check_same_model, printed
from tests.scripts.launch.ssh import fork_server
from tests.scripts.launch.ssh.lab import NAMES, ROOT, Expected, Lab, guide_commands, laboratory, wait_until

pytestmark = [
    pytest.mark.scripts,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not slow_links.is_possible(), reason="needs root and iproute2"),
]
needs_slurm = pytest.mark.skipif(not shutil.which("slurmd"), reason="needs slurmd, slurmctld and srun")
needs_iptables = pytest.mark.skipif(not shutil.which("iptables"), reason="needs iptables")
#: For the commands of the guide, and for tests that depend on process groups or command lines.
new_interpreters = pytest.mark.usefixtures("without_forks")
RUN = "exec grapevine run --hosts alice,bob,carol"


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Expected:
    return Expected(tmp_path_factory.mktemp("python"))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with fork_server.running(tmp_path_factory.mktemp("forks") / "socket") as address:
        yield address


@pytest.fixture
def lab(server: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    if not Path("/usr/sbin/sshd").exists():
        pytest.skip("needs the server of OpenSSH")
    with laboratory(tmp_path_factory.mktemp("lab")) as made:
        made.fork_server = server
        yield made


@pytest.fixture
def without_forks(lab: Lab) -> None:
    lab.fork_server = None


def wait_for_step(lab: Lab, step: int, *names: str) -> None:
    """Wait until hosts of a run with `--log-dir ../logs` have made a step."""
    for name in names:
        log = lab.project.parent / "logs" / f"{name}.log"
        wait_until(lambda log=log: log.exists() and f"step {step} " in log.read_text())  # type: ignore[misc]


@new_interpreters
def test_the_ssh_command_of_the_guide_has_the_result_of_python(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    done = lab.start(guide_commands("run --hosts")).finish()
    expected.check(done, lab.project)
    assert "carol (1 process, copy)" in done.err
    assert not lab.leftovers()
    assert sorted(os.listdir(lab.project)) == ["out", "train.py"]


def test_hosts_with_gossip_end_with_the_same_model_also_after_a_restart(lab: Lab) -> None:
    lab.start_sshd()
    shutil.copy(TRAIN, lab.project / "train.py")
    options = f"--algorithm dpsgd --topology ring --log-dir ../logs --env END={lab.folder}/end"
    run = lab.start(f"{RUN} {options} train.py epochs=100000")
    wait_for_step(lab, 30, *NAMES[1:])
    lab.kill("bob", "script_process")
    logs = [lab.project.parent / "logs" / f"{name}.log" for name in NAMES[1:]]
    wait_until(lambda: "the run is at step" in logs[1].read_text())
    (lab.folder / "end").touch()
    run.finish()
    check_same_model([each.read_text() for each in logs], error=0.5)
    assert (lab.project / "model-0.pt").exists()
    assert not lab.leftovers()


def test_hosts_import_plug_ins_from_the_copied_folder(lab: Lab) -> None:
    lab.start_sshd()
    shutil.copy(TRAIN, lab.project / "train.py")
    shutil.copy(ROOT / "examples/plug_ins.py", lab.project / "mine.py")
    options = "--algorithm mine:ExactDiffusion --topology mine:Barbell --log-dir ../logs"
    lab.start(f"exec grapevine run --hosts alice,bob {options} train.py").finish()
    check_same_model([(lab.project.parent / "logs" / f"{name}.log").read_text() for name in ("alice", "bob")])
    assert not lab.leftovers()


@pytest.mark.parametrize("site", [0, 1])
def test_hosts_do_not_wait_for_a_site_without_a_step(site: int, lab: Lab) -> None:
    lab.start_sshd()
    (lab.project / "train.py").write_text(
        f"import sys, runpy\nif 'site={site}' not in sys.argv: runpy.run_path({TRAIN!r})"
    )
    done = lab.start(f"{RUN} --partition own train.py site={{peer}}").finish(ExitCode.ABSENT)
    assert "the run can't begin without" in done.err
    assert not lab.leftovers()


@pytest.mark.parametrize("failure", ["1 / 0", "import absent"])
def test_the_failure_of_one_site_reaches_the_exit_code(lab: Lab, failure: str) -> None:
    lab.start_sshd()
    (lab.project / "train.py").write_text(
        f"import sys, runpy\nrunpy.run_path({TRAIN!r})\nif 'site=1' in sys.argv: {failure}"
    )
    lab.start(f"{RUN} --partition own train.py site={{peer}}").finish(ExitCode.INCOMPLETE)
    assert (lab.project / "model-0.pt").exists()
    assert not lab.leftovers()


def test_a_host_that_is_lost_until_the_end_gives_an_error_and_the_model(lab: Lab) -> None:
    for name in NAMES[1:]:  # the sites would wait a minute for its return
        (lab.home(name) / "modules").mkdir()
        (lab.home(name) / "modules/sitecustomize.py").write_text(
            "from grapevine.gossip import ending\nending.RETURN_SECONDS = 2.0"
        )
    lab.start_sshd()
    shutil.copy(TRAIN, lab.project / "train.py")
    options = f"--partition own --log-dir ../logs --env END={lab.folder}/end"
    run = lab.start(f"{RUN} {options} train.py site={{peer}} epochs=100000")
    run.wait_for("step 20 ")
    lab.kill("carol")
    (lab.folder / "end").touch()
    assert "the run ended without" in run.finish(ExitCode.INCOMPLETE).err
    assert (lab.project / "model-0.pt").exists()


@pytest.mark.nightly
def test_a_run_succeeds_without_its_evicted_first_host(lab: Lab) -> None:
    lab.start_sshd()
    shutil.copy(TRAIN, lab.project / "train.py")
    run = lab.start(f"{RUN} --partition own --env END={lab.folder}/end train.py site={{peer}} epochs=100000")
    run.wait_for("step 20 ")
    lab.start(f"grapevine evict {lab.address('bob')}:7000 0").finish()
    run.wait_for("the script on alice ended with exit code 10")
    (lab.folder / "end").touch()
    assert "restarting it" not in run.finish().err
    assert any(lab.project.glob("model-[12].pt"))
    assert not lab.leftovers()


def test_a_host_that_never_joins_gives_an_error_and_the_model(lab: Lab) -> None:
    lab.start_sshd()
    lab.kill("carol")
    shutil.copy(TRAIN, lab.project / "train.py")
    done = lab.start(f"{RUN} --partition own train.py site={{peer}}").finish(ExitCode.INCOMPLETE)
    assert "the run ended without the data of carol" in done.err
    assert (lab.project / "model-0.pt").exists()


@pytest.mark.nightly
def test_a_warning_signal_without_a_handler_ends_the_command(lab: Lab) -> None:
    lab.start_sshd()
    run = lab.start(f"{RUN} --min-peers 3 --log-dir ../logs train.py --epochs 3 --until {lab.folder}/go")
    wait_for_step(lab, 9, *NAMES[1:])
    run.process.send_signal(signal.SIGUSR2)
    assert "restarting it" not in run.finish(128 + signal.SIGUSR2).err


def test_the_hostfile_of_the_guide_works_in_a_shared_folder(lab: Lab, expected: Expected) -> None:
    lab.start_sshd(shares_folder=True)
    done = lab.start(guide_commands("--hostfile")).finish()
    expected.check(done, lab.project)
    assert "alice (2 processes, shared folder), bob (1 process, shared folder)" in done.err
    assert not lab.leftovers()


#: The second host reaches the shared folder first, and so becomes its writer. Its worker never finishes starting.
LATE_WRITER = f"""
import glob, os, signal, sys, time
number = os.environ.get("SLURM_PROCID", os.environ.get("{FIRST}"))
if "LATE" in os.environ and "script_process" in str(sys.orig_argv):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    time.sleep(1000)
if number == "1":
    os.environ["LATE"] = "1"
while number == "0" and not glob.glob(".grapevine-*/0"):
    time.sleep(0.05)
"""


@pytest.mark.usefixtures("without_forks")
@pytest.mark.parametrize("place", ["ssh", "slurm"])
@pytest.mark.nightly
def test_the_results_arrive_if_the_writer_of_a_shared_folder_never_joins(
    place: str, lab: Lab, expected: Expected
) -> None:
    (modules := lab.folder / "modules").mkdir()
    (modules / "sitecustomize.py").write_text(LATE_WRITER)
    if place == "ssh":
        lab.start_sshd(shares_folder=True)
        command = f"grapevine run --hosts alice,bob --env PYTHONPATH={modules}"
    else:
        lab.start_slurm()
        command = f"PYTHONPATH={modules} srun -N 2 grapevine run --min-peers 1"
    done = lab.start(f"{command} train.py --epochs 3").finish()
    expected.check(done, lab.project)
    assert "takes over writing the results" in done.err
    assert "exit code" not in done.err


@pytest.mark.nightly
def test_output_and_files_survive_the_host_that_was_shown(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    words = ["two words", 'it\'s "quoted"', "$HOME;*", "", "é\n"]
    secret = lab.start("grapevine secret ../secret; cat ../secret").finish().out.split()[-1]
    options = "--min-peers 3 --log-dir ../logs --secret-file ../secret --env GREETING='good day'"
    run = lab.start(f"{RUN} {options} train.py --epochs 3 --until {lab.folder}/go {shlex.join(words)}")
    wait_for_step(lab, 9, *NAMES[1:])
    assert not any(lab.processes(name, secret) for name in NAMES)
    wait_until((lab.project / "out/early.pt").exists)  # during the training
    lab.kill("alice", "grapevine.scripts.launch.ssh.agent")
    (lab.folder / "go").touch()
    run.wait_for("step 19")
    wait_until(lambda: (lab.project.parent / "logs/alice.log").read_text().count("step 9 ") == 2)
    lab.kill("bob", "script_process")
    run.wait_for("the script on bob ended with exit code 137; restarting it")
    (lab.folder / "go.2").touch()
    expected.check(run.finish(), lab.project)
    assert run.out.splitlines()[0] == f"words {json.dumps(words)} good day"
    assert not lab.leftovers()


@pytest.mark.parametrize("sign", [signal.SIGUSR1, signal.SIGTERM])
@pytest.mark.nightly
def test_a_script_that_ends_early_with_exit_code_0_ends_no_other(
    sign: signal.Signals, lab: Lab, expected: Expected
) -> None:
    lab.start_sshd()
    run = lab.start(
        f"{RUN} --min-peers 3 --log-dir ../logs train.py --epochs 3 --polite --until {lab.folder}/go {{peer}}"
    )
    wait_for_step(lab, 9, *NAMES[1:])
    lab.kill("alice", "script_process", sign)
    if sign is signal.SIGTERM:
        run.wait_for("the script on alice ended with exit code 143\n")
        (lab.folder / "go").touch()
    else:
        run.wait_for("waiting for the script on bob, carol|waiting for the script on carol, bob")
        (lab.folder / "go").touch()
        run.wait_for("the script on alice ended with fewer steps")
    (lab.folder / "go.2").touch()
    expected.check(run.finish(), lab.project)
    assert 'words ["2"]' in (lab.project.parent / "logs/carol.log").read_text()


@new_interpreters
@pytest.mark.nightly
def test_hosts_that_lack_something_are_named_with_the_cure(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    (lab.home("bob") / "env/bin").mkdir(parents=True)
    (lab.home("bob") / "env/bin/python").symlink_to(Path(sys.executable).resolve())
    (lab.home("carol") / "env").symlink_to(sys.prefix)
    done = lab.start(f"{RUN} --python '~/env/bin/python' train.py --epochs 3").finish()
    expected.check(done, lab.project)
    assert re.search("alice is excluded from the run: it has no ~/env/bin/python; install Python .* --python", done.err)
    assert re.search("bob is excluded from the run: its .*env/bin/python lacks Grapevine .*; add --install", done.err)


@pytest.mark.nightly
def test_the_others_train_if_the_first_host_lacks_a_package_and_one_the_port(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    (lab.home("carol") / "modules").mkdir()
    (lab.home("carol") / "modules/rare.py").touch()
    lab.start(f"exec python -m http.server --bind {lab.address('bob')} 7000", on="bob").wait_for("Serving")
    run = lab.start(f"{RUN} train.py --epochs 3 --needs rare --until {lab.folder}/go")
    run.wait_for("alice is excluded")  # otherwise carol can finish before alice's import fails
    for name in ("go", "go.2"):
        (lab.folder / name).touch()
    done = run.finish()
    expected.check(done, lab.project)
    assert re.search("alice is excluded from the run: its .* lacks the module rare; add --install", done.err)
    assert re.search("bob is excluded from the run: it can't listen on port 7000: .* --port", done.err)


@needs_iptables
def test_the_command_of_the_guide_works_on_hosts_that_accept_only_ssh(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    lab.accept_only_ssh(*NAMES)
    done = lab.start(guide_commands("run --hosts").replace("train.py", "--min-peers 3 train.py --epochs 3")).finish()
    expected.check(done, lab.project)
    assert "they connect through ssh" in done.err
    assert "3 peers: " in done.err
    assert not lab.leftovers()


@needs_iptables
@pytest.mark.nightly
def test_sites_that_accept_only_ssh_survive_dropped_connections(lab: Lab) -> None:
    lab.start_sshd()
    lab.accept_only_ssh(*NAMES)
    shutil.copy(TRAIN, lab.project / "train.py")
    options = f"--partition own --log-dir ../logs --env END={lab.folder}/end"
    run = lab.start(f"{RUN} {options} train.py site={{peer}} epochs=100000")
    run.wait_for("step 20 ")
    logs = [lab.project.parent / "logs" / f"{name}.log" for name in NAMES[1:]]
    lab.kill("laptop", "\0bob\0echo")  # only its tunnel
    run.wait_for("the ssh tunnel of bob is open again")
    lab.kill("laptop", "\0alice\0")  # also the connection to its agent
    run.wait_for("alice is back")
    earlier = len(logs[0].read_text())
    wait_until(lambda: "the run is at step" in logs[0].read_text()[earlier:], lambda: run.err)
    wait_for_step(lab, int(re.findall(r"the run is at step (\d+)", logs[0].read_text())[-1]) + 60, "alice")
    (lab.folder / "end").touch()
    assert "bob is back" not in run.finish().err
    check_same_model([each.read_text() for each in logs], error=0.5)
    assert not lab.leftovers()
    assert not lab.processes("laptop")


@needs_iptables
@pytest.mark.nightly
def test_without_port_forwarding_one_host_must_be_reachable_at_its_host_name(lab: Lab, expected: Expected) -> None:
    lab.start_sshd(settings="AllowTcpForwarding no")
    lab.accept_only_ssh("alice", "bob")
    command = "exec grapevine run --hosts alice,bob --min-peers 2 train.py --epochs 3"
    (line,) = lab.start(command).finish(ExitCode.CONFIG).err.splitlines()
    assert re.search("bob can't join the run: .* its sshd forbids port forwarding .*AllowTcpForwarding", line)

    public, private, config = "10.80.0.1", lab.address("bob"), lab.folder / "ssh_config"
    config.write_text(config.read_text().replace(private, public))
    for name in ("laptop", "alice"):
        lab.start(f"ip route add {public} via {private}", on=name).finish()
    lab.start(f"iptables -t nat -A PREROUTING -d {public} -j DNAT --to {private}", on="bob").finish()
    lab.start("iptables -I INPUT -m conntrack --ctstate DNAT -j ACCEPT", on="bob").finish()
    done = lab.start(command).finish()
    expected.check(done, lab.project)
    assert "2 peers: " in done.err


@pytest.mark.nightly
def test_an_error_of_the_script_appears_once_and_ends_all(lab: Lab) -> None:
    lab.start_sshd()
    done = lab.start(f"{RUN} --min-peers 3 train.py --fails").finish(1)
    assert done.err.count("RuntimeError: the script has a bug") == 1, done.err
    assert f'File "{lab.project}/train.py"' in done.err
    assert (lab.project / "out/early.pt").exists()
    assert not lab.leftovers()


@pytest.mark.parametrize(
    ("line", "error", "options"),
    [("open('data/rows.csv')", "FileNotFoundError", ""), ("typo", "NameError", "--algorithm dpsgd")],
)
@pytest.mark.nightly
def test_an_error_in_the_first_line_appears_once_and_no_host_starts_again(
    line: str, error: str, options: str, lab: Lab
) -> None:
    lab.start_sshd()
    (lab.project / "train.py").write_text(line)
    done = lab.start(f"{RUN} {options} train.py").finish(1)
    assert done.err.count(error) == done.err.count("ended with exit code") == 1, done.err
    assert ("only with --copy PATH" in done.err) == (error == "FileNotFoundError")
    assert not lab.leftovers()


@pytest.mark.nightly
def test_the_loss_of_the_first_host_causes_a_line_and_another_page(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    run = lab.start(
        f"{RUN} --min-peers 3 --metrics-port 9100 --log-dir ../logs train.py --epochs 3 --until {lab.folder}/go"
    )
    wait_for_step(lab, 9, *NAMES[1:])
    lab.start(f"ip link set {slow_links.INTERFACE} down", on="alice").finish()
    run.wait_for(r"(?s)alice has not answered.*(bob|carol): web page of this peer: \S+\n")
    host, page = re.findall(r"(bob|carol): web page of this peer: (\S+)", run.err)[-1]
    (token,) = lab.home(host).glob("tmp/grapevine-host-*/.state/grapevine/read-token-9100")
    page += f"?token={token.read_text()}"
    fetch = f"from urllib.request import *; print(build_opener(ProxyHandler({{}}), HTTPCookieProcessor()).open({page!r}).read())"
    assert "<html" in lab.start(shlex.join(["python", "-c", fetch])).finish().out
    (lab.folder / "go").touch()
    (lab.folder / "go.2").touch()
    expected.check(run.finish(), lab.project)


@pytest.mark.nightly
def test_failures_of_jump_hosts_and_another_version_are_named(lab: Lab) -> None:
    lab.start_sshd()
    routes = {
        "closed": "ProxyJump alice:23",
        "denied": "ProxyJump absent@alice",
        "behind": "ProxyJump alice\nPort 23",
        "mute": "ProxyCommand true",
    }
    with (lab.folder / "ssh_config").open("a") as config:
        config.writelines(f"Host {name}\nHostName {lab.address('bob')}\n{route}\n" for name, route in routes.items())
    (lab.home("carol") / "modules").mkdir()
    (lab.home("carol") / "modules/sitecustomize.py").write_text(
        "from grapevine.system import version\nversion.__version__ = '0.0.7'"
    )
    run = lab.start(f"grapevine run --hosts {','.join(routes)},ssh://carol:22 train.py").finish(2)
    assert f"closed: ssh: connect to host {lab.address('alice')} port 23: Connection refused" in run.err
    assert f"denied is excluded from the run: absent@{lab.address('alice')}: Permission denied" in run.err
    assert "behind: its jump host can't connect to it: connect failed: Connection refused" in run.err
    assert "mute: its jump host or ProxyCommand closed the connection" in run.err
    assert "carol:22 is excluded from the run: it has Grapevine 0.0.7, but the local host has" in run.err


@pytest.mark.nightly
def test_results_that_cannot_be_written_here_stay_on_the_host(lab: Lab, expected: Expected) -> None:
    lab.start_sshd()
    (lab.project / ".gitignore").write_text("out\n")
    (lab.project / "out").touch()
    done = lab.start("grapevine run --hosts alice --split loader train.py --epochs 3").finish(2)
    (kept,) = re.findall("can't write .*; the results stay in alice:(.+)", done.err)
    expected.check_files(Path(kept))


@pytest.mark.parametrize("end", ["ctrl-C", "kill", "cut"])
@new_interpreters
@pytest.mark.nightly
def test_nothing_stays_on_the_hosts(lab: Lab, end: str) -> None:
    lab.start_sshd()
    run = lab.start(
        f"exec grapevine run --hosts alice,bob --log-dir ../logs train.py --epochs 3 --until {lab.folder}/go"
    )
    wait_for_step(lab, 9, "alice", "bob")
    assert lab.leftovers()
    if end == "ctrl-C":
        os.killpg(run.process.pid, signal.SIGINT)
        run.finish(130)
        assert (lab.project / "out/early.pt").exists()
        assert not lab.leftovers()
    elif end == "kill":
        run.kill()
    else:
        lab.start(f"ip link set {slow_links.INTERFACE} down").finish()
    wait_until(lambda: not lab.leftovers(), lab.leftovers)


@new_interpreters
@pytest.mark.nightly
def test_checkpoints_survive_on_the_hosts_and_end_in_the_folder_of_the_user(lab: Lab) -> None:
    """The script writes empty checkpoints itself, so that the test sees where each one travels."""
    lab.start_sshd()
    (lab.project / "train.py").write_text(
        "import json, pathlib, sys, time\n"
        "from grapevine.scripts.checkpoints.script_checkpoints import Header, write\n"
        "request = next(word for word in pathlib.Path('/proc/self/cmdline').read_text().split('\\0') if word[:1] == '{')\n"
        "folder = pathlib.Path(json.loads(request)['options']['checkpoint'])\n"
        "folder.mkdir(parents=True, exist_ok=True)\n"
        "found = sorted(folder.glob('script-*.ckpt'))\n"
        "[path.unlink() for path in found]\n"
        "write(folder, Header((int(sys.argv[1]),), (), 0, 0, [], {}), [], memoryview(b''))\n"
        "print('found', *[path.name for path in found], '.')\n"
        "time.sleep(float(sys.argv[2]))\n"
    )
    command = "exec grapevine run --hosts alice --checkpoint saved --resume-changed train.py"
    killed = lab.start(f"{command} 1 1000")
    killed.wait_for(r"found \.")
    killed.kill()
    wait_until(lambda: not lab.processes("alice", "grapevine"))
    assert f"found script-{1:012}.ckpt ." in lab.start(f"{command} 2 0").finish().out
    assert not lab.leftovers()
    assert f"found script-{2:012}.ckpt ." in lab.start(f"{command} 3 0".replace("alice", "bob")).finish().out
    assert [path.name for path in (lab.project / "saved").glob("*.ckpt")] == [f"script-{3:012}.ckpt"]


@needs_slurm
def test_the_slurm_command_of_the_guide_has_the_result_of_python(lab: Lab, expected: Expected) -> None:
    lab.start_slurm()
    done = lab.start(guide_commands("srun --nodes 3 grapevine run")).finish()
    expected.check(done, lab.project)
    assert "3 peers: " in done.err
    assert not [*(lab.folder / "state/grapevine/slurm").iterdir()]


@needs_slurm
def test_the_slurm_command_of_the_guide_trains_a_task(lab: Lab) -> None:
    lab.start_slurm()
    shutil.copy(ROOT / "examples/my_task.py", lab.project)
    command = guide_commands("srun --nodes 2 grapevine peer").strip()
    done = lab.start(f"{command} --save model.safetensors").finish()
    assert (done.out + done.err).count("has the final model of the run, from 2 peers") == 2, done.out + done.err
    assert (lab.project / "model.safetensors").exists()
    assert not [*(lab.folder / "state/grapevine/slurm").iterdir()]


@needs_slurm
@pytest.mark.parametrize("kind", ["task", "script"])
@pytest.mark.nightly
def test_the_batch_script_of_the_guide_continues_after_its_warning(kind: str, lab: Lab) -> None:
    lab.start_slurm()
    job, log = guide_commands("scontrol requeue"), lab.project / "slurm-1.out"
    if kind == "task":
        words, started, resumed = (
            "peer --checkpoint saved --max-seconds 3000",
            "ready, training",
            "it continues in round",
        )
        job = job.replace("run --checkpoint saved train.py", words)
    else:
        started, resumed = "step 9 ", "fast-forwards to the checkpoint"
        job = job.replace("train.py", f"train.py --epochs 3000 --until {lab.folder}/go")
    (lab.project / "job").write_text(job)
    log.touch()
    lab.start("sbatch --nodes 2 job").finish()
    wait_until(lambda: started in log.read_text(), log.read_text)
    lab.start("scancel --batch --signal USR1 1").finish()
    (lab.folder / "go").touch()
    (lab.folder / "go.2").touch()
    wait_until(lambda: lab.start("squeue -h -o %T").finish().out.strip() == "PENDING", log.read_text)
    time.sleep(2)  # Slurm refuses a job's start in the same second in which it has revoked the job's credential
    lab.start("scontrol update JobId=1 StartTime=now").finish()  # Slurm would wait two minutes
    wait_until(lambda: resumed in log.read_text(), log.read_text)
    assert started in log.read_text().partition(resumed)[0], "the output of the first job stays"


@needs_slurm
@pytest.mark.nightly
def test_a_batch_job_with_several_tasks_on_a_node(lab: Lab, expected: Expected) -> None:
    lab.start_slurm()
    job = "sbatch --wait --nodes 2 --ntasks 3 -o ../out -e ../err --wrap 'srun grapevine run train.py --epochs 3' >/dev/null"
    done = lab.start(f"{job}; cat ../out; cat ../err >&2").finish()
    expected.check(done, lab.project)
    assert "3 peers: " in done.err


@needs_slurm
@pytest.mark.parametrize("shell", ["salloc -N3", "srun -N3 --pty sh"])
@pytest.mark.nightly
def test_only_srun_in_an_interactive_shell_makes_a_cluster(shell: str, lab: Lab, expected: Expected) -> None:
    lab.start_slurm()
    (lab.project.parent / "typed").write_text(
        'test "$SLURM_PTY_PORT" && grapevine run --split loader train.py 2>../alone && '
        "srun --overlap -N3 grapevine run train.py --epochs 3 >../out 2>../err </dev/null; exit\n"
    )
    terminal = f"python -c 'import pty, sys; pty.spawn(sys.argv[1:])' {shell} <../typed >../screen"
    done = lab.start(f"SHELL=/bin/sh {terminal}; cat ../out || cat ../screen; cat ../err >&2").finish()
    expected.check(done, lab.project)
    assert "3 peers: " in done.err
    assert "waiting" not in (lab.project.parent / "alone").read_text()


@pytest.mark.parametrize("place", [pytest.param("slurm", marks=needs_slurm), "ssh"])
@new_interpreters
@pytest.mark.nightly
def test_a_warning_reaches_each_script_once(place: str, lab: Lab, expected: Expected) -> None:
    def counts(text: str) -> list[int]:
        return [log.read_text().count(text) for log in (lab.project.parent / "logs").rglob("*.log")]

    (lab.start_slurm if place == "slurm" else lab.start_sshd)()
    (lab.project / "run.toml").write_text('hosts = ["alice", "bob"]\nlog_dir = "../logs"\nrun = "warned"')
    command = f"grapevine run -c run.toml train.py --epochs 3 --warned --until {lab.folder}/go"
    run = lab.start(f"exec {'srun -N2' * (place == 'slurm')} {command}")
    wait_until(lambda: counts("step 9 ") == [1, 1], lambda: run.err)
    for name in ("USR1", "USR2"):
        lab.start(f"scancel --signal {name} 1" if place == "slurm" else f"kill -{name} {run.process.pid}").finish()
    wait_until(lambda: sum(counts("got SIG")) >= 4, lambda: run.err)
    lab.start(f"sleep 1; touch {lab.folder}/go {lab.folder}/go.2")
    run.finish()
    assert counts("got SIGUSR1") == counts("got SIGUSR2") == [1, 1]
    expected.check_files(lab.project)


@needs_slurm
@pytest.mark.nightly
def test_a_batch_job_with_no_kill_survives_a_node(lab: Lab, expected: Expected) -> None:
    lab.start_slurm()
    step = f"srun --no-kill grapevine run train.py --epochs 3 --until {lab.folder}/go"
    (lab.project / "job").write_text(f"#!/bin/sh\n#SBATCH --no-kill\n{step}")
    output = lab.start("touch ../out; sbatch -N3 -o ../out job; exec tail -f ../out")
    output.wait_for("step 9 ")
    lab.kill("carol")
    lab.start("scontrol update NodeName=node3 State=DOWN Reason=test").finish()
    lab.start(f"touch {lab.folder}/go {lab.folder}/go.2")
    output.wait_for("step 29 ")
    wait_until(lambda: not any(lab.processes(name, "bin/grapevine") for name in NAMES), lambda: output.out)
    expected.check_files(lab.project)


@needs_slurm
@pytest.mark.nightly
def test_a_script_that_fails_at_once_frees_its_nodes(lab: Lab) -> None:
    lab.start_slurm()
    done = lab.start("srun --nodes 2 grapevine run train.py --needs rare").finish(1)
    assert "No module named 'rare'" in done.err
    assert "asyncio" not in done.err


@needs_slurm
@pytest.mark.nightly
def test_slurm_tasks_with_gossip(lab: Lab) -> None:
    lab.start_slurm()
    shutil.copy(TRAIN, lab.project / "train.py")
    done = lab.start("srun -N 3 grapevine run --algorithm matcha train.py").finish()
    assert "joined 2 other peers" in done.out + done.err
    assert printed("error", done.out) < 0.3


COUNT_CONNECTIONS = """
import asyncio, os
from grapevine.scripts.launch.ssh.network.tunnels import _tunnel

async def main():
    async with _tunnel("alice", 20000, 20001):
        os.system("ss -Htn state established dport = :22 | wc -l; ssh alice ss -Hltn | grep -c :20000")

asyncio.run(main())
"""


@pytest.mark.parametrize(("can_log_in", "num_connections"), [(True, "2"), (False, "1")])
def test_a_tunnel_uses_a_control_master_only_if_it_cannot_log_in(
    lab: Lab, can_log_in: bool, num_connections: str
) -> None:
    lab.start_sshd()
    with (lab.folder / "ssh_config").open("a") as config:
        config.write("Host *\n ControlMaster auto\n ControlPath master\n")
    lab.start("ssh alice 'echo connected; exec sleep 600'").wait_for("connected")
    if not can_log_in:
        (lab.folder / "key.pub").unlink()
    (lab.project / "count.py").write_text(COUNT_CONNECTIONS)
    assert lab.start("python count.py").finish().out.split() == [num_connections, "1"]
    wait_until(lambda: ":20000" not in lab.start("ss -Hltn", on="alice").finish().out)
