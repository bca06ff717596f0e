"""Tests how bench/slow_gossip.py computes its table from the peers' metrics."""

from slow_gossip import BATCH, Counters, rates, table


def counters(computing: float, idle: float, steps: int, megabytes: int) -> Counters:
    return Counters.parse(
        f'grapevine_trainer_seconds_total{{peer="0",state="computing"}} {computing}\n'
        f'grapevine_trainer_seconds_total{{peer="0",state="idle"}} {idle}\n'
        f'grapevine_samples_total{{peer="0",fate="applied"}} {steps * BATCH}\n'
        f'grapevine_samples_total{{peer="0",fate="redone"}} {steps}\n'
        f'grapevine_neighbor_sent_bytes_total{{peer="0",neighbor="1"}} {megabytes * 500_000}\n'
        f'grapevine_neighbor_sent_bytes_total{{peer="0",neighbor="3"}} {megabytes * 500_000}\n'
    )


def test_the_table_leaves_out_the_warm_up() -> None:
    before = [counters(3, 20, 10, 50)] * 2
    after = [counters(12, 21, 40, 150), counters(10, 23, 30, 100)]
    run = {**rates(before, after), "date": "2000-01-01"}
    assert table({"task": run}).splitlines()[2:] == ["| task | 0.80 | 0.70 | 0.75 | 60 Mbit/s |"]


def test_a_peer_that_does_not_answer_has_no_samples() -> None:
    assert Counters.parse("").samples == 0
