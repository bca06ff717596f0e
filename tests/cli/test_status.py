"""Tests what `grapevine status` prints about a peer."""

import io

from rich.console import Console

from grapevine.cli.status import tables
from grapevine.wire.gossip_pb2 import Neighbor, State, StatusReply


def printed(**values: object) -> str:
    reply = StatusReply(peer=1, num_peers=32, run="r", topology="ring", state=State.STATE_TRAINING, round=7, **values)  # type: ignore[arg-type]
    reply.neighbors.extend(Neighbor(peer=j, state="alive") for j in (0, 2))
    reply.rounds_by_reason.update({"quota": 5, "word": 2})
    console = Console(width=140, file=io.StringIO())
    console.print(*tables(reply))
    return console.file.getvalue()  # type: ignore[attr-defined,no-any-return]


def test_figures_without_a_meaning_are_left_out_if_the_peers_share_each_batch() -> None:
    rounds = printed(algorithm="dpsgd", task="digits", train_loss=0.25)
    shared = printed(algorithm="shared-batch", task="digits", train_loss=0.25)
    for text in (
        "dpsgd on ring",
        "round  ",
        "redone",
        "gradient staleness",
        "dropped exchanges",
        "another peer finished first",
    ):
        assert text in rounds
        assert text not in shared
    assert "step" in shared
    assert "the peers share each batch, task digits" in shared


def test_a_script_has_no_missing_peers_and_need_not_report_a_loss() -> None:
    text = printed(algorithm="shared-batch", task="script", train_loss=float("nan"))
    assert "1 of 3, run 'r', training" in text
    assert "a script" in text
    assert "nan" not in text
