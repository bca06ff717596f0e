"""The health check of the container: exit with code 0 if the event loop of a peer answers an HTTP request, otherwise with code 1.
With /readyz, the code is 3 if the peer has a problem, which is no reason to wait for it.

    python -I -S health.py HOST:PORT            the address of the peer's --metrics-port; HOST is an IPv4 address
    python -I -S health.py HOST:PORT /readyz    the peer must also train, without hung work or failing checkpoints

The container runs this program every few seconds while it trains. So the program imports almost nothing.
"""

import _socket  # importing `socket` takes twice as long as starting Python
import sys

SECONDS = 4.0  # the time limit for each step
UNHEALTHY = "is unhealthy"


def check(host: str, port: int, seconds: float = SECONDS, path: str = "/healthz") -> str:
    """Probe a peer's web server, with a timeout of `seconds` per socket operation.

    Returns:
        A description of the problem, to be printed after the address, or "" if the server is healthy.
    """
    connection = _socket.socket(_socket.AF_INET, _socket.SOCK_STREAM)
    try:
        connection.settimeout(seconds)
        connection.connect((host, port))
        connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        response = connection.recv(4096)
        status = response.split(b" ")
        while status[1:2] == [b"503"] and len(response) < 4096 and (more := connection.recv(4096)):
            response += more
    except TimeoutError:
        return f"did not answer within {seconds:g} s"
    except OSError as error:
        return f"can't be reached: {error.strerror or error}"
    finally:
        connection.close()
    if status[1:2] == [b"503"]:
        return "is not ready" if b"not training" in response else UNHEALTHY
    return "" if status[1:2] == [b"200"] else "is not the metrics port of a peer"


if __name__ == "__main__":
    address = sys.argv[1]
    problem = check(address.rpartition(":")[0], int(address.rpartition(":")[2]), SECONDS, *sys.argv[2:])
    if problem:
        print(f"{address} {problem}", file=sys.stderr)
        sys.exit(3 if problem == UNHEALTHY else 1)
