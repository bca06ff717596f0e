"""Tests which files go to a host, and how its results return. The agent is a thread, and no script runs."""

import asyncio
import os
import socket
import subprocess
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from grapevine.options.scripts import read_options
from grapevine.scripts.launch.ssh import messages
from grapevine.scripts.launch.ssh.agent import PREFIX, Agent, Workplace
from grapevine.scripts.launch.ssh.attempt import Attempt
from grapevine.scripts.launch.ssh.connection import Connection, Lost, Unusable
from grapevine.scripts.launch.ssh.folder import Copy
from grapevine.scripts.launch.ssh.launcher import Launcher
from grapevine.scripts.launch.ssh.messages import Listing, Part, Ready
from grapevine.scripts.launch.ssh.results import HostFiles, Results
from grapevine.scripts.launch.ssh.transfer import Receiver, is_present
from grapevine.system.exit_codes import ConfigError


def write(folder: Path, *names: str, text: str = "old") -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def copied(folder: Path, *named: str) -> set[str]:
    copy = Copy([folder], [], [folder / name for name in named], ())
    return {os.path.relpath(part.name, folder) for part, _ in copy.parts()} - {"."}


@pytest.mark.parametrize("is_repository", [True, False])
def test_the_copy_leaves_out_what_git_ignores(tmp_path: Path, is_repository: bool) -> None:
    write(tmp_path, "train.py", "a.log", "data/x", "env/pyvenv.cfg", "lib/b.py", "lib/__pycache__/b.pyc", "logs/b.log")
    write(tmp_path, ".ssh/id_ed25519")  # the script may be in the home folder
    write(tmp_path, ".grapevine-replay-01-23/file")  # a killed replay leaves links to the whole file system
    write(tmp_path, ".gitignore", text="*.log\ndata/\n")
    (tmp_path / "lib/loop").symlink_to(tmp_path)
    if is_repository:
        subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    usual = {".gitignore", "train.py", "data", "lib", "lib/b.py", "logs"}
    assert copied(tmp_path) == usual
    assert copied(tmp_path, "data") == usual | {"data/x"}


def test_the_patterns_of_git_also_count_in_a_linked_folder(tmp_path: Path) -> None:
    write(tmp_path, "project/train.py", "elsewhere/.env", "elsewhere/b.py")
    write(tmp_path, "project/.gitignore", text=".env")
    (tmp_path / "project/lib").symlink_to(tmp_path / "elsewhere")
    assert copied(tmp_path / "project") == {".gitignore", "train.py", "lib", "lib/b.py"}


def test_a_large_folder_is_copied_only_on_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.scripts.launch.ssh.folder.MAX_MEGABYTES", 0.001)
    monkeypatch.chdir(tmp_path)
    write(tmp_path, "train.py", "images/1", "images/2", text="x" * 400)
    with pytest.raises(ConfigError, match="mostly in images; add --copy images"):
        copied(tmp_path)
    assert "images/2" in copied(tmp_path, "images")


def test_an_agent_deletes_only_the_folders_of_dead_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    write(tmp_path, f"{PREFIX}dead/.lock")
    first, second = Workplace(), Workplace()
    second.close()
    assert {*tmp_path.iterdir()} == {first.root, first.temporary}
    first.close()
    assert not [*tmp_path.iterdir()]


class Rig:
    """here, there: the user's folder, which is also that of `--checkpoint`, and its copy."""

    def __init__(self, folder: Path, connection: Connection) -> None:
        self.here = folder / "project"
        self.there = folder / "host" / self.here.relative_to("/")
        self.notices: list[str] = []
        self.results, self._seen, self._connection = (
            Results([self.here], self.here, self.notices.append),
            HostFiles(),
            connection,
        )
        write(self.here, "train.py")

    async def bring(self, **options: Any) -> None:
        await self.results.bring(self._connection, self._seen, **{"is_final": True, **options})


@asynccontextmanager
async def to_socket() -> AsyncIterator[tuple[Connection, socket.socket]]:
    near, far = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=near)
    connection = Connection(cast(Any, SimpleNamespace(stdin=writer, stdout=reader, stderr=asyncio.StreamReader())))
    reading = asyncio.create_task(connection._read())
    with far:
        try:
            yield connection, far
        finally:
            for task in (reading, *connection._tasks):
                task.cancel()
            writer.transport.abort()


@asynccontextmanager
async def connected(root: Path) -> AsyncIterator[tuple[Agent, Connection]]:
    async with to_socket() as (connection, far):
        with far.makefile("rb") as source, far.makefile("wb") as output:
            agent = Agent(cast(Workplace, SimpleNamespace(root=root, temporary=root)), output)
            serving = threading.Thread(target=agent.serve, args=(source,))
            serving.start()
            try:
                yield agent, connection
            finally:
                far.shutdown(socket.SHUT_RD)
                await asyncio.to_thread(serving.join)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with connected(tmp_path / "host") as (agent, connection):
        made = Rig(tmp_path, connection)
        write(made.there, "config.yaml")
        agent._copied = agent._scan()
        yield made


async def test_results_follow_the_script_but_destroy_no_other_file(rig: Rig) -> None:
    write(rig.here, "log.csv", "runs/mine")
    rig.results.known = {rig.here / "train.py": Copy([rig.here], [], [], ()).stamps[rig.here / "train.py"]}
    write(rig.there, "train.py", "log.csv", "runs/step-1/model.pt", "../beside.txt", text="new")
    (rig.there / "last").symlink_to(rig.there / "runs/step-1")
    await rig.bring()
    assert (rig.here / "last/model.pt").read_text() == (rig.here / "log.csv").read_text() == "new"
    assert os.readlink(rig.here / "last") == str(rig.here / "runs/step-1")
    assert (rig.here / "grapevine-outside/beside.txt").exists()
    assert [(path.name, path.read_text()) for path in rig.here.glob("*~")] == [("log.csv.~1~", "old")]
    (rig.there / "runs/step-1").rename(rig.there / "runs/step-2")
    await rig.bring()
    assert sorted(os.listdir(rig.here / "runs")) == ["mine", "step-2"]


async def test_the_hidden_folder_of_a_running_command_is_no_result(rig: Rig) -> None:
    write(rig.there, ".grapevine-91f0e43d0b56/0.tar", "log.csv")
    await rig.bring(is_final=False)
    assert sorted(os.listdir(rig.here)) == ["log.csv", "train.py"]


async def test_a_large_file_arrives_when_it_no_longer_changes(rig: Rig) -> None:
    (rig.there / "model.pt").write_bytes(content := os.urandom(1_500_000))
    await rig.bring(is_final=False)
    assert not (rig.here / "model.pt").exists()
    await rig.bring(is_final=False)
    assert (rig.here / "model.pt").read_bytes() == content


async def test_a_second_host_does_not_replace_files_with_similar_names(rig: Rig) -> None:
    unsaved, others = ["best_model.pt", "a (1).pt"], ["model.pt", "best", "file"]
    write(rig.there, *unsaved, *others, text="first")
    await rig.bring()
    write(rig.there, *unsaved, *others, text="second")
    await rig.bring(lacking=unsaved)
    assert [name for name in unsaved + others if (rig.here / name).read_text() == "second"] == unsaved


async def test_an_unsaved_file_comes_from_the_first_host_that_saved_it(rig: Rig) -> None:
    names = ["best.pt"]
    write(rig.there, "best.pt", text="old")
    await rig.bring(unsaved=names)
    for text, unsaved in (("also old", names), ("current", []), ("ended early", [])):
        write(rig.there, "best.pt", text=text)
        await rig.bring(lacking=names, unsaved=unsaved)
    assert (rig.here / "best.pt").read_text() == "current"


async def test_a_second_host_adds_only_what_the_first_has_unsaved(rig: Rig) -> None:
    write(rig.there, "log.csv", "best.pt", text="first")
    await rig.bring()
    write(rig.there, "log.csv", "best.pt", "step-5.pt", text="second")
    await rig.bring(lacking=["best.pt"])
    assert [(rig.here / name).read_text() for name in ("log.csv", "best.pt", "step-5.pt")] == [
        "first",
        "second",
        "second",
    ]


async def test_a_file_that_cannot_be_written_is_reported_and_the_others_arrive(rig: Rig) -> None:
    write(rig.here, "out")
    write(rig.there, "out/model.pt", "z.txt")
    with pytest.raises(OSError, match="project/out"):
        await rig.bring()
    assert (rig.here / "z.txt").exists()


async def test_the_queue_of_a_host_is_no_result(rig: Rig) -> None:
    write(rig.there, ".grapevine-0123456789ab/0.tar")
    await rig.bring()
    assert os.listdir(rig.here) == ["train.py"]


async def test_a_file_that_the_script_puts_back_stays(rig: Rig) -> None:
    (rig.there / "config.yaml").rename(rig.there / "aside")
    write(rig.there, "config.yaml", text="for a moment")
    await rig.bring()
    (rig.there / "aside").replace(rig.there / "config.yaml")
    await rig.bring()
    assert (rig.here / "config.yaml").read_text() == "old"


async def test_no_file_is_written_through_a_link_from_a_host(rig: Rig, tmp_path: Path) -> None:
    write(tmp_path, "elsewhere/model.pt")
    (rig.there / "last").symlink_to(tmp_path / "elsewhere")
    await rig.bring()
    (rig.there / "last").unlink()
    write(rig.there, "last/model.pt", text="new")
    await rig.bring()
    assert [(path.name, path.read_text()) for path in (tmp_path / "elsewhere").iterdir()] == [("model.pt", "old")]
    assert (rig.here / "last/model.pt").read_text() == "new"


def test_others_cannot_read_a_file_before_it_has_its_mode(tmp_path: Path) -> None:
    Receiver().add(Part("secret", 0o100600, 0, is_last=False), b"begin", tmp_path / "secret")
    assert [path.stat().st_mode & 0o077 for path in tmp_path.iterdir()] == [0]


async def test_an_interrupted_command_keeps_the_newest_checkpoint_of_all_hosts(tmp_path: Path) -> None:
    job = SimpleNamespace(
        install=None, hosts=[], folders=[tmp_path / "project"], named=[], checkpoints=tmp_path / "saved"
    )
    job.options = read_options({})
    launcher = Launcher(cast(Any, job), cast(Any, SimpleNamespace(notify=print)))
    async with connected(tmp_path / "a") as first, connected(tmp_path / "b") as second:
        for number, (agent, connection) in enumerate((first, second)):
            agent._checkpoints, agent._owns_checkpoints = tmp_path / f"cache-{number}", True
            write(agent._checkpoints, f"script-{number:012}.ckpt")
            write(agent._checkpoints, f"script-{9 - number}.ckptlog")
            ready = Ready("python", False, False, 0, [], "")
            launcher.hosts.attempts.append(Attempt(str(number), connection, ready, begins=not number, is_late=False))
        await launcher._bring_checkpoints()
    assert sorted(os.listdir(job.checkpoints)) == [f"script-{1:012}.ckpt", "script-8.ckptlog"]


def test_an_upload_never_shortens_a_log_file(tmp_path: Path) -> None:
    (path := tmp_path / "script-8.ckptlog").write_bytes(bytes(10))
    assert [is_present(path, remote) for remote in ([], [9, 0], [11, 0])] == [False, False, True]


async def test_a_host_that_freezes_is_lost_although_its_connection_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "SILENT_SECONDS", 0.05)
    async with to_socket() as (connection, _):
        with pytest.raises(Lost, match="silent"):
            await connection.send(Part("/large", 0o100600, 0), bytes(1 << 23))


async def test_a_request_without_an_answer_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.scripts.launch.ssh.connection.ANSWER_SECONDS", 0.05)
    async with to_socket() as (connection, _):
        with pytest.raises(Lost, match="no answer"):
            await connection.ask(Listing({}), Listing)


@pytest.mark.parametrize(
    "sent", [messages.LENGTHS.pack(1 << 31, 0), messages.encode(Listing({}))], ids=["huge", "unasked"]
)
async def test_a_host_that_sends_invalid_frames_takes_no_part(sent: bytes) -> None:
    async with to_socket() as (connection, far):
        far.sendall(sent)
        assert isinstance(await asyncio.wait_for(connection.closed, 20), Unusable)


@pytest.mark.parametrize("target", ["/", "..", "here/.."])
async def test_a_link_that_leaves_the_folder_is_named_once_and_left_out(rig: Rig, target: str) -> None:
    write(rig.there, "log.csv")
    (rig.there / "here").symlink_to(".")
    (rig.there / "out").symlink_to(target)
    await rig.bring()
    await rig.bring()
    assert sorted(os.listdir(rig.here)) == ["here", "log.csv", "train.py"]
    assert rig.notices == [f"the link out is skipped, because it points to {target}"]


async def test_a_host_cannot_write_into_the_repository(rig: Rig) -> None:
    write(rig.there, ".git/hooks/pre-commit")
    await rig.bring()
    assert not (rig.here / ".git").exists()
    assert (rig.here / "grapevine-outside/.git/hooks/pre-commit").exists()


def test_ignored_files_are_not_copied_if_git_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, ".env")
    write(tmp_path, ".gitignore", text=".env")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="install git"):
        copied(tmp_path)
