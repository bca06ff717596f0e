"""Tests `grapevine invite` and `grapevine join`, with which a new machine takes the place (slot) of a missing peer in a run."""

import io
import json
import signal
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from grapevine.checkpoints.checkpoints import files_of
from grapevine.cli import join
from grapevine.launch.slots import start
from grapevine.launch.slots.start import InvitationAnswer, Slot, take_slot
from grapevine.options.config import SCRIPT, options_of_run, validated
from grapevine.security.keyring import Keyring, new_keyring
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal, SlotTaken
from grapevine.system.version import __version__
from grapevine.wire.gossip_pb2 import Invitation, StatusReply
from tests.launch.forked_command import ForkedCommand
from tests.ports import free_ports
from tests.tasks.launch.test_up import DONE_WITHIN, wait_for


@pytest.mark.slow
@pytest.mark.processes
def test_a_machine_joins_with_only_an_address(tmp_path: Path) -> None:
    """The run is for three peers, but the third one never starts. So a new process can take its place. It needs no secret, because all
    processes belong to one user on one machine."""
    ports = free_ports(3)
    config = tmp_path / "cluster.toml"
    addresses = ", ".join(f'"127.0.0.1:{port}"' for port in ports)
    config.write_text(
        f"peers = 3\naddresses = [{addresses}]\nlr = 0.2\nchunk_seconds = 0.002\nmin_peers = 2\nsave = 'none'\n"
    )
    with ExitStack() as processes:

        def start(*words: str) -> ForkedCommand:
            return processes.enter_context(ForkedCommand(words))

        running = [start("peer", "--config", str(config), "--peer", str(peer)) for peer in (0, 1)]
        assert "2 of 3 peers are ready" in wait_for(running[0], "training")
        invitation, _ = start("invite", f"127.0.0.1:{ports[1]}").communicate(DONE_WITHIN)
        command = next(line.split() for line in invitation.splitlines() if "grapevine join" in line)
        running.append(start(*command[1:], "--save", "none"))
        began = wait_for(running[2], "training")
        assert "peer 2: all 3 peers are ready" in began
        assert "with the model of peer" in began
        late, error = start(*command[1:]).communicate(DONE_WITHIN)
        assert "all 3 slots of the run" in error, late
        for process in running:
            process.send_signal(signal.SIGTERM)
        ends = [process.communicate(DONE_WITHIN) for process in running]
    assert [process.returncode for process in running] == [0, 0, 0], ends


def answer(keyring: Keyring, **options: object) -> InvitationAnswer:
    """Return what a peer answers when a new machine wants to join its run. The run is for three peers, and peer 2 is missing. options: the
    options of the run."""
    config = validated({"peers": 3, "log_level": "error", **options})
    addresses = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"]
    given = config.model_dump(mode="json", exclude_unset=True)
    invitation = Invitation(
        release=__version__, options=json.dumps(options_of_run(given)), addresses=addresses, empty_slots=[2]
    )
    return InvitationAnswer(keyring, StatusReply(peer=1, num_peers=3, run="demo", task=config.task), invitation)


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> InvitationAnswer:
    """Replace the request to a running peer: it now returns a prepared answer, without a network. The run has a task that the user has
    written."""
    reply = answer(new_keyring(), task="somewhere.circle:Circle", lr=0.5, algorithm="matcha", budget=0.3)

    async def request_invitation(*_: object) -> InvitationAnswer:
        return reply

    monkeypatch.setattr(join, "request_invitation", request_invitation)
    monkeypatch.setattr(start, "request_invitation", request_invitation)
    monkeypatch.setattr(start, "own_host", lambda *_: "10.0.0.9")
    return reply


def test_an_invitation_shows_the_file_the_command_and_the_secret(member: InvitationAnswer) -> None:
    console = Console(record=True, width=20, quiet=False)
    join.invite("10.0.0.1:7000", member.keyring, console)
    printed = console.export_text()
    assert "somewhere/circle.py" in printed
    assert "grapevine join 10.0.0.2:7000 --task somewhere.circle:Circle\n" in printed
    assert member.keyring.secrets[0] in printed


def test_an_invitation_to_a_script_shows_the_command_for_scripts(member: InvitationAnswer) -> None:
    member.status.task = SCRIPT
    console = Console(record=True, width=20)
    join.invite("10.0.0.1:7000", member.keyring, console)
    assert "grapevine run --join 10.0.0.2:7000" in console.export_text()
    member.invitation.options = json.dumps({"peers": 3, "task": SCRIPT})
    with pytest.raises(Fatal, match=r"run a script; to join them: grapevine run --join 127\.0\.0\.1:7000 SCRIPT"):
        join.join("127.0.0.1:7000", validated({}), Console(quiet=True))


def test_an_error_for_a_missing_task_names_its_file(member: InvitationAnswer) -> None:
    with pytest.raises(Fatal, match=r"no module 'somewhere.circle'.*; copy somewhere/circle.py from another") as failed:
        join.join("127.0.0.1:7000", validated({}), Console(quiet=True), "somewhere.circle:Circle")
    assert failed.value.code is ExitCode.CONFIG


@pytest.mark.parametrize("allowed", [None, "circle:Circle"])
def test_a_member_does_not_choose_which_module_is_loaded(member: InvitationAnswer, allowed: str | None) -> None:
    with pytest.raises(ConfigError, match=r"if its code may run here, add --task somewhere\.circle:Circle"):
        join.join("127.0.0.1:7000", validated({}), Console(quiet=True), allowed)


def test_if_another_machine_takes_a_slot_the_next_one_is_tried(
    member: InvitationAnswer, monkeypatch: pytest.MonkeyPatch
) -> None:
    member.invitation.empty_slots[:] = [2, 0]
    member.invitation.options = json.dumps({"peers": 3})
    tried = []

    async def run_peer(slot: Slot, *_: object) -> None:
        tried.append(slot.number)
        raise SlotTaken(ExitCode.REFUSED, "another process has this id")

    monkeypatch.setattr("grapevine.cli.standalone.run_peer", run_peer)
    console = Console(record=True, file=io.StringIO())
    with pytest.raises(Fatal, match=r"all 3 slots of the run at 127\.0\.0\.1:7000 are taken"):
        join.join("127.0.0.1:7000", validated({}), console)
    assert tried == [2, 0]
    assert "another peer took slot 2; trying the next empty slot" in console.export_text()


def test_a_machine_takes_the_slot_in_its_certificate(member: InvitationAnswer) -> None:
    """The new machine has a certificate from an existing certificate authority. It names one peer id, so the machine can only take the
    place of this peer."""
    member.invitation.empty_slots[:] = [0, 1, 2]

    def chosen(slot: int) -> int:
        keyring = replace(member.keyring, certificates=member.keyring.credentials(slot))
        return take_slot("10.0.0.1:7000", member._replace(keyring=keyring), set(), {}).number

    assert chosen(1) == 1
    with pytest.raises(Fatal, match=r"is for .*peer-7.grapevine.*, but only these slots are empty: 0, 1, 2"):
        chosen(7)


def test_a_member_does_not_choose_which_files_a_new_machine_writes(member: InvitationAnswer) -> None:
    files = dict.fromkeys(("report", "save", "checkpoint"), "/home/me/.bashrc")
    member.invitation.options = json.dumps({"peers": 3, **files})
    config = take_slot("127.0.0.1:7000", member, set(), {}).config
    assert (config.report, config.save, config.checkpoint) == (None, validated({}).save, None)


def test_a_new_machine_combines_the_options_of_the_run_with_its_own(member: InvitationAnswer) -> None:
    config = take_slot("127.0.0.1:7000", member, set(), {"log_format": "json", "device": "cuda"}).config
    assert (config.lr, config.algorithm, config.options_of("algorithm")["budget"]) == (0.5, "matcha", 0.3)
    assert (config.device, config.log_format, config.log_level) == ("cuda", "json", "warning")
    assert config.addresses == ("10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.9:0")
    assert config.listen == "10.0.0.9:0"


@pytest.mark.slow
@pytest.mark.processes
def test_a_full_gossip_run_grows(tmp_path: Path) -> None:
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = tmp_path / "cluster.toml"
    config.write_text(
        f"peers = 2\naddresses = {[first, second]}\nalgorithm = 'dpsgd'\nchunk_seconds = 0.02\nsave = 'none'\n"
    )
    with ExitStack() as processes:

        def start(*words: str) -> ForkedCommand:
            return processes.enter_context(ForkedCommand(words))

        running = [start("peer", "--config", str(config), "--peer", str(peer)) for peer in (0, 1)]
        wait_for(running[0], "training")
        running.append(
            start("join", first, "--save", "none", "--checkpoint", str(tmp_path / "saved"), "--batch-size", "5")
        )
        assert "passes of at most 5" in wait_for(running[2], "the run has batches of 16")
        assert "peer 2: all 3 peers are ready" in wait_for(running[2], "training")
        exported, error = start("export", first, "--save", str(tmp_path / "model.safetensors")).communicate(DONE_WITHIN)
        assert "the mean of 3 of 3 peers" in exported, error
        for process in running:
            process.send_signal(signal.SIGTERM)
        ends = [process.communicate(DONE_WITHIN) for process in running]
    assert [process.returncode for process in running] == [0, 0, 0], ends
    assert files_of(tmp_path / "saved", 2)


def test_the_seed_of_the_cluster_leaves_the_random_numbers_of_a_new_site_private() -> None:
    invitation = answer(new_keyring(), partition="own", seed=7)
    config = start.take_slot("127.0.0.1:7000", invitation, set(), {"listen": "127.0.0.1:7002"}).config
    assert (config.seed, config.has_private_randomness) == (7, True)
