"""Runs a task to its end in virtual time, with one accident on one host. A seed determines the run.

    limit    the host has a higher limit than the others, a lower one, or none
    fault    from some moment on, its loss is 30 to 1,000 times too large, or its inputs are 40 times too large
    pause    it is suspended, for a moment or until after the end
    kill     its process ends without a message

The moment may also be during the end. Half of the runs have early stopping. Then the test checks the following:

- The healthy hosts exit with 0. Only if a site with private data is missing at the end may they exit with 9.
- All hosts that exit with 0 and call their model final have the same file. The healthy ones also have the same best file.
- Both files are about as accurate as those of the run without the accident, unless the report names a site whose data were missing.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from grapevine.system.exit_codes import ExitCode
from tests.virtual.cluster import InvariantViolated, logging_to
from tests.virtual.hosts import Blobs, Ended, hosts
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Fault
from tests.virtual.trainer import run_peers

ROUNDS, ROUND_SECONDS = 80, 0.25
#: A file may be less accurate by this much than that of the run without the accident.
TOLERANCE = 0.06

Options = tuple[tuple[str, object], ...]


@dataclass(frozen=True, slots=True)
class Accident:
    """One run.

    Attributes:
        round: When the accident happens.
        size: The factor of the limit (0: none) or of the fault (negative: of the inputs), or the seconds of the pause.
    """

    seed: int
    options: Options
    kind: str = ""
    victim: int = -1
    round: float = 0.0
    size: float = 0.0


def draw(seed: int, algorithm: str | None = None) -> Accident:
    """Return the run that belongs to a seed. algorithm: None for a random one."""
    rng = random.Random(seed)
    kind, peers = rng.choice(["limit", "fault", "pause", "kill"]), rng.choice([3, 3, 4])
    others = ["matcha", "ad-psgd", "ring-all-reduce", *["shared-batch"] * (kind != "fault")]  # it has no quarantine
    options: dict[str, object] = {"peers": peers, "algorithm": algorithm or rng.choice(["dpsgd", "dpsgd", *others])}
    limit = rng.choice(["max_rounds", "max_rounds", "max_seconds", "max_samples"])
    batch = 16 if options["algorithm"] == "shared-batch" else 16 * peers
    per_round = {"max_rounds": 1, "max_seconds": ROUND_SECONDS, "max_samples": batch}[limit]
    options |= {"max_rounds": None, limit: ROUNDS * per_round, "eval_steps": 8, "monitor": "loss"}
    options["chunk_seconds"] = ROUND_SECONDS * 16 * peers / batch
    if rng.random() < 0.5:
        options |= {"early_stopping_patience": 3, "early_stopping_threshold": 0.03}
    if rng.random() < 0.4:  # the classes of a site with a fault can't be learned, so it shares them
        options |= {"partition": "own", "task_options": (f"sites={peers * (kind != 'fault')}",)}
    sizes: dict[str, list[float]] = {
        "limit": [0, 0.1, 0.5, 0.95, 1.05, 3, 100],
        "fault": [30, 30, 1000, -40],
        "pause": [rng.uniform(0.1, 3), rng.uniform(3, 8), rng.uniform(8, 20), 60],
        "kill": [0],
    }
    round = rng.choice([rng.uniform(0, ROUNDS), rng.uniform(0, ROUNDS), rng.uniform(ROUNDS - 1, ROUNDS + 2)])
    victim = rng.choice([0, rng.randrange(peers)])  # peer 0 validates and leads
    return Accident(seed, (*options.items(),), kind, victim, round, rng.choice(sizes[kind]))


def check(accident: Accident, log: Callable[[str], object] = lambda line: None) -> None:
    """Run an accident. Raise InvariantViolated if a condition of the module's docstring is violated."""
    usual = _without_accident(accident.options)
    with TemporaryDirectory() as folder:
        ended = _run(accident, Path(folder), log)
        for i, each in ended.items():
            log(
                f"host {i}, exit code {each.code}, accuracy {each.accuracy():.3f}, best {each.accuracy('.best'):.3f}:\n{each.output}"
            )
        _check_files(accident, ended, usual)


def _check_files(accident: Accident, ended: Mapping[int, Ended], usual: tuple[float, float]) -> None:
    healthy = [each for i, each in ended.items() if i != accident.victim]
    may_lack_site = ("partition", "own") in accident.options and accident.kind in ("pause", "kill")
    for each in healthy:
        if each.code and not (may_lack_site and each.code == ExitCode.INCOMPLETE):
            raise InvariantViolated(f"a healthy host exits with {each.code}: {each.report['error']}")
        if each.report["model"] != "final":
            raise InvariantViolated(f"a healthy host has saved a {each.report['model']}")
    final = [each for each in ended.values() if not each.code and each.report["model"] == "final"]
    succeeded = [each for each in healthy if not each.code]
    for kind, group, accuracy in (("", final, usual[0]), (".best", succeeded, usual[1])):
        files = [{name: tensor.tolist() for name, tensor in each.tensors(kind).items()} for each in group]
        if not all(files):
            raise InvariantViolated(f"a host that exits with 0 has no file model{kind}")
        if any(each != files[0] for each in files):
            raise InvariantViolated(f"hosts that exit with 0 have different files model{kind}")
        for each in succeeded:
            if not each.report["missing_sites"] and (found := each.accuracy(kind)) < accuracy - TOLERANCE:
                raise InvariantViolated(f"model{kind} has the accuracy {found:.3f} instead of {accuracy:.3f}")


@cache
def _without_accident(options: Options) -> tuple[float, float]:
    with TemporaryDirectory() as folder:
        first = _run(Accident(0, options), Path(folder), lambda line: None)[0]
        return first.accuracy(), first.accuracy(".best")


def _run(accident: Accident, folder: Path, log: Callable[[str], object]) -> dict[int, Ended]:
    options, victim, size = dict(accident.options), accident.victim, accident.size
    limit = next(name for name in ("max_rounds", "max_seconds", "max_samples") if options.get(name))
    value = options[limit]
    assert isinstance(value, int | float)
    own = {victim: {limit: type(value)(size * value) or None}} if accident.kind == "limit" else {}

    async def main(loop: VirtualLoop) -> dict[int, Ended]:
        with logging_to(log, loop):
            async with hosts(folder, own, seed=accident.seed, **options) as cluster:
                await cluster.until_round(0, max(victim, 0))
                await asyncio.sleep(accident.round * ROUND_SECONDS)
                if accident.kind == "fault":
                    (Blobs.loss_scales if size > 0 else Blobs.input_scales)[victim] = abs(size)
                elif accident.kind == "pause" and victim not in cluster.ended:
                    await cluster.inject(Fault(0, "pause", victim, size))
                elif accident.kind == "kill" and victim not in cluster.ended:
                    cluster.kill(cluster.current.pop(victim))
                await cluster.results()
                return cluster.ended

    return run_peers(main, accident.seed)
