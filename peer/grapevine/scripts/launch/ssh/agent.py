"""The process that ssh starts on a host. It receives the files, runs `grapevine run`, and sends back output and results.

It ends when its input ends or is silent. Then a guard process kills the scripts and deletes the files, also if the agent was killed."""

import os
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, Final

from filelock import lock_descriptor

from grapevine.channel.events import read_lines
from grapevine.channel.variables import EVENTS, HOLD, STEPS
from grapevine.launch.gpus import find_gpus
from grapevine.launch.slots.known_peers import KnownPeers, remember
from grapevine.options.request import CHECKPOINT_AT_STOP_SECONDS
from grapevine.scripts.channel.journal_place import JOURNALS
from grapevine.scripts.launch.folders.shared_folder import QUEUE
from grapevine.scripts.launch.ssh import messages
from grapevine.scripts.launch.ssh.messages import (
    DropCheckpoints,
    Ended,
    Events,
    Failed,
    Fetch,
    Keep,
    Listing,
    Message,
    Output,
    Part,
    Ping,
    Probe,
    Probed,
    Ready,
    Release,
    Setup,
    Start,
    Stop,
    Tunnel,
)
from grapevine.scripts.launch.ssh.network.ports import Entrance, ProbedPorts, probe
from grapevine.scripts.launch.ssh.transfer import PART_BYTES, Receiver, checkpoint_files, parts, stamp
from grapevine.system.own_process import command
from grapevine.system.version import __version__

PREFIX: Final = "grapevine-host-"
#: Shell script that cleans up after the agent. It reads the scripts' process group id, then waits for EOF. Its arguments are the folders.
GUARD: Final = 'read group; read rest; [ -z "$group" ] || kill -9 "-$group"; rm -rf "$@" || { sleep 1; rm -rf "$@"; }'
#: How long the scripts have to end after SIGTERM, and to deliver their last output.
END_SECONDS: Final = 5.0


class Workplace:
    """The temporary folders of an agent.

    Attributes:
        root: Contains the copied files, under the same paths as on the launcher's host.
        temporary: TMPDIR of the scripts.

    Raises:
        OSError: The folders can't be created.
    """

    def __init__(self) -> None:
        # /tmp is often in memory, and too small for data and results.
        large = "/var/tmp" if "TMPDIR" not in os.environ and os.access("/var/tmp", os.W_OK) else tempfile.gettempdir()
        self.root, self.temporary = _new_folder(Path(large)), _new_folder(Path(tempfile.gettempdir()))
        self._guard = subprocess.Popen(
            ["sh", "-c", GUARD, "guard", self.root, self.temporary],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            bufsize=0,
        )

    def guard(self, group: int) -> None:
        assert self._guard.stdin is not None
        self._guard.stdin.write(b"%d\n" % group)

    def close(self) -> None:
        self._guard.communicate()


def _new_folder(parent: Path) -> Path:
    """Create a folder that is locked while this process lives. Delete those that a crash of the host has left."""
    for old in parent.glob(f"{PREFIX}*"):
        with suppress(OSError), (old / ".lock").open("r+") as lock:
            if lock_descriptor(lock.fileno(), blocking=False):
                shutil.rmtree(old)
    folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent)).resolve()
    with suppress(OSError):  # some file systems have no locks
        lock_descriptor(os.open(folder / ".new", os.O_CREAT | os.O_WRONLY, 0o600))
        (folder / ".new").rename(folder / ".lock")
    return folder


class Agent:
    """Serves the launcher's requests on one host.

    Attributes:
        heard_at: When the last message arrived.
    """

    def __init__(self, place: Workplace, output: IO[bytes]) -> None:
        self.heard_at = time.monotonic()
        self._place, self._output, self._sending = place, output, threading.Lock()
        self._folder = place.root
        self._checkpoints: Path | None = None
        self._owns_checkpoints = False
        self._receiver = Receiver()
        self._copied: dict[str, list[int]] = {}
        self._ports = ProbedPorts()
        self._entrance: Entrance | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._events, self._events_offset, self._reading = place.temporary / ".events", 0, threading.Lock()

    def serve(self, source: IO[bytes]) -> None:
        """Handle messages until the input ends."""
        for message, data in messages.frames(source):
            self.heard_at = time.monotonic()
            work = partial(self._try, partial(self._handle, message, data))
            if isinstance(
                message, Setup | Probe | Start | Listing | Fetch
            ):  # these can take long, and Pings need answers
                threading.Thread(target=work, daemon=True).start()
            else:
                work()

    def end(self) -> None:
        if self._process is not None:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(END_SECONDS + CHECKPOINT_AT_STOP_SECONDS * (self._checkpoints is not None))
        if self._owns_checkpoints and self._checkpoints is not None:
            with suppress(OSError):
                if os.listdir(self._checkpoints) == [JOURNALS]:
                    shutil.rmtree(self._checkpoints / JOURNALS)
                self._checkpoints.rmdir()  # only if it is empty

    def _send(self, message: Message, data: bytes = b"") -> None:
        with self._sending, suppress(OSError):
            self._output.write(messages.encode(message, data))
            self._output.flush()

    def _try(self, work: Callable[[], object]) -> None:
        try:
            work()
        except Exception as error:  # the launcher would wait for the answer forever
            self._send(
                Failed(f"{error}; if a disk is full, set TMPDIR there" if isinstance(error, OSError) else repr(error))
            )

    def _handle(self, message: Message, data: bytes) -> None:
        match message:
            case Ping():
                self._send_events()  # the script may have redirected its output
                self._send(Ping(self._steps()))
            case Setup():
                self._send(self._set_up(message))
            case Probe(addresses):
                self._send(Probed(probe(addresses)))
            case Tunnel(port) if self._entrance is not None:
                self._entrance.target = port
            case Part(name):
                self._receiver.add(message, data, self._path(name))
            case Start():
                self._start(message)
            case Stop(name) if self._process is not None:
                self._process.send_signal(signal.Signals[name])
            case Release():
                (self._place.temporary / ".released").touch()
            case Listing():
                changed = {name: now for name, now in self._scan().items() if now != self._copied.get(name)}
                for name in changed:  # else a file that the script puts back would look deleted
                    self._copied.pop(name, None)
                saved = checkpoint_files(self._checkpoints) if self._checkpoints and self._owns_checkpoints else ()
                self._send(Listing(changed | {path.name: now for path in saved if (now := stamp(path))}))
            case Fetch(names):
                for name in names:
                    with suppress(FileNotFoundError):  # the script has deleted it meanwhile
                        self._send_file(name)
                self._send(Fetch([]))
            case Keep():
                kept = self._place.root.with_name(self._place.root.name.replace(PREFIX, "grapevine-results-"))
                self._place.root.rename(kept)
                self._send(Keep(str(kept / self._folder.relative_to(self._place.root))))
            case DropCheckpoints() if self._checkpoints and self._owns_checkpoints:
                self.end()
                shutil.rmtree(self._checkpoints, ignore_errors=True)

    def _set_up(self, setup: Setup) -> Ready:
        is_shared = os.path.exists(os.path.join(setup.folder, setup.marker))
        self._folder = Path(setup.folder) if is_shared else self._path(setup.folder)
        self._folder.mkdir(parents=True, exist_ok=True)
        if setup.checkpoints:
            self._owns_checkpoints = not os.path.exists(os.path.join(setup.checkpoints, setup.marker))
            cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
            own = cache / f"grapevine-checkpoints-{setup.key}"
            self._checkpoints = own if self._owns_checkpoints else Path(setup.checkpoints)
        try:
            addresses, problem = self._ports.listen(setup.port), ""
        except OSError as error:
            addresses, problem = [], os.strerror(error.errno or 0)
        self._entrance = Entrance()
        return Ready(
            sys.executable,
            is_shared,
            not self._owns_checkpoints,
            len(find_gpus().names),
            addresses,
            problem,
            self._ports.token,
            self._entrance.address,
        )

    def _path(self, name: str) -> Path:
        if name.startswith("/"):
            return self._place.root / name.lstrip("/")
        assert self._checkpoints is not None
        return self._checkpoints / name

    def _scan(self) -> dict[str, list[int]]:
        found, root = {}, self._place.root
        for folder, folders, files in os.walk(root):
            folders[:] = [name for name in folders if not name.startswith(("__pycache__", QUEUE))]
            for path in (Path(folder, name) for name in (*folders, *files)):
                with suppress(OSError):
                    mode, name = path.lstat().st_mode, f"/{path.relative_to(root)}"
                    if stat.S_ISDIR(mode):
                        found[f"{name}/"] = [0, 0]
                    elif (stat.S_ISREG(mode) or stat.S_ISLNK(mode)) and (now := stamp(path)):
                        found[name] = now
        return found

    def _send_file(self, name: str) -> None:
        if (path := self._path(name)).is_symlink():
            target = os.readlink(path).removeprefix(str(self._place.root))
            self._send(Part(name, stat.S_IFLNK, 0), os.fsencode(target))
            return
        for part, data in parts(name, path):
            self._send(part, data)

    def _start(self, start: Start) -> None:
        self._copied, options = self._scan(), []
        self._ports.close()
        if start.secret:
            secret = self._place.temporary / ".secret"  # only this user can enter the folder
            secret.write_text(start.secret)
            options += ["--secret-file", str(secret)]
        if self._checkpoints is not None:
            options += ["--checkpoint", str(self._checkpoints)]
        variables = {
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)]),
            "PWD": str(self._folder),
            messages.ROOT: str(self._place.root) if self._folder.is_relative_to(self._place.root) else "",
            STEPS: str(self._place.temporary / ".steps"),
            EVENTS: str(self._events),
            "PYTHONUNBUFFERED": "1",
            "TMPDIR": str(self._place.temporary),
            "XDG_STATE_HOME": str(self._place.temporary / ".state"),
        }
        variables |= {HOLD: str(self._place.temporary / ".released")} if start.is_held else {}
        if start.awaited:
            os.environ["XDG_STATE_HOME"] = (variables | start.variables)["XDG_STATE_HOME"]
            remember(start.address, KnownPeers(addresses=tuple(start.awaited)))
        process = self._process = subprocess.Popen(
            command("grapevine", "run", *options, *start.words),
            cwd=self._folder,
            env={**os.environ, **variables, **start.variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        self._place.guard(process.pid)
        threading.Thread(target=self._watch, args=(process,), daemon=True).start()

    def _steps(self) -> int:
        with suppress(OSError):
            return int.from_bytes((self._place.temporary / ".steps").read_bytes())
        return 0

    def _send_events(self) -> None:
        with self._reading:
            if lines := read_lines(self._events, self._events_offset):
                self._events_offset += len(lines)
                self._send(Events(), lines)

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        pipes = enumerate((process.stdout, process.stderr), 1)
        readers = [threading.Thread(target=self._forward, args=each, daemon=True) for each in pipes]
        for reader in readers:
            reader.start()
        code = process.wait()
        with suppress(OSError):  # if only the daemon was killed, its scripts would train on alone
            os.killpg(process.pid, signal.SIGKILL)
        for reader in readers:
            reader.join(END_SECONDS)
        self._send_events()
        self._send(Ended(code if code >= 0 else 128 - code, self._steps()))

    def _forward(self, stream: int, pipe: IO[bytes]) -> None:
        root = os.fsencode(self._place.root)
        while data := os.read(pipe.fileno(), PART_BYTES):
            self._send_events()
            self._send(Output(stream), data.replace(root + b"/", b"/"))  # the user sees the paths of their own host


def main() -> None:
    place, output = Workplace(), sys.stdout.buffer
    agent = Agent(place, output)
    output.write(f"\n{messages.GREETING} {__version__}\n".encode())
    output.flush()
    # Reads and writes can block for many minutes if the network is cut, so this thread does neither.
    serving = threading.Thread(target=agent.serve, args=(sys.stdin.buffer,), daemon=True)
    serving.start()
    while serving.is_alive() and time.monotonic() < agent.heard_at + messages.SILENT_SECONDS:
        serving.join(1.0)
    agent.end()
    place.close()
    os._exit(0)


if __name__ == "__main__":
    main()
