"""Tests the HTML page that `grapevine compare` writes: it is valid, needs no other files, and has the right plots and the right title. It
can also be made if data is missing."""

import json
import re
import xml.etree.ElementTree as ElementTree
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from matplotlib.figure import Figure

from grapevine.compare.cells import CellResult, matrix
from grapevine.compare.plots import DRAW, _method
from grapevine.compare.report_page import element, headline, overall, render, write_comparison
from grapevine.compare.run import config_of
from grapevine.compare.tables import summarise
from grapevine.compare.theory import theory
from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from tests.compare.example_results import example

VOID = {"meta", "link", "br", "img", "hr"}
HOSTILE = "<script>alert('x')</script> & \"quotes\" $x_{"


class Strict(HTMLParser):
    """An HTML parser that checks whether each tag is closed. It collects the ids, the text and all references of a page."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.references: list[str] = []
        self.tags: list[str] = []
        self.text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        if tag not in VOID:
            self.open.append(tag)
        for name, value in attrs:
            if name == "id":
                self.ids.append(value or "")
            if name in ("src", "href", "xlink:href", "data", "action", "srcset"):
                self.references.append(value or "")
            self.references += re.findall(r"url\(([^)]*)\)", value or "")

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag not in VOID:
            self.open.pop()

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data


def parsed(page: Path) -> Strict:
    parser = Strict()
    parser.feed(page.read_text(encoding="utf-8"))
    parser.close()
    assert parser.open == []
    return parser


@pytest.fixture(scope="module")
def simulated() -> list[CellResult]:
    """Return the results of short simulated runs in which one device is four times slower than the others: two runs with each of two
    closing policies."""
    base = validated({"peers": 4, "lr": 0.3, "chunk_seconds": 0.03, "target_loss": 2.28, "task": "digits"})
    results = []
    for cell in matrix(["one-4x"], ["dpsgd"], ["barrier", "first"], 2):
        config = config_of(cell, base)
        report = simulate(config)
        results.append(CellResult(cell, json.loads(json.dumps(report)), theory(config, report, 0.03)))
    return results


@pytest.fixture(scope="module")
def written(simulated: list[CellResult], tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return write_comparison(tmp_path_factory.mktemp("compared"), simulated)


@pytest.mark.slow
def test_all_files_exist_and_are_not_empty(written: list[Path]) -> None:
    assert {"report.html", "results.csv", "results.json"} <= {path.name for path in written}
    kinds = ("time-to-target", "loss-seconds", "loss-samples", "gantt", "consensus", "bytes", "staleness")
    for kind in kinds:
        assert {path.suffix for path in written if path.name.startswith(kind)} == {".svg", ".png"}, kind
    assert all(path.stat().st_size > 200 for path in written)
    for path in written:
        if path.suffix == ".svg":
            ElementTree.parse(path)


@pytest.mark.slow
def test_the_page_is_valid_and_has_no_external_references(written: list[Path]) -> None:
    page = parsed(written[0])
    assert len(page.ids) == len(set(page.ids))
    assert all(reference.startswith("#") for reference in page.references)
    assert {reference[1:] for reference in page.references} <= set(page.ids)
    assert "script" not in page.tags
    assert "@import" not in written[0].read_text()


@pytest.mark.slow
def test_the_labels_of_plots_are_text_elements(written: list[Path]) -> None:
    assert "dpsgd barrier" in next(path for path in written if path.name == "time-to-target.svg").read_text()


@pytest.mark.slow
def test_a_simulated_comparison_shows_the_speed_up_with_a_straggler(
    written: list[Path], simulated: list[CellResult]
) -> None:
    page = parsed(written[0])
    assert re.search(r"In scenario one-4x \(one device is four times slower\), dpsgd first .*× faster", page.text)
    assert "in virtual time" in page.text
    barrier, first = summarise(simulated)
    assert first.speed_up is not None
    assert first.speed_up > 2
    assert (barrier.idle_fraction or 0) > 0.5


@pytest.mark.slow
def test_html_in_names_is_escaped(tmp_path: Path) -> None:
    """Names of scenarios, algorithms and so on can contain HTML. The page must show it as text. Two of the scenarios have the same file
    name in different folders. Each of them must have its own plots."""
    results = [
        example(scenario=HOSTILE, algorithm=HOSTILE, closing=c, seconds=s)
        for c, s in (("first", 5.0), ("barrier", 9.0))
    ]
    odd: dict[str, Any] = {**results[0].report["config"], "run": HOSTILE}
    machine = {"platform": "</style><script>"}
    results.append(example(scenario=f"x/{HOSTILE}", closing="first", config=odd, machine=machine))
    written = write_comparison(tmp_path, results)
    page = parsed(written[0])
    assert "script" not in page.tags
    assert "<script>" in page.text
    assert all(re.fullmatch(r"[a-z0-9.-]+", path.name) for path in written)
    assert len(set(written)) == len(written)
    assert page.text.count("consensus distance") >= 2


@pytest.mark.parametrize("seconds", [12.0, None])
def test_the_page_of_one_run_shows_whether_it_reached_the_target(seconds: float | None) -> None:
    results = [example(seconds=seconds)]
    page = render(results, summarise(results), [])
    assert ("not reached" in page) == (seconds is None)
    assert "One seed" in page


def test_plots_without_data_are_omitted(tmp_path: Path) -> None:
    unknown: dict[str, Any] = dict.fromkeys(("train_loss", "test_accuracy", "idle_fraction", "bytes_sent", "samples"))
    failed = example(seconds=None, error="peer 1 died", peers=[], curve=[], **unknown)
    written = write_comparison(tmp_path, [failed])
    assert [path.name for path in written] == ["report.html", "results.csv", "results.json"]
    assert "1 failed" in parsed(written[0]).text


@pytest.mark.slow
def test_null_losses_in_a_curve_are_ignored(tmp_path: Path) -> None:
    curve = [
        {"seconds": s, "rounds": s, "loss": loss, "consensus_distance": None, "samples": s}
        for s, loss in ((0, 2.0), (1, None))
    ]
    names = [path.name for path in write_comparison(tmp_path, [example(curve=curve, seconds=None)])]
    assert "loss-seconds-none.svg" in names
    assert "consensus-none.svg" not in names


def test_the_headline_compares_the_fastest_method_with_the_fastest_barrier() -> None:
    barrier, first = example(closing="barrier", seconds=39.0), example(closing="first", seconds=10.0)
    scenario = "In scenario none (all devices are alike), dpsgd first reaches loss 0.1 in 10.0 s"
    assert headline([barrier, first]) == f"{scenario}, 3.9× faster than dpsgd barrier."
    assert headline([first]) == f"{scenario}."
    unfinished = example(closing="barrier", seconds=None)
    assert headline([unfinished, first]) == f"{scenario}, more than 5.0× faster than dpsgd barrier."
    assert headline([example(seconds=None)]) == "No method reached loss 0.1."
    assert headline([example(seconds=None, config={"peers": 2})]) == "These runs had no target loss."


def test_the_headline_compares_with_the_fastest_barrier_of_all_algorithms() -> None:
    """In this example, matcha with `first` is 10 times as fast as matcha with `barrier`. But ring-all-reduce is faster than matcha, so the
    headline is about ring-all-reduce."""
    results = [
        example(algorithm="matcha", closing="barrier", seconds=600.0),
        example(algorithm="matcha", closing="first", seconds=60.0),
        example(algorithm="ring-all-reduce", closing="barrier", seconds=400.0),
        example(algorithm="ring-all-reduce", closing="first", seconds=50.0),
    ]
    assert "ring-all-reduce first reaches loss 0.1 in 50.0 s, 8.0× faster than ring-all-reduce barrier" in headline(
        results
    )


def test_the_headline_if_the_fastest_method_has_no_barrier_or_is_one() -> None:
    results = [
        example(algorithm="matcha", closing="barrier", seconds=60.0),
        example(algorithm="matcha", closing="first", seconds=20.0),
        example(algorithm="async-sgd", closing="none", seconds=15.0),
    ]
    assert "async-sgd none reaches loss 0.1 in 15.0 s, 4.0× faster than matcha barrier" in headline(results)
    results.append(example(closing="barrier", seconds=12.0))
    assert "dpsgd barrier reaches loss 0.1 fastest, in 12.0 s" in headline(results)


def test_the_headline_lists_all_methods_of_a_tie() -> None:
    results = [
        example(closing="barrier", seconds=40.0),
        example(closing="first", seconds=10.2),
        example(algorithm="matcha", closing="first", seconds=10.0),
    ]
    assert "matcha first and dpsgd first reach loss 0.1 in 10.0 s, 4.0× faster than dpsgd barrier" in headline(results)


def test_the_headline_ranks_by_medians_in_which_unfinished_runs_count_as_infinite() -> None:
    lucky = [example(algorithm="matcha", seed=i, seconds=s) for i, s in enumerate((5.0, None, None))]
    steady = [example(seed=i, seconds=s) for i, s in enumerate((11.0, 10.0, 12.0))]
    assert "dpsgd first reaches loss 0.1 fastest, in 11.0 s" in headline([*lucky, *steady])


def test_the_introduction_counts_methods_that_missed_the_target() -> None:
    closings = {"barrier": 40.0, "first": 10.0, "quorum": 20.0, "deadline": None}
    results = [example(closing=closing, seconds=seconds) for closing, seconds in closings.items()]
    assert overall(results, summarise(results)).endswith(
        "Against barrier with the same algorithm, the speedups are 2.00× to 4.00×. 1 of 4 methods missed the target."
    )


def test_the_page_explains_that_rounds_are_different_amounts_of_work() -> None:
    limited = {"peers": 4, "max_rounds": 15}
    results = [example(algorithm=name, seconds=None, config=limited) for name in ("async-sgd", "dpsgd")]
    page = render(results, summarise(results), [])
    assert "--max-rounds 15 is not the same amount of work for all algorithms" in page
    assert "it is the model of the parameter server" in page


def test_texts_and_attributes_are_escaped_but_nested_elements_are_not() -> None:
    assert element("p", element("b", "<"), "&", class_='"') == '<p class="&quot;"><b>&lt;</b>&amp;</p>'


def test_the_page_of_a_run_without_a_target_shows_no_miss() -> None:
    results = [example(seconds=None, config={"target_loss": None})]
    assert "not reached" not in render(results, summarise(results), [])


def with_losses(closing: str, *losses: float | None, scenario: str = "none") -> CellResult:
    """Return a run with these losses, which has missed the target in 50 s."""
    curve = [{"seconds": 50 * i / (len(losses) - 1), "loss": loss} for i, loss in enumerate(losses)]
    return example(scenario, closing=closing, seconds=None, curve=curve)


def loss_figure(*results: CellResult) -> Figure:
    figure = DRAW["loss-seconds"]("none", [_method([result], 0) for result in results])
    assert figure is not None
    return figure


@pytest.mark.parametrize(
    "runs",
    [
        [(2.3, 0.5, 0.2), (2.3, 1e12, 1e38)],
        [(2.3, 0.5, 0.2), (2.3, 1e12, None)],
        [(2.3, 1e12, 1e38)],
        [(2.3, 1e12, 0.2)],
        [(0.13, 0.12, 0.11)],
        [(2.3, -1.0, -4.0)],
    ],
)
def test_the_loss_axis_has_numbers_for_any_range(runs: list[tuple[float | None, ...]]) -> None:
    axes, labels = loss_figure(*(with_losses(c, *run) for c, run in zip(("first", "barrier"), runs, strict=False))).axes
    low, high = axes.get_ylim()
    assert 3 <= sum(low <= tick <= high for tick in axes.get_yticks()) <= 10
    if len(runs) > 1:
        assert high < 10, "a diverged run does not flatten the others"
        assert {text.get_text() for text in labels.texts} == {"dpsgd first, 0.2 at the end", "dpsgd barrier, diverged"}


def test_labels_of_runs_with_the_same_limit_have_samples_of_their_curves() -> None:
    axes, labels = loss_figure(with_losses("first", 2.3, 0.2), with_losses("barrier", 2.3, 0.4)).axes
    samples = [line for line in labels.lines if line.get_marker() != "None"]
    curves = [line for line in axes.lines if line.get_linewidth() == 1.9]
    assert [line.get_linestyle() for line in samples] == [line.get_linestyle() for line in curves] == ["-", "--"]


@pytest.mark.parametrize(
    ("scenarios", "expected"),
    [
        (["none", "x/net.toml"], ["none", "net"]),
        (["/a/x/net.toml", "/a/y/net.toml", "wan"], ["x/net.toml", "y/net.toml", "wan"]),
        (["none", "none.toml"], ["none", "none.toml"]),
        ([f"{'n' * 50}{i}.toml" for i in (1, 2)], [f"{'n' * 20}{i}.toml" for i in (1, 2)]),
    ],
)
def test_scenarios_have_different_headings(scenarios: list[str], expected: list[str]) -> None:
    results = [example(scenario) for scenario in scenarios]
    page = render(results, summarise(results), [])
    assert re.findall(r'scope="rowgroup">(\S+) ', page) == 2 * expected


def test_only_the_shortest_times_are_green() -> None:
    times = {
        ("matcha", "barrier"): 60.0,
        ("matcha", "first"): 20.0,
        ("dpsgd", "barrier"): 12.0,
        ("dpsgd", "first"): 12.3,
    }
    results = [example("none", *method, seconds=seconds) for method, seconds in times.items()]
    assert re.findall(r'class="faster"><span>([^<]+)', render(results, summarise(results), [])) == ["12.0 s", "12.3 s"]
