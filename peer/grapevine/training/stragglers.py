"""Emulates stragglers by delaying selected peers, to compare algorithms on one host under realistic conditions.

A spec is a value of --straggler: `peers=effect`. `peers` is `all`, or numbers and ranges such as `0`, `1,2`, `0-3`. `effect` changes how
long a chunk takes on these peers:

    4x                 4 times as long
    spread:1-4         from 1 time (the first of these peers) to 4 times as long (the last one), in equal steps
    exp:1.0            multiplied by 1 + Exp(mean 1.0), drawn for each peer and batch
    shifted-exp:0.5,2  multiplied by 0.5 + Exp(mean 2), drawn for each peer and batch
    chunk-exp:1.0      multiplied by Exp(mean 1.0), drawn for each chunk
    pareto:2           multiplied by Pareto(shape 2, minimum 1), drawn for each peer and batch; the mean is a / (a - 1) for a shape a > 1
    jitter:0.01        multiplied by 1 + Uniform(0, 0.01), drawn for each peer and batch, as on real devices of the same kind
    bimodal:0.1,10     10 times as long with probability 0.1, drawn for each peer and batch
    trace:FILE         as measured: each line of the file has the seconds of one chunk; # begins a comment
    pause:30s@20s      the peer computes nothing for 30 s, beginning 20 s after the start of the run (units ms, s, m)
    pause:5s@5s/15s    a pause of 5 s at 5 s, and again every 15 s

If a peer has several effects, their factors are multiplied, and all pauses apply. A round has one batch, or one for each local step. Random
factors depend only on (seed, peer, batch, chunk), so every run with the same seed has the same delays.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from grapevine.system.text_file import numbers, read_lines
from grapevine_topology.randomness import stable_uniform

_UNITS = {"ms": 1e-3, "s": 1.0, "": 1.0, "m": 60.0}
_TIME = r"(\d+\.?\d*|\.\d+)(ms|s|m|)"
_NUMBER = r"(\d+\.?\d*|\.\d+)"
_EXAMPLE = "write for instance '0=4x', 'all=exp:1.0', '1,3-5=pareto:2' or '2=pause:30s@20s'"


class StragglerError(ValueError):
    """A value of --straggler, or a file with measured times, is invalid. The message is one sentence."""


class TraceEnded(StragglerError):
    """The file with measured times (the trace) has too few lines for the run. A run needs one line for each chunk."""


@dataclass(frozen=True, slots=True)
class Trace:
    """Measured times from a file: how many seconds each chunk takes.

    Attributes:
        num_lines: The number of lines in the file, for error messages.
    """

    file: str
    seconds: tuple[float, ...]
    num_lines: int

    def of(self, chunk: int) -> float:
        if chunk >= len(self.seconds):
            raise TraceEnded(
                f"{self.file}, line {self.num_lines}: the trace ends after {len(self.seconds)} chunks, but the run needs more; "
                "add lines or use --max-rounds."
            )
        return self.seconds[chunk]


@dataclass(frozen=True, slots=True)
class Draw:
    """The distribution of a random slowdown factor. For example, `bimodal:0.1,10` is Draw("bimodal", 0.1, 10)."""

    kind: str
    first: float
    second: float = 0.0

    def factor(self, uniform: float) -> float:
        """Transform a uniform random number from [0, 1) into a slowdown factor with this distribution."""
        match self.kind:
            case "exp":
                return 1.0 - self.first * math.log1p(-uniform)
            case "shifted-exp":
                return self.first - self.second * math.log1p(-uniform)
            case "chunk-exp":
                return -self.first * math.log1p(-uniform)
            case "jitter":
                return 1.0 + self.first * uniform
            case "pareto":
                return float((1.0 - uniform) ** (-1.0 / self.first))
            case _:  # bimodal
                return self.second if uniform < self.first else 1.0


@dataclass(frozen=True, slots=True)
class Pause:
    """A time in which a peer computes nothing, in seconds since the start of the run.

    Attributes:
        period: 0 if the pause does not repeat.
    """

    begin: float
    length: float
    period: float = 0.0

    def next(self, now: float) -> tuple[float, float]:
        """Return (begin, end) of the pause at this time, or else of the next one; (inf, inf) if none follows."""
        begin = self.begin
        if self.period and now >= begin + self.length:
            begin += self.period * math.floor((now - begin) / self.period)
            if now >= begin + self.length:
                begin += self.period
        return (begin, begin + self.length) if now < begin + self.length else (math.inf, math.inf)


@dataclass(frozen=True, slots=True)
class Slowness:
    """The delays of one peer.

    Attributes:
        constant: The factor by which every chunk takes longer.
        draws: Random factors, by which it is multiplied.
        trace: Measured times, which replace the usual time of a chunk.
        pauses: When the peer computes nothing.
    """

    seed: int = 0
    peer: int = 0
    constant: float = 1.0
    draws: tuple[Draw, ...] = ()
    trace: Trace | None = None
    pauses: tuple[Pause, ...] = ()

    @property
    def per_chunk(self) -> bool:
        """Whether chunks of the same batch may take different times."""
        return self.trace is not None or any(draw.kind == "chunk-exp" for draw in self.draws)

    def factor(self, batch: int, chunk: int = 0) -> float:
        """Return the slowdown factor of a chunk. Batches and chunks are counted from the start of the run."""
        factor = self.constant
        for which, draw in enumerate(self.draws):
            at = (batch, which, chunk) if draw.kind == "chunk-exp" else (batch, which)
            factor *= draw.factor(stable_uniform(self.seed, f"straggler-{draw.kind}", self.peer, *at))
        return factor

    def pass_seconds(self, nominal: float, batch: int, first: int, num_chunks: int, size: float = 1.0) -> float:
        """Return the emulated duration of consecutive chunks, from the chunk `first` on. See `chunk_seconds`."""
        return sum(self.chunk_seconds(nominal, batch, chunk, size) for chunk in range(first, first + num_chunks))

    def chunk_seconds(self, nominal: float, batch: int, chunk: int, size: float = 1.0) -> float:
        """Return the emulated duration of a chunk in seconds, excluding pauses.

        Args:
            nominal: Its duration on a device of normal speed.
            size: Its size relative to the chunks of the trace.

        Raises:
            TraceEnded: If the trace has no entry for this chunk.
        """
        return (nominal if self.trace is None else size * self.trace.of(chunk)) * self.factor(batch, chunk)

    def finish(self, begin: float, seconds: float) -> float:
        """Return when a computation of this many seconds ends. During a pause of the peer, it makes no progress."""
        if not self.pauses:
            return begin + seconds
        now = self._after_pause(begin)
        while True:
            next_pause = min(pause.next(now)[0] for pause in self.pauses)
            if now + seconds <= next_pause:
                return now + seconds
            seconds -= next_pause - now
            now = self._after_pause(next_pause)

    def _after_pause(self, now: float) -> float:
        """Return the end of the pause in which the time `now` lies, or `now` if it lies in no pause."""
        while any(begin <= now < end for begin, end in (pause.next(now) for pause in self.pauses)):
            now = max(end for begin, end in (pause.next(now) for pause in self.pauses) if begin <= now < end)
        return now


def parse(specs: Sequence[str], num_peers: int, seed: int = 0) -> list[Slowness]:
    """Return the delays of the peers 0 .. num_peers-1.

    Args:
        specs: The values of --straggler.

    Raises:
        StragglerError: If a value or a trace file is invalid.
    """
    peers = [Slowness(seed, peer) for peer in range(num_peers)]
    for spec in specs:
        target, _, effect = spec.partition("=")
        targets = _targets(spec, target.replace(" ", ""), num_peers)
        for place, peer in enumerate(targets):
            peers[peer] = _slowed(peers[peer], spec, effect.strip(), place / max(len(targets) - 1, 1))
    return peers


def _targets(spec: str, target: str, num_peers: int) -> list[int]:
    if target == "all":
        return list(range(num_peers))
    peers: set[int] = set()
    for part in target.split(","):
        found = re.fullmatch(r"(\d+)(?:-(\d+))?", part, re.ASCII)
        if not found:
            raise StragglerError(f"straggler {spec!r} needs peers before '='; {_EXAMPLE}.")
        first, last = int(found[1]), int(found[2] or found[1])
        if first > last or last >= num_peers:
            raise StragglerError(f"straggler {spec!r}: {part} is not in the range 0 to {num_peers - 1}; {_EXAMPLE}.")
        peers.update(range(first, last + 1))
    return sorted(peers)


def _slowed(peer: Slowness, spec: str, effect: str, place: float) -> Slowness:
    """Add the effect of a spec to the delays of a peer.

    Args:
        place: Where the peer is among those of the spec, from 0 (first) to 1 (last).
    """
    if effect.startswith("trace:"):
        return replace(peer, trace=_trace(spec, effect.removeprefix("trace:")))
    effect = effect.replace(" ", "")
    if pause := re.fullmatch(rf"pause:{_TIME}@{_TIME}(?:/{_TIME})?", effect, re.ASCII):
        length, begin, period = (float(pause[i]) * _UNITS[pause[i + 1]] if pause[i] else 0.0 for i in (1, 3, 5))
        if period and length >= period:
            raise StragglerError(
                f"straggler {spec!r}: a pause of {length:g} s cannot repeat every {period:g} s; {_EXAMPLE}."
            )
        return replace(peer, pauses=(*peer.pauses, Pause(begin, length, period)))
    if spread := re.fullmatch(rf"spread:{_NUMBER}-{_NUMBER}", effect, re.ASCII):
        first, last = _above_zero(spec, spread[1]), _above_zero(spec, spread[2])
        return replace(peer, constant=peer.constant * (first + (last - first) * place))
    if constant := re.fullmatch(rf"{_NUMBER}x", effect, re.ASCII):
        return replace(peer, constant=peer.constant * _above_zero(spec, constant[1]))
    return replace(peer, draws=(*peer.draws, _draw(spec, effect)))


def _draw(spec: str, effect: str) -> Draw:
    if one := re.fullmatch(rf"(exp|chunk-exp|pareto|jitter):{_NUMBER}", effect, re.ASCII):
        return Draw(one[1], _above_zero(spec, one[2]))
    if two := re.fullmatch(rf"(shifted-exp|bimodal):{_NUMBER},{_NUMBER}", effect, re.ASCII):
        if two[1] == "bimodal" and float(two[2]) > 1:
            raise StragglerError(f"straggler {spec!r}: the probability {two[2]} is above 1; {_EXAMPLE}.")
        return Draw(two[1], float(two[2]), _above_zero(spec, two[3]))
    if re.search(r"(^|[:@/,])-[\d.]", effect):
        raise StragglerError(f"straggler {spec!r}: times and factors can't be negative; {_EXAMPLE}.")
    raise StragglerError(f"straggler {spec!r} has no known effect after '='; {_EXAMPLE}.")


def _above_zero(spec: str, text: str) -> float:
    number = float(text)
    if not 0 < number < math.inf:
        raise StragglerError(f"straggler {spec!r}: {text} must be above 0; {_EXAMPLE}.")
    return number


@cache
def _trace(spec: str, file: str) -> Trace:
    try:
        lines = read_lines(Path(file))
    except OSError as error:
        raise StragglerError(f"straggler {spec!r}: {file}: {error.strerror}.") from None
    texts = [re.sub("(?<=.)#.*", "", line).strip(' \t,;"') for _, line in lines]
    seconds = numbers(texts)
    for (line, _), text, value in zip(lines, texts, seconds, strict=True):
        if value is None or not 0 < value < math.inf:
            raise StragglerError(f"{file}, line {line}: expected the seconds of a chunk, above 0, not {text!r}.")
    if not lines:
        raise StragglerError(f"{file}, line 1: the trace has no chunk; write the seconds of one in each line.")
    return Trace(file, tuple(value for value in seconds if value is not None), lines[-1][0])
