"""Tests that the output continues without a gap or a repetition when the terminal follows another host."""

import threading
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grapevine.scripts.launch.ssh import terminal
from grapevine.scripts.launch.ssh.output import MAX_LINE_BYTES, Lines, Notices, Stream


def shown(first: bytes, before: bytes, after: bytes, *, has_failed: bool = False) -> bytes:
    """first: the output of the first host. before, after: that of the second one, before and after the change."""
    written: list[bytes] = []
    stream, one, two = Stream(written.append), Lines(), Lines()
    stream.follow(one)
    stream.add(one, first)
    stream.add(two, before)
    stream.follow(two, has_failed=has_failed)
    for line in after.splitlines(keepends=True):
        stream.add(two, line)
    return b"".join(written)


@settings(max_examples=25)
@given(st.lists(st.sampled_from([b"\n", b"same\n", b"a", b"b\n"]), max_size=30).map(b"".join), st.data())
def test_equal_outputs_can_change_at_any_byte(text: bytes, data: st.DataObject) -> None:
    one, two = (data.draw(st.integers(0, len(text))) for _ in range(2))
    assert shown(text[:one], text[:two], text[two:]) == text


@pytest.mark.parametrize(
    ("first", "before", "after", "expected"),
    [
        (b"warning\n1\n2\n", b"1\n2\n3\n", b"4\n", b"warning\n1\n2\n3\n4\n"),
        (b"1\n2\n", b"warning\n1\n", b"2\n3\n", b"1\n2\n3\n"),
        (b"1 in 3 s\n2 in 4 s\n", b"1 in 5 s\n", b"2 in 6 s\n3 in 7 s\n", b"1 in 3 s\n2 in 4 s\n3 in 7 s\n"),
        (b"\r1%\r2%", b"\r1%\r2%\r3%", b"\r4%\n", b"\r1%\r2%\r3%\r4%\n"),
    ],
)
def test_hosts_can_differ_in_warnings_times_and_progress(
    first: bytes, before: bytes, after: bytes, expected: bytes
) -> None:
    assert shown(first, before, after) == expected


def test_the_traceback_of_one_host_hides_no_line_of_the_next() -> None:
    first = b"1\nTraceback (most recent call last):\nMemoryError\n"
    assert shown(first, b"1\n2\n", b"3\n4\n", has_failed=True) == first + b"2\n3\n4\n"


def test_the_same_traceback_appears_once() -> None:
    first = b"1\nTraceback (most recent call last):\nNameError\n"
    assert shown(first, b"", first, has_failed=True) == first


def test_a_notice_can_interrupt_a_line_and_arrive_in_pieces() -> None:
    notices = Notices()
    assert notices.split(b"\r5%grapevine: connected") == [b"\r5%"]
    assert notices.split(b" now\n\r6%") == ["connected now", b"\r6%"]


def test_a_line_without_an_end_takes_limited_memory() -> None:
    lines, notices, piece = Lines(), Notices(), b"grapevine: " + b"." * MAX_LINE_BYTES
    lines.add(piece)
    assert len(lines.rest) == MAX_LINE_BYTES
    assert notices.split(piece) == ["." * MAX_LINE_BYTES]


def test_output_that_nobody_reads_is_left_out_with_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    is_read, written = threading.Event(), list[bytes]()
    monkeypatch.setattr(terminal, "MAX_WAITING_BYTES", 20)

    def write(number: int, data: bytes) -> None:
        is_read.wait(20)
        written.append(data)

    monkeypatch.setattr(terminal, "_write_all", write)
    with closing(terminal.Terminal([], None)) as shown:
        for letter in "abcde":
            shown.notify(letter)
        is_read.set()
    assert written == [b"grapevine: a\n", b"grapevine: b\n", terminal.LEFT_OUT]
