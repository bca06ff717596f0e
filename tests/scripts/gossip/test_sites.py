"""Tests sites with their own data against one process that calculates their steps."""

import re
from functools import partial
from pathlib import Path
from typing import Final

import pytest
import torch

from grapevine.system.exit_codes import ExitCode
from tests.scripts.gossip.runs import QUIET, run_local
from tests.scripts.machines import Machine, Start

pytestmark = pytest.mark.processes
RARE = pytest.mark.scripts
SITE: Final = str(Path(__file__).parents[1] / "programs" / "site_script.py")


def run(machine: Start, folder: Path, options: str, arguments: str, count: int = 2, code: int = 0) -> list[str]:
    machine = partial(machine, LOGS=str(folder / "logs"))
    outputs = run_local(machine, folder, count, f"--partition own {options}", f"sites={count} {arguments}", SITE, code)
    assert len({lines("final", each)[0] for each in outputs}) == 1, outputs
    return outputs


def run_with_pause(
    machine: Start, folder: Path, options: str, arguments: str = "", step: int = 7, code: int = 0
) -> list[str]:
    """Site 1 pauses after this step, until the daemon of site 0 holds its script because of that."""

    def start(*words: str, **variables: str) -> Machine:
        (command := machine(*words, **variables)).wait_for(
            f"peer 0 is waiting for the slowest site, which has completed {step} steps"
        )
        (folder / "logs" / "go").touch()
        return command

    closing = "" if "--algorithm" in options else "--closing first"
    return run(start, folder, f"{options} {closing} --log-level debug", f"{arguments} pause={step} hold=1", code=code)


def run_with_limits(machine: Start, folder: Path, lengths: list[tuple[int, int]], code: int) -> list[str]:
    """Run two sites, of which the second has three times the data. lengths: for each, its schedule's steps or 0, and its limit."""
    words = [f"planned{site}={planned} limit{site}={limit}" for site, (planned, limit) in enumerate(lengths)]
    return run(machine, folder, "", f"larger=2 {' '.join(words)}", code=code)


def lines(name: str, output: str) -> list[str]:
    return re.findall(rf"^{name} (.+)$", output, re.MULTILINE)


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ("", "larger=2 clip=1 schedule=1 sgd=1"),
        pytest.param("--weighting peers", "larger=1 optimizers=2 equal=1", marks=pytest.mark.nightly),
        pytest.param("", "larger=1 scaler=1 clip=1 overflow=3", marks=RARE),
        pytest.param("", "scaler=1 fused=1 overflow=1", marks=pytest.mark.nightly),
        pytest.param("", "larger=1 optimizers=2 closure=1", marks=pytest.mark.nightly),
    ],
)
def test_sites_get_the_weights_that_one_process_calculates(
    options: str, arguments: str, machine: Start, tmp_path: Path
) -> None:
    machine(SITE, "sites=3", *arguments.split()).finish()
    first, expected = torch.load(tmp_path / "weights.pt")
    outputs = run(machine, tmp_path, options, arguments, 3)
    assert (torch.load(tmp_path / "weights.pt")[1] - expected).norm() < 1e-3 * (expected - first).norm()
    assert not any("left out" in each or "disagree" in each or "weights differed" in each for each in outputs), outputs


def test_a_straggler_has_the_same_weights_after_each_step(machine: Start, tmp_path: Path) -> None:
    """Site 1 pauses until site 0 has made two steps without it, and reports how far that one has then got."""
    one, other = run_with_pause(machine, tmp_path, "--compress", "clip=1")
    assert lines("step", one) == lines("step", other)
    assert len({*lines("step", one)}) == 24
    assert lines("lead", other) == ["2"]
    assert float(lines("error", one)[0]) < 0.5


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ("", "stop=9"),
        pytest.param("--algorithm dpsgd", "stop=9", marks=pytest.mark.nightly),
        pytest.param("", "stop=9 loops=2", marks=pytest.mark.nightly),
    ],
)
@pytest.mark.nightly
def test_the_others_do_not_train_on_after_a_site_has_ended(
    options: str, arguments: str, machine: Start, tmp_path: Path
) -> None:
    one, other = run_with_pause(machine, tmp_path, options, arguments, 9, ExitCode.INCOMPLETE)
    made = re.search(r"includes only (\d+) of this site's 24 steps", one)
    assert made, one
    assert 9 <= int(made[1]) <= 9 + 3
    assert len({*lines("step", one)[12:24]}) == 1
    if not options:
        assert lines("step", one)[23] == lines("step", other)[8]
        assert lines("step", one)[25:] == lines("step", other)[10:]  # it copies the moments, perhaps two steps later
        assert "weights differed" not in one + other


def test_a_round_of_local_steps_after_the_end_of_a_site_does_not_count(machine: Start, tmp_path: Path) -> None:
    _, other = run(machine, tmp_path, "--local-steps 4", "stop=8 pause=8 lead=4", code=ExitCode.INCOMPLETE)
    assert lines("final", other) == lines("step", other)[-1:]


@pytest.mark.nightly
def test_the_largest_site_makes_all_steps_of_a_loop_that_breaks(machine: Start, tmp_path: Path) -> None:
    small, large = run(machine, tmp_path, "", "larger=4 limit=22")
    assert len({*lines("step", large)}) == 22
    assert lines("step", large)[-1] == lines("final", small)[0]


@RARE
def test_losing_most_steps_to_an_unknown_length_is_an_error(machine: Start) -> None:
    words = f"--local 2 --partition own {SITE} site={{peer}} sites=2 larger=3 manual=1".split()
    assert "--site-steps (96 here)" in machine("run", *QUIET, *words).finish(ExitCode.INCOMPLETE)


@pytest.mark.nightly
def test_a_small_site_gets_the_changes_that_the_script_makes_to_its_weights(machine: Start, tmp_path: Path) -> None:
    """It copies the state after each step without a batch. All its batches count, so it must not be reported as missing."""
    machine(SITE, "sites=2", "larger=1", "clamp=1").finish()
    first, expected = torch.load(tmp_path / "weights.pt")
    small, large = run(machine, tmp_path, "", "larger=1 clamp=1 no_replay=1")
    assert (torch.load(tmp_path / "weights.pt")[1] - expected).norm() < 1e-3 * (expected - first).norm()
    assert "missing" not in small + large
    assert "a small site must copy the model often" in small
    assert lines("step", large)[-1] == lines("final", small)[0]
    assert "weights differed" not in large


@pytest.mark.nightly
@pytest.mark.parametrize("options", ["--compress", "--local-steps 4", "--algorithm dpsgd"])
def test_the_largest_site_updates_the_model_in_each_step(options: str, machine: Start, tmp_path: Path) -> None:
    small, large = run(machine, tmp_path, options, "larger=3")
    assert len({*lines("step", large)}) == 96
    assert "left out" not in small + large
    assert float(lines("error", large)[0]) < 0.3


@pytest.mark.nightly
@pytest.mark.parametrize("arguments", ["stalls=15", "stalls=16", "stalls=20 schedule=1"])
def test_early_stopping_ends_the_run_for_all_without_an_error(arguments: str, machine: Start, tmp_path: Path) -> None:
    """The small site has made 9 of its 24 steps then, and its validation stalls too. With a known length, its patience can be longer."""
    small, _ = run(machine, tmp_path, "", f"larger=2 stop=24 {arguments}")
    assert "left out its last" in small


@pytest.mark.nightly
def test_a_step_limit_after_a_validation_does_not_look_like_an_early_stop(machine: Start, tmp_path: Path) -> None:
    """The length of the small site is unknown, and the model would lack 11 of its 20 steps."""
    small, _ = run(machine, tmp_path, "", "larger=2 stop=24 stalls=20", code=ExitCode.INCOMPLETE)
    assert "only 9 of this site's 20 steps, because another site finished first" in small


@pytest.mark.nightly
def test_a_small_site_with_more_epochs_does_not_look_like_an_early_stop(machine: Start, tmp_path: Path) -> None:
    """It validates after its third epoch, and leaves its loop. The large site has ended early in its second one."""
    small, _ = run(machine, tmp_path, "", "larger=2 stop=30 stalls=24", code=ExitCode.INCOMPLETE)
    assert "of this site's 24 steps, because another site finished first" in small


def test_a_site_that_ends_the_run_for_another_by_accident_is_an_error(machine: Start, tmp_path: Path) -> None:
    one, _ = run(machine, tmp_path, "", "stop=16", code=ExitCode.INCOMPLETE)
    assert "of this site's 24 steps, because another site finished first" in one


@pytest.mark.nightly
def test_a_small_site_may_lack_one_step(machine: Start, tmp_path: Path) -> None:
    """This happens if the sites accumulate gradients across epochs, and their batches leave different remainders."""
    _, large = run(machine, tmp_path, "", "larger=5 limit0=23")
    assert re.search("left out its last [3-6] steps", large), large


@pytest.mark.nightly
def test_a_small_site_that_lacks_two_steps_cuts_the_large_one_short(machine: Start, tmp_path: Path) -> None:
    _, large = run(machine, tmp_path, "", "larger=5 limit0=22", code=ExitCode.INCOMPLETE)
    assert "of this site's 144 steps, because another site finished first" in large


@pytest.mark.nightly
def test_one_step_of_a_small_site_may_not_be_over_a_tenth_of_the_loop(machine: Start, tmp_path: Path) -> None:
    _, large = run(machine, tmp_path, "", "larger=19 epochs=1 limit0=7", code=ExitCode.INCOMPLETE)
    assert "of this site's 160 steps, because another site finished first" in large


@pytest.mark.nightly
def test_a_small_site_may_lack_one_step_if_its_stride_is_a_fraction(machine: Start, tmp_path: Path) -> None:
    _, large = run_with_limits(machine, tmp_path, [(20, 19), (70, 70)], code=0)
    assert re.search("left out its last [1-4] steps", large), large


@pytest.mark.nightly
@pytest.mark.parametrize(
    "lengths",
    [
        pytest.param([(0, 20), (0, 36)], id="the run has passed the limit"),
        pytest.param([(20, 20), (60, 20)], id="the limit is the planned length"),
    ],
)
def test_a_small_site_whose_loop_breaks_at_its_own_limit_can_be_cut_short(
    lengths: list[tuple[int, int]], machine: Start, tmp_path: Path
) -> None:
    small, _ = run_with_limits(machine, tmp_path, lengths, code=ExitCode.INCOMPLETE)
    assert "of this site's 20 steps, because another site finished first" in small


@pytest.mark.nightly
def test_an_option_allows_the_steps_after_the_end_of_a_site(machine: Start, tmp_path: Path) -> None:
    one, _ = run(machine, tmp_path, "--keep-training", "stop=9")
    assert len({*lines("step", one)}) == 24
    assert lines("step", one)[-1] == lines("final", one)[0]
    assert "because its training ended early" in one


@RARE
def test_an_option_overrides_the_length_of_the_epoch(machine: Start, tmp_path: Path) -> None:
    one, other = run(machine, tmp_path, "--site-steps 20", "larger=2 limit=20")
    assert lines("step", one) == lines("step", other)
    assert len({*lines("step", one)}) == 20


@pytest.mark.parametrize("options", ["--algorithm dpsgd", pytest.param("", marks=pytest.mark.nightly)])
def test_all_sites_use_the_highest_learning_rate(options: str, machine: Start, tmp_path: Path) -> None:
    outputs = run(machine, tmp_path, f"--closing barrier {options}", "lower=6")
    assert all("schedulers of the sites disagree" in each for each in outputs)
    assert [float(lines("rate", each)[-1]) for each in outputs] == pytest.approx([0.01, 0.01])


def test_a_site_that_changes_its_weights_gets_the_common_ones(machine: Start, tmp_path: Path) -> None:
    one, other = run(machine, tmp_path, "--closing barrier", "change=5 no_replay=1")
    assert "weights differed" in other
    assert "the model is in weights.pt" in one
    assert "the model is in" not in other
    assert lines("step", one) == lines("step", other)


@pytest.mark.nightly
def test_an_optimizer_that_makes_only_some_steps_needs_equal_sites(machine: Start, tmp_path: Path) -> None:
    one, other = run(machine, tmp_path, "", "optimizers=2 every=3")
    assert lines("step", one) == lines("step", other)
    words = f"--local 2 --partition own {SITE} site={{peer}} sites=2 optimizers=2 every=3 larger=1".split()
    assert "only some of the steps" in machine("run", *QUIET, *words).finish(ExitCode.CONFIG)


@pytest.mark.nightly
def test_lbfgs_after_adamw_makes_its_own_steps(machine: Start, tmp_path: Path) -> None:
    assert all("phase 2" in each and "weights differed" not in each for each in run(machine, tmp_path, "", "lbfgs=3"))
