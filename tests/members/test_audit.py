"""The docstring of `members` says for each field what one peer can decide with it."""

import re

from grapevine import members
from grapevine.gossip.core.progress import MAX_EXTENSION, Progress
from grapevine.members.records import Member


def test_each_field_of_a_record_has_a_row() -> None:
    rows = (members.__doc__ or "").partition("| field of a record")[2].partition("\n\n")[0].splitlines()[2:]
    assert {name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[1])} == set(Member._fields)


def test_endless_progress_reports_do_not_extend_a_wait_forever() -> None:
    progress = Progress(10.0, lambda now: None)
    for reported_at, deadline in ((1.0, 15.0), (50.0, 60.0), (1e9, 5.0 + MAX_EXTENSION * 10.0)):
        progress.any_at = reported_at
        assert progress.waiting_since(5.0) + 10.0 == deadline
