"""The entry point of a container that trains the user's script: it runs `grapevine run` with the arguments in the variable SCRIPT.

    python -P -m grapevine_docker.script SERVICE PORT METRICS_PORT

The container starts as root, then switches to the owner of its working directory, so that the user owns the results. The first replica of
the service begins the run. While it is down, the others find each other through the name of the service.

Docker would restart a failed script again and again, and a restart after the end of the others would repeat the training. So this program
restarts only a script that has crashed while other containers still train. With PEER_RESTART=unless-stopped, a script also starts
again after a restart of the engine, unless it has finished.
"""

import math
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path

from grapevine.security.secret import VARIABLE, private_file, read_token, split_secrets
from grapevine.sites.channel.messages import FOR_SCRIPT
from grapevine.system.text_file import read_text

from . import health, join
from .supervisor import Attempt, Supervisor

IMAGE_USER = 10001  # owns the volumes with the secret and the token
NOTE = Path("/var/lib/grapevine/last-attempt.json")
MAX_RESTARTS = 3
#: A container that has not joined exits if the first replica is down and no other one is training for this many seconds.
DESERTED_SECONDS = 20.0
POLL_SECONDS = 1.0
#: The kernel sends SIGKILL if memory runs out.
CRASHES = (signal.SIGKILL, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)


def take_secret() -> str:
    """Return the secret of the cluster, and write its token for Prometheus. Call this as root. Raises CannotJoin."""
    os.seteuid(IMAGE_USER)
    join.secret_options(os.environ)
    file = os.environ.pop("GRAPEVINE_SECRET_FILE", "")
    secret = read_text(Path(file)) if file else os.environ.get(VARIABLE) or private_file().read_text()
    os.seteuid(0)
    return secret


def become_owner() -> None:
    folder = Path.cwd().stat()
    os.setgroups([])
    os.setgid(folder.st_gid)
    os.setuid(folder.st_uid)


def script_words(text: str) -> list[str]:
    """Split the variable SCRIPT into arguments. Raise CannotJoin if it is empty, malformed or names a missing script."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise join.CannotJoin(join.CONFIG, f"SCRIPT: {str(error).lower()} in {text!r}") from None
    if not words:
        raise join.CannotJoin(join.CONFIG, "SCRIPT is not set; write SCRIPT=train.py docker compose up")
    if words[0].endswith(".py") and not Path(words[0]).exists():
        fix = "the containers mount only the current folder, or SCRIPT_FOLDER; use a path relative to it"
        raise join.CannotJoin(join.CONFIG, f"SCRIPT: there is no script {words[0]}; {fix}")
    return words


def drop_task_options(environment: MutableMapping[str, str]) -> None:
    """Remove the variables that only tasks read, and name them in a warning."""
    used = (VARIABLE, "GRAPEVINE_PEERS", "GRAPEVINE_DATA")
    if names := sorted(name for name in environment if name.startswith("GRAPEVINE_") and name not in used):
        advice = 'write its options into SCRIPT, as in SCRIPT="--algorithm dpsgd train.py"'
        print(f"grapevine: a script ignores {', '.join(names)}; {advice}", file=sys.stderr)
    for name in names:
        del environment[name]


class Container:
    """Runs and supervises the script in one replica. `names` lists all replicas in order."""

    def __init__(self, service: str, names: list[str], metrics_port: int) -> None:
        self._service, self._names, self._metrics_port = service, names, metrics_port
        self._process: subprocess.Popen[bytes] | None = None
        self._is_stopped = False

    def run(self, command: list[str]) -> Attempt:
        """Run a command, restart it after a crash, and return how it ended. Raise CannotJoin if the run ends before it joins."""
        for number in (signal.SIGTERM, signal.SIGINT, *FOR_SCRIPT):
            signal.signal(number, self._pass_on)
        code = self._run_once(command)
        for _ in range(MAX_RESTARTS):
            if code - 128 not in CRASHES or self._is_stopped or not any(map(self._trains, self._names)):
                break
            print(f"grapevine: the script got {signal.Signals(code - 128).name}; starting it again", file=sys.stderr)
            code = self._run_once(command)
        return Attempt(code, self._is_stopped)

    def _run_once(self, command: list[str]) -> int:
        process = self._process = subprocess.Popen(command, start_new_session=True)
        hopeful_at = outside_at = time.monotonic()
        while process.poll() is None and time.monotonic() < outside_at + DESERTED_SECONDS:
            time.sleep(POLL_SECONDS)
            running = join.find_replicas(self._service)
            # Its peer also answers for a moment during a failed attempt to join.
            if not self._trains(socket.gethostname()):
                outside_at = time.monotonic()
            if self._names[0] in running or any(map(self._trains, running)):
                hopeful_at = time.monotonic()
            elif time.monotonic() > hopeful_at + DESERTED_SECONDS and process.poll() is None:
                process.terminate()
                process.wait()
                raise join.CannotJoin(join.ABSENT, f"{self._names[0]} exited before this container could join it")
        code = process.wait()
        with suppress(ProcessLookupError):  # a killed command leaves its script behind
            os.killpg(process.pid, signal.SIGKILL)
        return code if code >= 0 else 128 - code

    def _trains(self, host: str) -> bool:
        return not health.check(host, self._metrics_port)

    def _pass_on(self, number: int, _: object) -> None:
        self._is_stopped |= number not in FOR_SCRIPT
        if self._process is not None:
            self._process.send_signal(number)


def train(service: str, port: str, metrics_port: str) -> Attempt:
    secret = take_secret()
    become_owner()
    drop_task_options(os.environ)
    words = script_words(os.environ.get("SCRIPT", ""))
    number, names = join.find_peers(service, join.given_peers(os.environ))
    os.environ |= {VARIABLE: secret, "XDG_STATE_HOME": "/tmp/state"}
    # torch would start a thread for each core of the host
    if cores := math.ceil(float(os.environ.get("PEER_CPUS", 0))):
        os.environ.setdefault("OMP_NUM_THREADS", str(cores))
    for page in join.page_options(number, os.environ)[1:]:
        for token in map(read_token, split_secrets(secret)[:1]):
            query = f"?token={token}" if sys.stderr.isatty() else ""  # others read a log
            print(f"grapevine: page of this container, from the host: {page}{query}", file=sys.stderr)
    cluster = ["--join", f"{names[0]}:{port}", "--join", f"{service}:{port}", "--min-peers", str(len(names))]
    command = [sys.executable, "-P", "-m", "grapevine", "run", *cluster, "--metrics-port", metrics_port, *words]
    return Container(service, names, int(metrics_port)).run(command)


if __name__ == "__main__":
    NOTE.parent.mkdir(exist_ok=True)
    NOTE.touch()
    NOTE.chmod(0o666)  # the process changes its user
    sys.exit(Supervisor(NOTE, final=range(256)).run(lambda: train(*sys.argv[1:])))
