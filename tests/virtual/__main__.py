"""Run clusters with random faults in virtual time until one fails, and print the command that repeats the failure."""

import argparse
import itertools
import sys
import time

from tests.scripts.forward_protocol import schedule as calls
from tests.virtual import accidents, resumes, sleepers
from tests.virtual.cluster import simulate
from tests.virtual.gossip import schedule as gossip
from tests.virtual.schedule import ALGORITHMS, draw


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.virtual", description=__doc__)
    parser.add_argument(
        "--seed", type=int, help="run the schedule of this seed only, and print its faults and the peers' log"
    )
    parser.add_argument("--first", type=int, default=0, help="the seed of the first schedule (default: 0)")
    parser.add_argument("--count", type=int, help="end after this number of schedules (default: run until one fails)")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="start no schedule after this time")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("--algorithm", choices=ALGORITHMS, help="use this algorithm instead of a random one")
    parser.add_argument("--scripts", action="store_true", help="simulate scripts that share calls instead of tasks")
    parser.add_argument("--gossip-scripts", action="store_true", help="simulate gossip scripts instead of tasks")
    parser.add_argument("--accidents", action="store_true", help="run tasks to their end, with one accident each")
    parser.add_argument("--resumes", action="store_true", help="resume tasks from checkpoints of different ages")
    parser.add_argument("--sleepers", action="store_true", help="let peers of an ended run meet the next one")
    given = parser.parse_args()
    if given.seed is not None and given.sleepers:
        _print(str(sleepers.draw(given.seed, given.algorithm)))
        sleepers.check(sleepers.draw(given.seed, given.algorithm), log=_print)
        return 0
    if given.seed is not None and given.resumes:
        _print(str(resumes.draw(given.seed, given.algorithm)))
        resumes.check(resumes.draw(given.seed, given.algorithm), log=_print)
        return 0
    if given.seed is not None and given.accidents:
        _print(str(accidents.draw(given.seed, given.algorithm)))
        accidents.check(accidents.draw(given.seed, given.algorithm), log=_print)
        return 0
    if given.seed is not None and given.gossip_scripts:
        _print(str(gossip.draw(given.seed)))
        _print(f"checksum {gossip.check(gossip.draw(given.seed)):08x}")
        return 0
    if given.seed is not None and given.scripts:
        _print(str(calls.draw(given.seed)))
        _print(f"checksum {calls.checksum(calls.simulate(calls.draw(given.seed), log=_print)):08x}")
        return 0
    if given.seed is not None:
        schedule = draw(given.seed, given.algorithm)
        _print(str(schedule))
        _print(f"checksum {simulate(schedule, log=_print):08x}")
        return 0
    failures, began = 0, time.monotonic()
    for number, seed in enumerate(itertools.count(given.first), 1):
        try:
            if given.accidents:
                accidents.check(accidents.draw(seed, given.algorithm))
            elif given.sleepers:
                sleepers.check(sleepers.draw(seed, given.algorithm))
            elif given.resumes:
                resumes.check(resumes.draw(seed, given.algorithm))
            elif given.gossip_scripts:
                gossip.check(gossip.draw(seed))
            elif given.scripts:
                calls.simulate(calls.draw(seed))
            else:
                simulate(draw(seed, given.algorithm))
        except Exception as error:
            failures += 1
            which = " --scripts" if given.scripts else f" --algorithm {given.algorithm}" if given.algorithm else ""
            which += " --gossip-scripts" * given.gossip_scripts + " --accidents" * given.accidents
            which += " --sleepers" * given.sleepers
            which += " --resumes" * given.resumes
            _print(f"{type(error).__name__}: {error}\n  to repeat it: python -m tests.virtual --seed {seed}{which}")
            if not given.keep_going:
                break
        is_over = number == given.count or time.monotonic() - began >= given.seconds
        if is_over or number % 100 == 0:
            _print(f"{number} schedules in {time.monotonic() - began:.0f} s, {failures} failed")
        if is_over:
            break
    return 1 if failures else 0


def _print(line: str) -> None:
    print(line, flush=True)  # noqa: T201


if __name__ == "__main__":
    sys.exit(main())
