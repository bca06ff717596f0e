"""Tests docker/pages.py, which forwards a fixed port of the host to the web page of each peer."""

import asyncio
import re

from docker.join import page_options
from docker.pages import forward, ports
from tests.docker.test_files import COMPOSE, SERVICES
from tests.monitoring.web.rig import running_server


async def test_a_browser_reaches_the_page_of_a_peer() -> None:
    async with running_server() as page:
        hosts = ["127.0.0.2", "127.0.0.1"]  # the peer listens only at the second one
        proxy = await asyncio.start_server(lambda *ends: forward(hosts, page.port, *ends), "127.0.0.1", 0)
        async with proxy:
            answer = await fetch(proxy)
        assert answer.startswith(b"HTTP/1.1 200")
        assert b"<title>grapevine</title>" in answer


async def test_a_browser_learns_that_a_peer_does_not_run() -> None:
    proxy = await asyncio.start_server(lambda *ends: forward([], 1, *ends), "127.0.0.1", 0)
    async with proxy:
        assert b"this peer does not run" in await fetch(proxy)


async def fetch(server: asyncio.Server) -> bytes:
    port = server.sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    answer = await reader.read()
    writer.close()
    return answer


def test_the_log_of_each_peer_names_the_port_of_its_page() -> None:
    assert list(ports("9100-9102")) == [9100, 9101, 9102]
    assert list(ports("9100")) == [9100]
    assert page_options(2, {"METRICS_PORTS": "9200-9263"}) == ["--page", "http://127.0.0.1:9202/"]
    assert page_options(2, {"METRICS_PORTS": "9200-9201"}) == page_options(0, {}) == []
    (published,) = SERVICES["pages"]["ports"]
    assert re.fullmatch(r"127\.0\.0\.1:(\$\{METRICS_PORTS:-9100-9163\}):\1", published)
    assert SERVICES["peer"]["environment"]["METRICS_PORTS"] == "${METRICS_PORTS:-9100-9163}"
    assert not [port for port in SERVICES["peer"]["ports"] if port.endswith(":9100")], COMPOSE
