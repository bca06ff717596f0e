"""Tests the web server of a peer with real connections: its responses, who may read them, and what happens with slow clients and invalid
requests."""

import asyncio
import json
import logging
import re
import socket
import time
from base64 import b64encode
from hashlib import sha256

import pytest
from prometheus_client import generate_latest

from grapevine.members.validation import Validation
from grapevine.monitoring.web import server as web_server
from grapevine.monitoring.web.cluster_monitor import PeerEnd
from grapevine.monitoring.web.page import load_page
from grapevine.monitoring.web.server import MAX_CONNECTIONS, MAX_STREAMS, listen
from tests.monitoring.web.rig import (
    RunningServer,
    make_monitor,
    member,
    parse_response,
    receive_records,
    running_server,
)

CLOSED_MESSAGES = 'grapevine_closed_words_total{kind="new",peer="0",run="run"} 3.0'
#: The headers that every response must have.
COMMON_HEADERS = {
    "x-content-type-options": "nosniff",
    "cache-control": "no-store",
    "referrer-policy": "no-referrer",
    "server": "grapevine",
}


async def test_the_server_returns_the_metrics_the_page_and_the_state() -> None:
    async with running_server() as server:
        status, headers, body = await server.get("/metrics")
        assert (status, CLOSED_MESSAGES in body) == (200, True)
        assert headers["content-type"].startswith("text/plain; version=")
        status, headers, body = await server.get("/metrics", Accept="application/openmetrics-text; version=1.0.0")
        assert headers["content-type"].startswith("application/openmetrics-text")
        assert CLOSED_MESSAGES in body
        assert body.endswith("# EOF\n")
        status, headers, body = await server.get("/")
        assert (status, headers["content-type"]) == (200, "text/html; charset=utf-8")
        assert "<title>grapevine</title>" in body
        status, headers, body = await server.get("/state")
        assert (status, headers["x-content-type-options"]) == (200, "nosniff")
        state = json.loads(body)
        assert state["about"]["num_peers"] == 4
        assert [row["peer"] for row in state["peers"]] == [0, 1, 2, 3]
        assert state["edges"] == [[0, 1], [0, 3], [1, 2], [2, 3]]
        assert state["reasons"] == {"quota": 36, "word": 12}
        assert state["curve"] == [[3.0, 0.5, 0.5, 0.5, 0.5]] * 2
        assert (await server.get("/nothing"))[0] == 404


async def test_the_state_has_an_evaluation_as_soon_as_it_exists() -> None:
    monitor = make_monitor()
    async with running_server(monitor) as server:
        assert json.loads((await server.get("/state"))[2])["evaluation"] == {}
        monitor.validation = lambda: Validation(1, 2, "mean", 7, 70, 1.0, 0.5, None, (("F1", 0.25),))
        state = json.loads((await server.get("/state"))[2])
        assert state["evaluation"] == {"loss": 0.5, "F1": 0.25}
        assert state["evaluated"] == {"model": "mean", "peer": 2, "round": 7}


async def test_the_page_loads_nothing_and_runs_only_its_own_script() -> None:
    html = load_page().html.decode()
    assert set(re.findall(r"https?://[^\"' ]*", html)) == {"http://www.w3.org/2000/svg"}, (
        "the name of a namespace, not an address"
    )
    assert not re.search(r"(?:src|href)=\"(?!data:|/metrics|/state)", html)
    assert "innerHTML" not in html
    async with running_server() as server:
        _, headers, body = await server.get("/")
    policy = headers["content-security-policy"]
    for kind in ("style", "script"):
        source = re.search(rf"<{kind}>(.*?)</{kind}>", body, re.DOTALL)
        assert source
        assert f"{kind}-src 'sha256-{b64encode(sha256(source[1].encode()).digest()).decode()}'" in policy
    assert policy.startswith("default-src 'none';")
    assert "unsafe" not in policy


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost", 200),
        ("localhost:1", 200),
        ("peer.localhost:80", 200),
        ("127.0.0.1:9100", 200),
        ("[::1]:9100", 200),
        ("evil.example", 403),
        ("evil.example:9100", 403),
        ("127.0.0.1.evil.example", 403),
        ("intranet", 403),
        ("[::1", 403),
        ("", 400),
    ],
)
async def test_a_server_on_loopback_refuses_other_host_names(host: str, status: int) -> None:
    """A web site could point its own name at 127.0.0.1, and so read the page of a peer through the user's browser (DNS rebinding). So the
    server refuses requests with the name of another site."""
    async with running_server() as server:
        assert (await server.get("/metrics", Host=host))[0] == status


SECRET = "5ePz2rVtKfXw7sGqN1mB"


@pytest.mark.parametrize("path", ["/", "/state", "/events", "/metrics", "/nothing"])
async def test_beyond_loopback_all_paths_need_the_read_token(path: str) -> None:
    async with running_server(host="0.0.0.0", tokens=(SECRET,)) as server:
        for wrong in (
            {},
            {"Authorization": "Bearer x"},
            {"Authorization": SECRET},
            {"Authorization": f"Basic {SECRET}"},
        ):
            status, headers, body = await server.get(path, **wrong)
            assert (status, headers["www-authenticate"]) == (401, "Bearer")
            assert SECRET not in body
        if path != "/events":
            status, _, _ = await server.get(path, Authorization=f"Bearer {SECRET}", Host="gpu3.lab.example:9100")
            assert status == (404 if path == "/nothing" else 200)


async def test_both_tokens_are_valid_while_a_cluster_changes_its_secret() -> None:
    async with running_server(host="0.0.0.0", tokens=("new token", "old token")) as server:
        for token, status in (("new token", 200), ("old token", 200), ("no token", 401)):
            assert (await server.get("/metrics", Authorization=f"Bearer {token}"))[0] == status


async def test_the_server_stores_a_token_from_the_address_in_a_cookie() -> None:
    async with running_server(host="0.0.0.0", tokens=(SECRET,)) as server:
        status, headers, _ = await server.get(f"/?token={SECRET}&a=b")
        assert (status, headers["location"]) == (303, "/?a=b")
        cookie, *attributes = headers["set-cookie"].split("; ")
        assert {"HttpOnly", "SameSite=Lax"} <= set(attributes)
        assert (await server.get("/", Cookie=cookie))[0] == 200
        assert (await server.get("/", Cookie=cookie.split("=")[0] + "=x"))[0] == 401
        assert (await server.get("/state", Cookie=cookie, Sec_Fetch_Site="cross-site"))[0] == 403
        status, headers, _ = await server.get("/?token=x", Cookie=cookie)
        assert (status, "set-cookie" in headers) == (401, False)
    async with running_server(host="0.0.0.0", tokens=("other token",)) as other:
        _, headers, _ = await other.get("/?token=other+token")
        assert headers["set-cookie"].split("=")[0] != cookie.split("=")[0], (
            "a browser sends the cookies of both clusters to all ports of a host"
        )


async def test_the_health_check_needs_no_token() -> None:
    async with running_server(host="0.0.0.0", tokens=(SECRET,)) as server:
        status, _, body = await server.get("/healthz", Host="any.example")
        assert (status, body) == (200, "ok\n")


async def test_refusals_have_the_common_headers() -> None:
    async with running_server() as server:
        for expected, path, request_headers in (
            (200, "/state", {}),
            (404, "/nothing", {}),
            (403, "/state", {"Host": "evil.example"}),
            (403, "/events", {"Sec_Fetch_Site": "cross-site"}),
        ):
            status, headers, _ = await server.get(path, **request_headers)
            assert status == expected
            assert {name: headers[name] for name in COMMON_HEADERS} == COMMON_HEADERS


REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n"


@pytest.mark.parametrize(
    "sent",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",  # TLS
        b"what is <b>this</b>\r\n\r\n",
        b"GET / HTTP/9.9\r\nHost: localhost\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        REQUEST + b"Content-Length: some\r\n\r\n",
        REQUEST + b"<b>\x00: 1\r\n\r\n",
        REQUEST + b"X: " + 9000 * b"x" + b"\r\n\r\n",
        b"GET /" + 9000 * b"x" + b" HTTP/1.1\r\n\r\n",
        REQUEST + b"".join(b"X%d: 1\r\n" % i for i in range(200)) + b"\r\n",
    ],
    ids=["tls", "garbage", "version", "no host", "length", "header name", "long header", "long line", "many headers"],
)
async def test_an_invalid_request_is_refused_and_counted_but_not_logged(
    sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "grapevine")
    async with running_server() as server:
        status, headers, _ = parse_response(await server.send(sent))
        counted = generate_latest(server.metrics.registry).decode()
    assert status == 400
    assert headers["content-type"] == "text/plain; charset=utf-8"
    assert 'grapevine_http_answers_total{peer="0",run="run",status="400"} 1.0\n' in counted
    assert not [record for record in caplog.records if record.name.startswith("grapevine")]


async def test_an_invalid_or_incomplete_body_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    posted = REQUEST.replace(b"GET", b"POST")
    async with running_server() as server:
        for head, body in ((b"Transfer-Encoding: chunked\r\n\r\n", b"zz\r\n"), (b"Content-Length: 9\r\n\r\n", b"x")):
            assert (await server.send(posted + head, body)).startswith(b"HTTP/1.1 405 ")
        assert (await server.get("/"))[0] == 200
    assert caplog.text == ""


async def test_responses_are_counted_by_status() -> None:
    async with running_server() as server:
        for path, headers in (("/", {}), ("/state", {}), ("/nothing", {}), ("/", {"Host": "evil.example"})):
            await server.get(path, **headers)
        _, _, page = await server.get("/metrics")
    counted = dict(re.findall(r'grapevine_http_answers_total{peer="0",run="run",status="(\d+)"} (\d+)', page))
    assert counted == {"200": "2", "400": "0", "401": "0", "403": "1", "404": "1", "405": "0", "503": "0"}


async def test_pages_of_other_sites_can_link_to_the_page_but_not_read_it() -> None:
    async with running_server() as server:
        for path in ("/events", "/metrics", "/state"):
            assert (await server.get(path, Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="no-cors"))[0] == 403
        for path in ("/", "/metrics"):  # this is what a browser sends after a click on a link
            assert (await server.get(path, Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="navigate"))[0] == 200


async def test_an_event_stream_begins_with_the_complete_state_and_continues_with_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(web_server, "UPDATE_SECONDS", 0.02)
    monitor = make_monitor()
    async with running_server(monitor) as server:
        stream = await server.open_stream()
        first = await stream.event("whole")
        assert {"about", "peers", "edges", "reasons", "events", "curve"} <= first.keys()
        receive_records(monitor, member(2, version=11, round=99))
        monitor.left(3)
        rounds = 0
        while rounds != 99:
            update = await stream.event("update")
            rounds = update["peers"][2]["round"]
        assert "about" not in update
        assert [event["text"] for event in update["events"]][-1] == "peer 3 left"
        stream.close()


async def test_a_client_that_disconnects_causes_no_log_line(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(web_server, "UPDATE_SECONDS", 0.001)
    async with running_server() as server:
        for _ in range(20):
            stream = await server.open_stream()
            await stream.event("update")
            stream.close()
        async with asyncio.timeout(10):
            while server.server._num_streams:
                await asyncio.sleep(0.002)
    assert caplog.text == ""


@pytest.mark.slow
async def test_the_number_of_event_streams_is_limited() -> None:
    async with running_server() as server:
        open_streams = await asyncio.gather(*(server.open_stream() for _ in range(MAX_STREAMS)))
        for stream in open_streams:
            await stream.event("whole")
        status, headers, body = await server.get("/events")
        assert (status, headers["content-type"]) == (503, "text/plain; charset=utf-8")
        assert body.startswith("200 pages of this peer are already open")
        assert (await server.get("/metrics"))[0] == 200
        assert (await server.get("/"))[0] == 200
        server.server._tick()
        for stream in open_streams:
            await stream.event("update")
        open_streams.pop().close()
        async with asyncio.timeout(10):
            while True:  # until the server has removed the closed stream
                another = await server.open_stream()
                if await another.status() == 200:
                    break
                another.close()
        for stream in (*open_streams, another):
            stream.close()


async def test_three_hundred_half_open_connections_do_not_block_a_scrape() -> None:
    """Clients may open connections without sending a whole request. Half of the connections here have sent the beginning of one, and the
    others nothing. Prometheus must still be able to read the metrics."""
    async with running_server(host="0.0.0.0", tokens=(SECRET,)) as server:
        half_open = []
        for i in range(300):
            half_open.append(await asyncio.open_connection("127.0.0.1", server.port))
            half_open[-1][1].write(REQUEST if i % 2 else b"")
        assert (await server.get("/metrics", Authorization=f"Bearer {SECRET}"))[0] == 200
        assert len(server.server._connections()) <= MAX_CONNECTIONS
        for _, writer in half_open:
            writer.transport.abort()


async def test_a_server_refuses_a_connection_when_all_others_are_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(web_server, "MAX_CONNECTIONS", 3)
    async with running_server() as server:
        busy = [await server.open_stream() for _ in range(3)]
        for stream in busy:
            await stream.event("whole")
        status, headers, body = await server.get("/metrics")
        assert (status, body) == (503, "this peer is busy with 3 requests, which is the limit; try again later\n")
        assert {name: headers[name] for name in COMMON_HEADERS} == COMMON_HEADERS
        counted = generate_latest(server.metrics.registry).decode()
        assert 'grapevine_http_answers_total{peer="0",run="run",status="503"} 1.0\n' in counted
        for stream in busy:
            stream.close()
        async with asyncio.timeout(10):
            while (await server.get("/metrics"))[0] != 200:
                pass


async def test_a_connection_without_a_complete_request_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_server, "REQUEST_SECONDS", 0.05)
    async with running_server() as server:
        for beginning in (b"", b"GET / HT", REQUEST, REQUEST + b"X: "):
            assert await server.send(beginning) == b""


async def test_a_request_that_arrives_byte_by_byte_has_the_same_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_server, "REQUEST_SECONDS", 0.2)
    async with running_server() as server, asyncio.timeout(10):
        began = time.monotonic()
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(REQUEST + b"X: ")
        ended = asyncio.create_task(reader.read())
        while not ended.done():
            writer.write(b"x")
            await asyncio.wait((ended,), timeout=0.01)
        assert ended.exception() is None or isinstance(ended.exception(), ConnectionResetError)
        assert time.monotonic() - began >= 0.15
        writer.transport.abort()


def waiting_bytes(server: RunningServer) -> int:
    """Return how many bytes the server still has to send, over all its connections."""
    transports = [connection.transport for connection in server.server._connections()]
    return sum(transport.get_write_buffer_size() for transport in transports if transport is not None)


@pytest.mark.slow
async def test_a_browser_that_reads_nothing_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """One browser opens the page, but then reads no data, for instance because its computer sleeps. The server must not collect more and
    more data for it, and must disconnect it after a while. Other browsers must receive all updates meanwhile. The state of 200 peers has
    about 70 kB."""
    monkeypatch.setattr(web_server, "UPDATE_SECONDS", 0.002)
    monkeypatch.setattr(web_server, "WRITE_SECONDS", 60.0)
    monitor = make_monitor(200)
    receive_records(monitor, *(member(peer) for peer in range(1, 200)))
    async with running_server(monitor) as server, asyncio.timeout(30):
        state_size = len((await server.get("/state"))[2])
        reading = await server.open_stream()
        with server.open_unread_stream():
            while not waiting_bytes(server):
                await reading.event("update")
            for _ in range(25):
                await reading.event("update")
                assert 0 < waiting_bytes(server) <= 2 * state_size
        while len(server.server._connections()) == 2:
            await reading.event("update")
        monkeypatch.setattr(web_server, "WRITE_SECONDS", 1.0)
        began = time.monotonic()
        with server.open_unread_stream():
            most = 0
            while len(server.server._connections()) == 2 or not most:
                await reading.event("update")
                most = max(most, waiting_bytes(server))
            assert time.monotonic() - began >= 1.0, "the server waits WRITE_SECONDS"
            assert most <= 2 * state_size
            await reading.event("update")
            assert waiting_bytes(server) <= 2 * state_size
            reading.close()


@pytest.mark.parametrize(("how", "waits"), [("finished", True), ("stopped", True), ("failed", False)])
async def test_a_peer_that_exits_cleanly_waits_for_prometheus(
    how: str, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web_server, "SCRAPE_SECONDS", 3600.0)  # only a scrape can end the wait
    monitor = make_monitor()
    monitor.end = lambda: PeerEnd(how, "")
    async with running_server(monitor) as server:
        await server.get("/metrics", X_Prometheus_Scrape_Timeout_Seconds="5")
        stopping = asyncio.create_task(server.server.stop())
        await asyncio.wait([stopping], timeout=0.1 if waits else None)
        assert stopping.done() != waits
        if waits:
            assert CLOSED_MESSAGES in (await server.get("/metrics", X_Prometheus_Scrape_Timeout_Seconds="5"))[2]
        await stopping
        monitor.end = lambda: None


@pytest.mark.slow
async def test_stop_sends_the_final_state_and_takes_a_limited_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """When a peer stops, its web server must send the final state to all open pages, but must not wait long for any client. Some of the
    clients here are difficult: a browser that reads nothing, a connection without a request, and a request for the metrics that has just
    begun."""
    monkeypatch.setattr(web_server, "UPDATE_SECONDS", 0.002)
    monitor = make_monitor(200)
    async with running_server(monitor) as server:
        reading = [await server.open_stream() for _ in range(10)]
        for stream in reading:
            await stream.event("whole")
        ends = [asyncio.create_task(stream.event("end")) for stream in reading]
        silent = await asyncio.open_connection("127.0.0.1", server.port)
        with server.open_unread_stream():
            async with asyncio.timeout(20):
                while not waiting_bytes(server):
                    await asyncio.sleep(0.002)
            scrape, scraper = await server.request("/metrics")
            await asyncio.sleep(0)
            monkeypatch.setattr(web_server, "WRITE_SECONDS", 3600.0)  # only `stop` can end the unread stream
            await server.server.stop()
            for state in await asyncio.gather(*ends):
                assert state["about"]["peer"] == 0
            answer = await scrape.read()
            assert answer == b"" or answer.startswith(b"HTTP/1.1 200"), "the response is complete or empty"
            assert not answer or CLOSED_MESSAGES.encode() in answer
            scraper.close()
            assert await silent[0].read() == b""
            silent[1].close()
            with pytest.raises(ConnectionRefusedError):
                await server.get("/metrics")
            for stream in reading:
                assert await stream.ended()
                stream.close()


def test_listen_raises_the_error_of_the_system_if_the_port_is_in_use() -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        with pytest.raises(OSError, match="Address already in use"):
            listen("127.0.0.1", other.getsockname()[1])


def test_the_data_of_an_event_is_one_line() -> None:
    assert web_server.server_sent("update", '{"a":"b\\nc"}') == b'event: update\ndata: {"a":"b\\nc"}\n\n'
