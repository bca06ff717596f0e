"""Runs the daemons and workers of the hosts in a `Lab` as forks of a process that has imported torch. That saves 10 s for each host.

ssh and the agent run as usual. The processes that they start become proxies for the forks, which enter their namespaces."""

import ctypes
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Final, NoReturn

from grapevine.system.quick_imports import quick_imports
from tests import forks
from tests.processes import open_process
from tests.scripts.machines import run_as_program

#: A process becomes a proxy if this folder is in its PYTHONPATH. TEST_FORK_SERVER must have the address of the server.
PROXY_SITE: Final = Path(__file__).with_name("proxy_site")
MAX_REQUEST_BYTES: Final = 1 << 18


@contextmanager
def running(address: Path) -> Iterator[Path]:
    """Run a server inside a `with` block. It ends when its standard input is closed."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(address))
        listener.listen()
        words = [sys.executable, "-m", __name__, str(listener.fileno())]
        root = Path(__file__).parents[4]
        with subprocess.Popen(
            words, cwd=root, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
        ):
            listener.close()
            yield address


def _serve(listener: socket.socket) -> None:
    with quick_imports():
        for name in (*forks.USUAL, *forks.FOR_TESTS):
            import_module(name)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while 0 not in select.select([0, listener.fileno()], [], [])[0]:
        with listener.accept()[0] as proxy:
            if not os.fork():
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                _supervise(proxy)
                os._exit(0)


def _supervise(proxy: socket.socket) -> None:
    """Start the fork for a proxy, and kill it with its children when the proxy has ended."""
    request, streams, _, _ = socket.recv_fds(proxy, MAX_REQUEST_BYTES, 3)
    os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    if not (pid := os.fork()):
        proxy.close()
        _enter(*json.loads(request))
    ended = open_process(pid)
    with suppress(ConnectionError):
        while ended not in select.select([ended, proxy.fileno()], [], [])[0]:
            if not (signals := proxy.recv(1)):
                break
            os.kill(pid, signals[0])
        else:
            proxy.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            while proxy.recv(1):
                pass
    os.killpg(0, signal.SIGKILL)


def _enter(proxy_pid: int, folder: str, words: list[str], variables: dict[str, str]) -> NoReturn:
    for kind in ("net", "uts", "mnt"):
        with Path(f"/proc/{proxy_pid}/ns/{kind}").open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    os.chdir(folder)
    sys.path[:1] = variables["PYTHONPATH"].split(os.pathsep)
    tempfile.tempdir = None
    run_as_program(lambda: exec(words[0], {}), ["-c", *words[1:]], variables)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
