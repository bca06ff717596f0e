"""Compute the expected speed of a run from formulas, to compare it with the measured speed.

The ceiling of a run is the number of samples per second of all peers together if no peer ever waits, exchanges or recomputes. A peer
computes its batches in chunks of b samples. A chunk takes `nominal` seconds times a random factor f. The rate of a peer in samples per
second is

    b / nominal * E[1/f]     if f is drawn for each round
    b / (nominal * E[f])     if f is drawn for each chunk

times the share of the time in which the peer does not pause. The first formula assumes that all rounds have about the same length. With
local steps, f is drawn for each step, and the true rate is lower.

The expected speedup S compares two closing policies. With `barrier`, the peers wait for each other; with `first`, they do not. S = 2 means
that the peers compute twice as many samples per second with `first`. It neglects the time for communication. `carry` and `redo` are values
of --in-flight. For N peers and m chunks in a round, including all local steps (He & Dube 2022):

    one peer k times slower, carry   S = k (N - 1 + 1/k) / N
    one peer k times slower, redo    S = k ((N - 1) m + floor(m / k)) / (N m)
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from grapevine.assembly.parts import make_scenario, make_stragglers, nominal_chunk_seconds
from grapevine.options.config import Config
from grapevine.training.stragglers import Draw, Pause, Slowness


def theory(config: Config, report: Mapping[str, Any], default_chunk_seconds: float = 0.0) -> dict[str, float | None]:
    """Return a run's predicted and measured throughput. A value is None if no formula applies or the micro-batch time is unknown.

    Args:
        default_chunk_seconds: The time per micro-batch if the config sets none. 0 means unknown.
    """
    scenario = make_scenario(config)
    nominal = nominal_chunk_seconds(config, scenario) or default_chunk_seconds
    peers = make_stragglers(config, scenario)
    wall = report.get("wall_seconds") or 0.0
    known = wall > 0 and all(nominal > 0 or slow.trace is not None for slow in peers)
    alive = {crash.peer: min(crash.at / wall, 1.0) for crash in scenario.crash} if known else {}
    rates = [own_rate(slow, nominal, config.batch_size / config.batch_chunks, wall) for slow in peers] if known else []
    ceiling: float | None = sum(rate * alive.get(peer, 1.0) for peer, rate in enumerate(rates))
    if not ceiling or not math.isfinite(ceiling):
        ceiling = None
    reached = report["samples"] / wall if wall and report.get("samples") else None
    return {
        "ceiling_samples_per_second": ceiling,
        "reached_samples_per_second": reached,
        "share_of_ceiling": reached / ceiling if ceiling and reached is not None else None,
        "expected_speed_up": expected_speed_up(peers, config.round_chunks, config.in_flight)
        if config.closing == "first"
        else None,
    }


def own_rate(slow: Slowness, nominal: float, chunk_samples: float, wall_seconds: float) -> float:
    """Return the samples per second of a peer that never waits, if a micro-batch takes `nominal` seconds at normal speed."""
    if slow.trace is not None:
        nominal = sum(slow.trace.seconds) / len(slow.trace.seconds)
    rate = chunk_samples / (nominal * slow.constant)
    for draw in slow.draws:
        rate *= _mean_of_inverse(draw)
    return rate * max(1.0 - sum(_paused_share(pause, wall_seconds) for pause in slow.pauses), 0.0)


def _mean_of_inverse(draw: Draw) -> float:
    """Return E[1/f] if the factor f is drawn for each round, and 1/E[f] if it is drawn for each chunk."""
    match draw.kind:
        case "chunk-exp":
            return 1.0 / draw.first
        case "pareto":
            return draw.first / (draw.first + 1.0)
        case "bimodal":
            return 1.0 - draw.first + draw.first / draw.second
        case "shifted-exp" if draw.first == 0:
            return math.inf  # E[1/f] diverges, so there is no ceiling
        case _:
            from scipy.integrate import quad  # imported here, because the import takes half a second

            return float(quad(lambda u: 1.0 / draw.factor(u), 0.0, 1.0)[0])


def _paused_share(pause: Pause, wall_seconds: float) -> float:
    """Return the share of a run in which a peer is idle because of a pause, including the repetitions of the pause."""
    paused, begin = 0.0, pause.begin
    while begin < wall_seconds:
        paused += min(begin + pause.length, wall_seconds) - begin
        if not pause.period:
            break
        begin += pause.period
    return paused / wall_seconds


def expected_speed_up(peers: Sequence[Slowness], num_chunks: int, in_flight: str) -> float | None:
    """Return the expected speedup S (see the docstring of this module), or None if no formula applies."""
    if any(slow.pauses or slow.trace or slow.draws for slow in peers) or in_flight == "drain" or len(peers) < 2:
        return None
    slowest, *others = sorted((slow.constant for slow in peers), reverse=True)
    return one_slow(len(peers), num_chunks, slowest / others[0], in_flight) if others[0] == others[-1] else None


def one_slow(num_peers: int, num_chunks: int, k: float, in_flight: str) -> float:
    """Return the expected speedup S (see the docstring of this module) if one peer is k times slower than the others.

    With --in-flight redo, this peer drops the chunk that it has not finished at the end of a round. But if a chunk takes longer than a
    whole round, the peer keeps it for the next round, so the formula for `carry` applies."""
    if in_flight == "carry" or k > num_chunks:
        return k * (num_peers - 1 + 1 / k) / num_peers
    finished = math.floor(num_chunks / k + 1e-9)
    return k * ((num_peers - 1) * num_chunks + finished) / (num_peers * num_chunks)
