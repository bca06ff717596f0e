"""Turns a new daemon or worker into a proxy for a fork of tests/scripts/launch/ssh/fork_server.py.

The proxy has the usual command line and parent. It passes signals on to the fork, and ends as the fork does."""

import json
import os
import signal
import socket
import sys


def _run_as_proxy(address: str) -> None:
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(address)
    request = [os.getpid(), os.getcwd(), sys.orig_argv[3:], dict(os.environ)]
    socket.send_fds(server, [json.dumps(request).encode()], [0, 1, 2])
    passed = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
    for each in passed:
        signal.signal(each, lambda number, _: server.send(bytes([number])))
    code = int(server.recv(16) or 1)
    for each in passed:
        signal.signal(each, signal.SIG_DFL)
    if code < 0:
        os.kill(os.getpid(), -code)
    os._exit(code)


if sys.orig_argv[1:3] == ["-P", "-c"] and "runpy.run_module('grapevine" in sys.orig_argv[3]:
    _run_as_proxy(os.environ["TEST_FORK_SERVER"])
