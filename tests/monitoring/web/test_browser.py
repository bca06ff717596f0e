"""Tests the web page of a peer in a real browser, mostly with the data of real clusters."""

import asyncio
import json
import os
import re
import select
import shutil
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from grapevine.members.absence import Absence
from grapevine.members.anomaly import Anomaly
from grapevine.members.links import LinkStatus
from grapevine.members.script_status import ScriptStatus
from grapevine.members.validation import Validation
from grapevine.monitoring.terminal.numbers import format_loss
from grapevine.monitoring.web.cluster_monitor import ClusterMonitor, PeerEnd
from tests.monitoring.web.rig import RunningServer, make_monitor, member, receive_records, running_server
from tests.tasks.launch.tasks import held
from tests.tasks.launch.test_files import metadata_of
from tests.tasks.launch.test_one_result import GOSSIP, accuracy_of
from tests.tasks.launch.test_up import DONE_WITHIN, HELD_TASK, assert_no_orphans, start_command, wait_for

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
TIMEOUT_MS = 30_000


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("there is no Chromium on this machine; on Debian: apt-get install chromium")
    arguments = [*(["--no-sandbox"] if os.geteuid() == 0 else []), "--disable-dev-shm-usage"]
    with sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)
        yield started
        started.close()


@contextmanager
def server_thread(monitor: ClusterMonitor, tokens: tuple[str, ...] = ()) -> Iterator[RunningServer]:
    """Run the web server of a peer in its own thread. The browser tests use Playwright, which blocks the event loop of this thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    serving = running_server(monitor, tokens=tokens)
    try:
        yield asyncio.run_coroutine_threadsafe(serving.__aenter__(), loop).result(10)
    finally:
        asyncio.run_coroutine_threadsafe(serving.__aexit__(None, None, None), loop).result(10)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def wait_until_reloadable(page: Page) -> None:
    page.evaluate("async () => { while (!canReload) await new Promise((done) => setTimeout(done, 20)); }")
    page.evaluate("navigator.serviceWorker.ready.then(() => null)")


def background(page: Page) -> str:
    return str(page.evaluate("getComputedStyle(document.body).backgroundColor"))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(150)
def test_the_page_of_a_real_cluster(browser: Browser, tmp_path: Path) -> None:
    """Opens the page of a running cluster in Chromium, and checks what it shows. Also tests `grapevine up --open`: it starts the browser
    that the variable BROWSER names. Here this is a script that writes the address of the page to a file."""
    opener, opened = tmp_path / "opener", tmp_path / "opened"
    opener.write_text(f'#!/bin/sh\necho "$1" > {opened}\n')
    opener.chmod(0o755)
    options = ["--peers", "4", "--algorithm", "dpsgd", "--chunk-seconds", "0.02", "--straggler", "0=6x"]
    with start_command("up", "--open", *options, BROWSER=f"{opener} %s") as process:
        address = re.search(r"http://127\.0\.0\.1:\d+/", wait_for(process, "page of peer 0"))
        assert address
        page = browser.new_page(color_scheme="light")
        requested: list[str] = []
        errors: list[str] = []
        page.on("request", lambda request: requested.append(request.url))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        page.goto(address[0])
        expect(page.locator("#live")).to_have_text("live", timeout=TIMEOUT_MS)
        expect(page.locator("#peers tr")).to_have_count(4, timeout=TIMEOUT_MS)
        expect(page.locator("#topology .edge")).to_have_count(4)
        for peer in range(4):  # the page also shows peer 2, which is not a neighbour of peer 0
            expect(page.locator(f"#peer-{peer} td").nth(1)).to_have_text(re.compile(r"[1-9]\d*"), timeout=TIMEOUT_MS)
        expect(page.locator("#events")).to_contain_text("peer 0 is a straggler", timeout=TIMEOUT_MS)
        expect(page.locator("#slow")).to_contain_text("Peer 0 is slow", timeout=TIMEOUT_MS)
        expect(page.locator("#loss path.mean")).to_have_count(1, timeout=TIMEOUT_MS)
        expect(page.locator("#reasons")).to_contain_text("the local batch was finished")
        expect(page.locator("#links tr")).to_have_count(2)
        expect(page.locator("#links td").first).to_have_text(re.compile(r"^[\d.]+ ms$"), timeout=TIMEOUT_MS)
        expect(page.locator("#links td").nth(1)).to_have_text(re.compile(r"^[\d.]+ [kM]B/s$"), timeout=TIMEOUT_MS)
        expect(page.locator("#links [data-label='exchange rate']:visible")).to_have_text(
            [re.compile(r"^[\d.]+/s$")] * 2, timeout=TIMEOUT_MS
        )
        before = page.locator("#peer-2 td").nth(1).inner_text()
        expect(page.locator("#peer-2 td").nth(1)).not_to_have_text(before, timeout=TIMEOUT_MS)

        light = background(page)
        page.emulate_media(color_scheme="dark")
        assert background(page) != light
        page.set_viewport_size({"width": 390, "height": 844})
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, "the page fits on a narrow screen"

        assert opened.read_text() == f"{address[0]}\n"

        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        ended = re.compile(r"^Stopped after \d+(\.\d)? s: interrupted\.$")
        expect(page.locator("#end")).to_have_text(ended, timeout=TIMEOUT_MS)
        expect(page.locator("#live")).to_have_text("stopped")
        assert_no_orphans(process.pid)
        assert {re.match(r"\w+://[^/]*/", url)[0] for url in requested if not url.startswith("data:")} == {address[0]}  # type: ignore[index]
        assert [error for error in errors if "ERR_CONNECTION_REFUSED" not in error] == []
        page.close()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(150)
def test_the_page_shows_the_peer_that_the_others_wait_for(browser: Browser) -> None:
    """With the closing policy `barrier`, a round ends only when all peers have finished. Here peer 3 stops computing in the middle of a
    round, so the others wait for it. The page must show this. Then peer 0 dies, and its page and the terminal lead to another page."""
    options = [
        "--peers",
        "4",
        "--algorithm",
        "dpsgd",
        "--closing",
        "barrier",
        "--chunk-seconds",
        "0.004",
        "--straggler",
        "3=pause:10m@4s",
    ]
    with start_command("up", *options) as process:
        address = re.search(r"http://127\.0\.0\.1:\d+/", wait_for(process, "page of peer 0"))
        assert address
        page = browser.new_page(viewport={"width": 390, "height": 844})
        page.goto(address[0])
        arrows = page.locator("#waits .now")
        expect(arrows).to_have_count(3, timeout=TIMEOUT_MS)
        for peer in range(3):
            text = page.locator(f"#peer-{peer} td .now")
            expect(text).to_have_text(re.compile(r"^waiting [\d.]+ s for peer 3$"), timeout=TIMEOUT_MS)
            expect(page.get_by_text(re.compile(rf"^peer {peer}: waiting [\d.]+ s for peer 3$"))).to_have_count(1)
            before = text.inner_text()
            expect(text).not_to_have_text(before, timeout=TIMEOUT_MS)
        expect(page.locator("#events")).to_contain_text("3 peers wait for peer 3", timeout=TIMEOUT_MS)
        expect(page.locator("#peer-3 td .now")).to_have_text("")
        expect(page.locator("#waits .now text").first).to_have_text(re.compile(r"^[\d.]+ s$"))
        expect(page.locator("#topology")).to_have_attribute("aria-label", re.compile("3 peers waiting$"))
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, "the page fits on a narrow screen"
        expect(page.locator("#slow")).to_contain_text("Peer 3 is")

        with start_command("status", wait_for(process, "grapevine top").split()[-1], "--json") as status:
            os.kill(int(json.loads(status.communicate(timeout=DONE_WITHIN)[0])["pid"]), signal.SIGKILL)
        number, url = re.findall(r"page of peer (\d): (\S+)", wait_for(process, "page of peer"))[-1]
        link = page.locator("#offline").get_by_role("link", name=f"peer {number}")
        expect(link).to_have_attribute("href", url, timeout=TIMEOUT_MS)
        link.click()
        expect(page.locator("#warnings")).to_contain_text("Peer 0 is lost.", timeout=TIMEOUT_MS)
        page.close()
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)


@pytest.mark.slow
def test_the_page_warns_of_a_peer_that_trains_alone(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.every = 100.0  # so that the page does not mark the data as old
    receive_records(monitor, member(3, version=11, rounds_alone=12))
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#warnings p")).to_have_text(
            "Peer 3 trains alone: all its model exchanges in the last 12 rounds were dropped. The log of peer 3 has the reasons."
        )
        expect(page.locator("#peer-3 th small")).to_have_text("trains alone")
        page.close()


@pytest.mark.slow
def test_the_page_shows_only_what_means_something_if_the_peers_share_each_batch(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.about = {**monitor.about, "algorithm": "shared-batch", "closing": "none", "task": "digits"}
    monitor.parts = lambda: {0: 0.1, 1: 0.3, 2: 0.6}
    monitor.validation = lambda: Validation(1, 0, "replica", 9, 72, 1.0, 0.5, None)
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#title")).to_have_text("4 peers share each batch, task digits")
        expect(page.locator("#columns")).to_have_text("peertimestepsamples/sshard sizelast update")
        expect(page.locator("#peer-2 td").nth(3)).to_have_text("60%")
        expect(page.locator("#facts")).to_contain_text("validation of the modelround 9")
        expect(page.locator("#peer-3 th small")).to_have_text("idle")
        expect(page.locator("#peer-3 .bar .computing")).to_have_css("width", "0px")
        for name in (
            "Why rounds closed",
            "batch completed",
            "undelivered messages",
            "mean of all peers, and their range",
        ):
            expect(page.get_by_text(name)).to_be_hidden()
        page.close()


@pytest.mark.slow
def test_the_page_of_a_script(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.every = 100.0
    monitor.about = {**monitor.about, "algorithm": "shared-batch", "closing": "none", "task": "script"}
    training = ScriptStatus("alice", "cuda:1 NVIDIA A100", "training", "", 1.0, 1.4, "slower", "bob is slow", {2: 96})
    training = training._replace(time_parts={"link": 1.0, "start": 3.0, "codec": 0.0})
    training = training._replace(missing=(Absence(2, 12.0, 90, "lost", 12.0, 90, host="bob"),))
    receive_records(
        monitor,
        member(1, version=11, script=training._replace(counter="Trainer", progress=0.425, seconds_left=600.0)),
        member(2, version=11, round=5, script=ScriptStatus("bob", "cpu", "fast_forwarding", gain=9.0)),
        member(3, version=11, script=ScriptStatus("<b>carol", "cpu", "differs", "has other data")),
    )
    with server_thread(monitor) as server:
        page = browser.new_page(viewport={"width": 390, "height": 844})
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#title")).to_have_text("Your script: 4 peers on alice, bob, <b>carol")
        expect(page.locator("#facts")).to_contain_text("speedup1.4x")
        expect(page.locator("#reason")).to_have_text("The speedup is limited because bob is slow.")
        expect(page.locator("#progress")).to_have_text("42% (Trainer), 10 min 0 s left")
        expect(page.locator("#time-parts")).to_have_text("Peer 1: 4.0 sstartup 3.0 scommunication 1.0 s")
        expect(page.locator("#peer-1")).to_contain_text("alicecuda:1 NVIDIA A100")
        expect(page.locator("#peer-2")).to_contain_text("fast-forwarding7 steps behind")
        expect(page.locator("#peer-2 [data-label^='samples redone']")).to_have_text("96")
        missing = (
            "The data of peer 2 on bob have been missing for 12 s and 90 steps, because it failed or is unreachable."
        )
        expect(page.locator("#warnings p")).to_have_text([missing, "Peer 3 on <b>carol has other data."])
        assert not re.search(r"\bround(?!-trip)|mixing|exchanging", page.locator("body").inner_text())
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, "the page fits on a narrow screen"
        page.close()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(150)
def test_the_ended_page_agrees_with_the_summary_and_the_saved_file(browser: Browser, tmp_path: Path) -> None:
    model = tmp_path / "model"
    words = [*HELD_TASK, *GOSSIP, "--lr", "0.3", "--target-loss", "0.3", "--eval-steps", "10", "--save", str(model)]
    with start_command("up", *words, HOLD_FOLDER=str(tmp_path)) as process:
        page = browser.new_page()
        with held(tmp_path):
            page.goto(wait_for(process, "page of peer 0").split()[-1])
            expect(page.locator("#live")).to_have_text("live", timeout=TIMEOUT_MS)
        out, err = process.communicate(timeout=DONE_WITHIN)
    assert process.returncode == 0, out + err
    accuracy, rounds = f"{100 * accuracy_of(model):.1f}", int(metadata_of(model)["rounds"])
    assert re.search(rf"test accuracy +{accuracy}%.* in {rounds} rounds", out, re.DOTALL)
    expect(page.locator("#end")).to_contain_text(f"target loss 0.3 reached. The model is in {model}.")
    shown = re.sub(r"\s", "", page.locator("#facts").text_content() or "")
    assert shown.endswith(f"testaccuracy{accuracy}%validationofthefinalmodelround{rounds}")
    on_page, in_summary = re.findall(r"trainingloss([\d.]+)", shown), re.findall(r"train loss +([\d.]+)", out)
    assert float(on_page[0]) == pytest.approx(float(in_summary[-1]), abs=1e-4)
    page.close()


@pytest.mark.slow
def test_the_end_of_the_training_does_not_look_like_a_failure(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.about = {**monitor.about, "model": "/models/digits.safetensors"}
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#live")).to_have_text("live")
        expect(page.locator("#end")).to_be_hidden()
        wait_until_reloadable(page)
        monitor.end = lambda: PeerEnd("finished", "target loss 0.1 reached")
    expect(page.locator("#end")).to_have_text(
        "Finished after 3.0 s: target loss 0.1 reached. The model is in /models/digits.safetensors."
    )
    expect(page.locator("#live")).to_have_text("finished")
    assert page.locator("#live.off, #topology .lost, #peers .old, #peers .bad, #offline:visible").count() == 0
    before = page.locator("header").inner_text()
    page.reload()
    expect(page.locator("header")).to_have_text(before, use_inner_text=True, timeout=TIMEOUT_MS)
    page.close()


@pytest.mark.slow
def test_a_silent_peer_and_a_lost_connection_look_like_a_failure(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grapevine.monitoring.web.server.UPDATE_SECONDS", 1000.0)
    with server_thread(make_monitor()) as server:
        page = browser.new_page()
        page.clock.install()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#peer-0")).to_be_visible()
        page.clock.run_for(7000)
        expect(page.locator("#live.off")).to_have_text("this peer does not answer")
    expect(page.locator("#live.off")).to_have_text("this peer has stopped")
    expect(page.locator("#facts")).to_contain_text("state of peer 0unknownpeers onlineunknown")
    page.close()


@pytest.mark.slow
def test_a_rate_appears_only_when_it_is_known(browser: Browser, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.monitoring.web.server.UPDATE_SECONDS", 1000.0)
    with server_thread(make_monitor()) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#peer-0")).to_be_visible()
        whole = page.request.get(f"http://127.0.0.1:{server.port}/state").json()

        def shown(at: float, sent: int, *, is_first: bool = False) -> str:
            links = [{"peer": 1, "round_trip": None, "sent": sent, "received": 0, "behind": None}]
            page.evaluate("receive", whole | {"at": at, "links": links} | ({} if is_first else {"about": None}))
            return page.locator("#links [data-label=sent]").inner_text()

        assert shown(0, 0, is_first=True) == shown(0.25, 4) == "\N{EN DASH}"
        assert shown(2.25, 1_800_000) == "800 kB/s"
        assert shown(60, 1_900_000, is_first=True) == "\N{EN DASH}", "the peer may have restarted"
        page.close()


@pytest.mark.slow
def test_the_graph_shows_the_route_of_each_link(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.every = 100.0
    links = LinkStatus(0, "direct", "", 0.02), LinkStatus(2, "forwarded", "peer 0", 0.042), LinkStatus(3, "missing")
    receive_records(monitor, member(1, version=11, links=links))
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#topology .forwarded")).to_have_text(
            "peers 1 and 2: forwarded through peer 0, round trip 42 ms"
        )
        expect(page.locator("#topology .edge.lost")).to_have_text("peers 1 and 3: missing")
        expect(page.locator("#edge-labels text")).to_have_text(["20 ms", "42 ms"])
        expect(page.locator("#warnings")).to_contain_text("Missing link between peers 1 and 3.")
        expect(page.get_by_text("staleness (rounds)")).to_be_hidden()
        page.close()


@pytest.mark.slow
def test_the_graph_shows_the_exchange_rate_and_the_staleness_of_each_edge(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.every = 100.0
    links = LinkStatus(0, "direct", "", 0.02, 2.5, 0.0), LinkStatus(2, "direct", "", 0.04, 0.05, 49.0)
    receive_records(monitor, member(1, version=11, links=links))
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#topology .late")).to_have_text(
            "peers 1 and 2: direct, round trip 40 ms, exchange rate 3/min, 49 rounds late"
        )
        expect(page.locator("#edge-labels text")).to_have_text(["20 ms", "2.5/s", "40 ms", "3/min", "49 rounds late"])
        expect(page.locator("#warnings")).to_be_hidden()
        page.close()


@pytest.mark.slow
def test_a_live_page_names_a_hung_peer_and_keeps_its_peers_online(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.every = 100.0
    receive_records(monitor, member(1, version=11, problems={"trainer_hung": "its trainer hangs"}))
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#warnings")).to_have_text("Peer 1: its trainer hangs.", timeout=TIMEOUT_MS)
        expect(page.locator("#peer-1 .bad")).to_have_text("hung")
        facts = page.locator("#facts").text_content()
        # A busy browser draws an update long after it has arrived.
        assert page.evaluate("receivedAt -= 1e6; draw(); $('facts').textContent") == facts
        page.close()


@pytest.mark.slow
def test_the_page_names_a_quarantined_peer(browser: Browser) -> None:
    monitor = make_monitor()
    monitor.every = 100.0
    receive_records(monitor, member(1, version=11)._replace(anomaly=Anomaly(1, "update", 120.0, 7)))
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#warnings")).to_contain_text("Peer 1 is quarantined since round 7", timeout=TIMEOUT_MS)
        expect(page.locator("#peer-1 .bad")).to_have_text("quarantined")
        expect(page.locator(".has-faults #node-1.faulty")).to_have_count(1)
        page.close()


@pytest.mark.slow
def test_the_page_shows_the_epoch_the_time_left_the_best_value_and_the_test_loss(browser: Browser) -> None:
    monitor = make_monitor(run="grapevine", max_epochs=200, early_stopping_patience=10)
    seen = Validation(1, 0, "mean", 109, 70, 11.0, 0.55, 0.8)
    best = {"best_value": 0.55, "best_round": 109, "patience_left": 7, "patience_seconds": 40}
    monitor.progress = lambda: {"epoch": 20.5, "progress": 0.1025, "seconds_left": 240, **best}
    monitor.validation = lambda: seen
    monitor.add_validation(seen, 10.0)
    with server_thread(monitor) as server:
        page = browser.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#where")).to_have_text("grapevine, page of peer 0", timeout=TIMEOUT_MS)
        expect(page.locator("#facts")).to_contain_text("best loss, round\u00a01090.5500epoch20.50/200")
        expect(page.locator("#facts")).to_contain_text("validation of the mean modelround 109")
        expect(page.locator("#progress")).to_have_text(
            "10%, at most 4 min 0 s left, early stopping in 7 epochs (40 s) unless the loss improves"
        )
        monitor.add_validation(seen._replace(seconds=12.0, loss=0.6), 10.0)
        expect(page.locator("#loss path.test")).to_have_attribute("d", re.compile("^M[^L]+L[^L]+$"), timeout=TIMEOUT_MS)
        page.close()


@pytest.mark.slow
def test_the_page_of_a_dead_peer_leads_to_a_page_that_answers_without_revealing_the_token(browser: Browser) -> None:
    monitor, page = make_monitor(5), browser.new_page()
    monitor.every = 1.0
    urls: list[str] = []
    with (
        server_thread(make_monitor(), ("secret",)) as other,
        socket.socket() as closed,
        socket.create_server(("127.0.0.2", 0)) as foreign,
    ):
        closed.bind(("127.0.0.1", 0))
        named = f"http://127.0.0.2:{foreign.getsockname()[1]}/"  # for the browser, this is another host
        here, there = f"127.0.0.1:{other.port}", f"127.0.0.1:{closed.getsockname()[1]}"
        receive_records(
            monitor,
            member(1, version=11, address="127.0.0.1:1", page=there),
            member(2, version=11, address="bob.invalid:1", page=here),  # the same port on the loopback of another host
            member(3, version=11, address="127.0.0.1:1", page=here),
            member(4, version=11, address="bob.invalid:1", page=named),
        )
        with server_thread(monitor, ("secret",)) as server:
            page.goto(f"http://127.0.0.1:{server.port}/?token=secret")
            expect(page.locator("#live")).to_have_text("live")
            wait_until_reloadable(page)
            page.on(
                "request", lambda sent: urls.append(f"{sent.url} {sent.all_headers()}") if here in sent.url else None
            )
        for _ in range(2):
            expect(page.locator("#offline")).to_contain_text("Peer 0 does not answer.", timeout=TIMEOUT_MS)
            expect(page.locator("#offline a")).to_have_text(["peer 3", "peer 4"], timeout=TIMEOUT_MS)
            page.reload()
        expect(page.locator("#offline a").first).to_have_attribute("href", f"http://{here}/")
        expect(page.locator("#offline")).to_contain_text(f"peer 4 ({named})")
        assert not select.select([foreign], [], [], 0)[0], "the browser has contacted an address that a member named"
        assert urls
        assert "secret" not in str(urls)
        page.locator("#offline a").first.click()
        expect(page.locator("#live")).to_have_text("live")
    page.close()


@pytest.mark.slow
def test_32_peers_and_many_metrics_are_readable_on_a_phone(browser: Browser) -> None:
    monitor = make_monitor(32)
    monitor.every, monitor.resumed = 100.0, "round 1129, from <b>its checkpoint"
    metrics = ("val_acc", 0.435), ("x" * 100, -1e-5), ("<b>", 1234567.0), *((f"m{i}", i) for i in range(9))
    monitor.validation = lambda: Validation(1, 0, "mean", 1124, 70, 11.0, -1e-5, 0.8, metrics)
    changed: dict[int, dict[str, Any]] = {
        5: {"samples_per_second": 20.0},
        7: {"broken_links": (8,)},
        9: {"broken_links": (8,)},
    }
    receive_records(monitor, *(member(i, version=11, round=1234567, **changed.get(i, {})) for i in range(1, 32)))
    assert monitor._coordination is not None
    for _ in range(2):
        monitor._event_log.check_speeds([held.member for held in monitor.held.values()])
    with server_thread(monitor) as server:
        page = browser.new_page(viewport={"width": 360, "height": 740})
        page.goto(f"http://127.0.0.1:{server.port}/")
        expect(page.locator("#warnings")).to_have_text("Peer 8 is lost.", timeout=TIMEOUT_MS)
        expect(page.locator("#slow")).to_have_text(
            "Peer 5 is slow: it computes 20 samples/s, and the fastest peer 100."
        )
        expect(page.locator("#slow")).to_be_in_viewport()
        expect(page.locator("#resumed")).to_contain_text("resumed: in round 1129, from <b>its checkpoint.")
        for text in ("test loss-1e-05", "test val_acc43.5%", "x-1e-05test <b>1.235e+06", "test m88", "round 1,124"):
            expect(page.locator("#facts")).to_contain_text(text)
        overflows = (
            "(nodes) => nodes.filter((node) => node.scrollWidth > node.clientWidth).map((node) => node.textContent)"
        )
        assert page.locator("html, #facts div, #facts dt, #facts dd, #peers td").evaluate_all(overflows) == []
        page.set_viewport_size({"width": 700, "height": 740})
        assert page.evaluate("document.documentElement.scrollWidth") <= 700
        page.evaluate(
            "receive({...current, about: null, peers: current.peers.map((row) => row.peer === 3 ? {...row, age: 400} : row)})"
        )
        expect(page.locator("#slow")).to_contain_text("Peer 3 is silent: no update for 6 min 40 s.")
        losses = [0.0, 0.435, -1e-5, 0.00099, 12.5, -1234.5, 1e38]
        assert page.evaluate("(values) => values.map(loss)", losses) == [*map(format_loss, losses)]
        page.close()
