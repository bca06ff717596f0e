"""Tests the options, the files and the messages of an open run, without training. tests/docs/test_readme.py has a real one."""

import io
import sys
from collections.abc import Mapping

import pytest
from rich.console import Console

from grapevine.cli.hosting import print_invitation
from grapevine.launch.invitations import read_invitation
from grapevine.launch.slots.open_run import OpenRun, opens_run
from grapevine.members.records import Member, State
from grapevine.members.run_id import NO_ID, RunId, Tokens
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import Config
from grapevine.options.sources import load
from grapevine.security.secret import new_secret
from grapevine.system.exit_codes import ExitCode
from tests.conftest import Grapevine
from tests.ports import free_address

ROUTER = "203.0.113.5:7000"


def options(of_task: Mapping[str, object] | None = None, **typed: object) -> Config:
    return load({"addresses": [ROUTER], **typed}, {}, None, lambda task, _: (task, of_task or {}), may_open=True)


def test_one_address_without_ids_opens_a_run() -> None:
    config = options({"peers": 4, "min_peers": 3})
    assert (opens_run(config), config.peers, config.algorithm, config.preset) == (True, 1, "dpsgd", "wan")
    assert (options({"algorithm": "matcha"}).algorithm, options(preset="lan").preset) == ("matcha", "lan")
    placed = options(peer=0), options(peers=1), options({"peers": 1}), options(addresses=[ROUTER, "203.0.113.6:7000"])
    assert [(opens_run(each), each.algorithm) for each in placed] == [(False, "shared-batch")] * 4


def test_the_secret_and_the_peers_survive_a_restart() -> None:
    first = OpenRun(options(run="restarted"))
    first.remember({0: ROUTER, 2: "192.168.0.9:4000"})
    second = OpenRun(options(run="restarted"))
    assert (second.slot.keyring, second.slot.config.listen) == (first.slot.keyring, "0.0.0.0:7000")
    assert second.slot.addresses == {0: ROUTER, 2: "192.168.0.9:4000"}
    second.forget()
    third = OpenRun(options(run="restarted")).slot
    assert (third.addresses, third.keyring == first.slot.keyring) == ({0: ROUTER}, False)
    assert OpenRun(options(run="another")).slot.keyring != first.slot.keyring


def test_the_id_survives_a_restart_but_not_the_end() -> None:
    def start(*, is_resumed: bool = True, saved: Tokens = NO_ID) -> Tokens:
        OpenRun(options(run="named")).keep_id(run_id := RunId(saved), is_resumed=is_resumed)
        return run_id.tokens

    first = start()
    assert start() == first != NO_ID
    OpenRun(options(run="named")).forget()
    assert len({first, start(), start(is_resumed=False), NO_ID}) == 4
    assert start(saved=first) == start() == first


def test_a_host_that_may_have_lost_its_files_takes_the_id_of_its_friends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRAPEVINE_SECRET", new_secret())
    OpenRun(options(run="lost")).keep_id(run_id := RunId(), is_resumed=True)
    run_id.begin([Member(0, state=State.TRAINING, token=run_id.token)], {0}, 1)
    assert run_id.meet(frozenset({7}))
    OpenRun(options(run="lost")).keep_id(restarted := RunId(), is_resumed=True)
    assert restarted.tokens == {7}


@pytest.mark.parametrize(("is_terminal", "is_given"), [(True, False), (False, False), (True, True)])
def test_only_a_terminal_gets_the_secret(is_terminal: bool, is_given: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    if is_given:
        monkeypatch.setenv("GRAPEVINE_SECRET", new_secret())
    print_invitation(run := OpenRun(options()), Reporter(Console(file=(shown := io.StringIO()))))
    invitations = [word for word in shown.getvalue().split() if run.slot.keyring.secrets[0] in word]
    expected = [(ROUTER, run.slot.keyring)] if is_terminal and not is_given else []
    assert [read_invitation(f"\u201c{each}\u201d.", None, None) for each in invitations] == expected


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("peer --address 0.0.0.0:7000", "other hosts can't connect"),
        ("peer --address 127.0.0.1:7000 --partition own", "needs a fixed number of peers"),
        ("peer --address 127.0.0.1:7000 --min-peers 2", "trains at once"),
        ("peer --address 127.0.0.1:7000/hidden", "is for `grapevine join`"),
        ("run --join 127.0.0.1:7000/hidden-0123456789 train.py", "write HOST:PORT"),
        ("join 127.0.0.1:7000/hidden", "copy the whole invitation"),
        ("top 127.0.0.1/hidden", "write HOST:PORT"),
        ("status 127.0.0.1:7000/hidden --secret-file key", "leave out one of them"),
        ("evict 127.0.0.1:7000", "--all to end the run"),
        ("evict 127.0.0.1:7000 1 --all", "--all to end the run"),
    ],
)
def test_an_error_says_what_to_do_and_hides_the_secret(words: str, message: str, grapevine: Grapevine) -> None:
    done = grapevine(*words.split())
    assert (done.code, message in done.err, "hidden" in done.err) == (ExitCode.CONFIG, True, False), done.err


def test_join_waits_for_the_host_and_says_what_to_check(grapevine: Grapevine) -> None:
    done = grapevine("join", f"{free_address()}/{new_secret()}", "--start-timeout", "0.3")
    assert done.out.count("waiting for the run") == 1
    assert (done.code, "also after 0.3 s; check that `grapevine peer` runs" in done.err) == (ExitCode.ABSENT, True)


def test_the_help_of_peer_fits_two_screens_and_names_only_real_options(grapevine: Grapevine) -> None:
    short, whole = (grapevine("peer", flag).out for flag in ("--help", "--help-all"))
    assert len(short.splitlines()) <= 48
    assert max(map(len, short.splitlines())) <= 80
    flags = {word.strip(",") for word in short.partition("Examples")[0].split() if word.startswith("--")}
    assert [flag for flag in flags if flag not in whole] == ["--help-all"]
