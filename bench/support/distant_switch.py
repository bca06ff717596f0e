"""An Ethernet switch that delays every frame, for slow_links.py. It also works on kernels without netem.

It runs in the switch's network namespace. The arguments are the delay in seconds and the number of ports. The last byte of a host's MAC
address is the number of its port.
"""

import os
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from typing import NoReturn

#: Constants of Linux that the module `socket` lacks.
ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING, SO_SNDBUFFORCE, SO_RCVBUFFORCE = 3, 263, 15, 23, 32, 33
#: Each frame follows a header of this size, which says which checksums and segments the kernel has yet to compute.
HEADER_BYTES = 10
#: The switch wakes up this often. A frame waits half as long on average, both to be read and to be sent.
TICK_SECONDS = 0.002
BUFFER_BYTES, MAX_FRAMES = 1 << 24, 1 << 14


def forward(delay: float, count: int) -> NoReturn:
    ports = [f"port{number}" for number in range(count)]
    link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    link.setblocking(False)
    for option in (PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING):
        link.setsockopt(SOL_PACKET, option, 1)
    for option in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        link.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
    frames: deque[tuple[float, str, bytes]] = deque(maxlen=MAX_FRAMES)
    while True:
        now = time.monotonic()
        with suppress(BlockingIOError):
            while True:
                frame, (source, *_) = link.recvfrom(1 << 17)
                frames.append((now + delay - TICK_SECONDS, source, frame))
        while frames and frames[0][0] <= now:
            _, source, frame = frames.popleft()
            is_multicast, number = frame[HEADER_BYTES] & 1, frame[HEADER_BYTES + 5]
            for port in set(ports) - {source} if is_multicast else ports[number : number + 1]:
                with suppress(OSError):  # a full queue drops the frame
                    link.sendto(frame, (port, 0))
        time.sleep(TICK_SECONDS)


if __name__ == "__main__":
    with suppress(PermissionError):
        os.nice(-10)  # so that busy peers do not lengthen the delay
    forward(float(sys.argv[1]), int(sys.argv[2]))
