"""Write the report of a comparison: one HTML page that needs no other files, and the plots and results as separate files."""

import html
from collections import defaultdict
from collections.abc import Callable, Sequence
from importlib import resources
from pathlib import Path

from grapevine.compare import drawing, tables, tuning
from grapevine.compare.cells import ALONE, CellResult
from grapevine.compare.drawing import headings
from grapevine.compare.plots import Plot, write_plots
from grapevine.compare.tables import REFERENCE, TIE, Entry, Summary, factor_text, format_number, seconds_text
from grapevine.options.scenario import load_scenario
from grapevine.system.exit_codes import ConfigError
from grapevine.system.output import write_atomically

_DECIDED_BY_CELL = {"scenario", "algorithm", "closing", "seed"}
_SECTIONS = {
    "time": (
        "Time to target",
        "Each mark is one seed. The vertical bar and the number are the median over the seeds. Further left is faster.",
    ),
    "loss-seconds": (
        "Loss over time",
        "Each line is the training loss of the mean model. The median seed is bold, the other seeds are thin. A thin vertical "
        "line connects the end of a bold line with its name and its median time to the target. A diverged run leaves the plot at the top.",
    ),
    "loss-samples": (
        "Loss over samples",
        "The same loss against the number of samples used. If the lines of two methods are close together, both need the same "
        "number of samples for a loss. Then their difference over time comes from waiting and exchanging.",
    ),
    "gantt": (
        "Peer timelines",
        "Each row is a peer in the same few seconds of the median seed. A thin gap marks the start of a round. The number "
        "on the right is the share of the whole run in which the peer's trainer was idle.",
    ),
    "consensus": (
        "Consensus distance",
        "The distance between the peers' models and their mean, at each evaluation. Zero means that all peers have the same model.",
    ),
    "bytes": (
        "Bytes per peer",
        "Each mark is a peer in the median seed, over the whole run. Marks further right are peers with more traffic.",
    ),
    "staleness": (
        "Staleness",
        "The share of chunks by their staleness: the updates between the computation of a gradient and its use. Further left is fresher.",
    ),
}
_TERMS = {
    "algorithm": "How peers combine their models: dpsgd and matcha average with neighbours, ring-all-reduce all-reduces the gradients.",
    "closing": "What ends a peer's round. first: any peer has finished its batch. barrier: all peers have. quorum: a fraction of the "
    "neighbours has. deadline: a time-out.",
    "scenario": "The emulated speed of the devices and the network, and the emulated failures.",
    "seconds to target": "From the moment when the last peer is ready to the first evaluation at which the training loss of the "
    "mean model is at or below the target. A simulation interpolates between this evaluation and the previous one. "
    "A run that missed the target counts as infinitely long in a median.",
    "speedup": "Median seconds to target of the same algorithm with barrier, divided by those of this method. A > marks a lower bound: "
    "no median run with barrier reached the target, so the length of these runs stands for their time.",
    "vs. alone": "With --alone, the speedup over one machine: the fastest peer, with the batch size of one peer and all the data.",
    "samples per second": "Throughput of the cluster, counting only samples whose gradients were applied. Beside it: the ratio to the "
    "same algorithm with barrier, and the ratio that theory expects, if there is a formula.",
    "share of ceiling": "Throughput relative to an ideal cluster that never waits, communicates or recomputes.",
    "idle": "The fraction of the time in which the peers computed no gradients.",
    "accuracy": "Test accuracy of the mean model; below it that of the worst single peer.",
    "mean model": "The mean of all peers' models. With sync-sgd and async-sgd it is the model of the parameter server.",
    "staleness": "The number of updates between reading the parameters and applying the gradient that was computed at them.",
    "consensus distance": "The root of the mean squared distance between the peers' models and their mean.",
    "median seed": "The run with the median time to target; of an even number of runs, the lower one of the two in the middle.",
}


class Markup(str):
    """Text that is HTML already. `element` escapes all other text."""

    __slots__ = ()


def element(name: str, *children: str, **attributes: str) -> Markup:
    """Return an HTML element. Children that are not Markup are escaped. Python does not allow all names of attributes, so class_ stands for
    class, and data_label for data-label."""
    spelled = {key.rstrip("_").replace("_", "-"): value for key, value in attributes.items()}
    opening = "".join(f' {key}="{html.escape(drawing.clean(value, 400))}"' for key, value in spelled.items())
    content = "".join(c if isinstance(c, Markup) else html.escape(drawing.clean(c, 400)) for c in children)
    return Markup(f"<{name}{opening}>{content}</{name}>")


def write_comparison(folder: Path, trials: Sequence[CellResult]) -> list[Path]:
    """Write report.html, plots/, results.csv and results.json to the folder. Return the paths of all files. Raise OSError.

    All `trials` get a row in the two data files. The summaries and plots show each method at its best learning rate.
    """
    results = tuning.at_best_rates(trials)
    folder.mkdir(parents=True, exist_ok=True)
    rows, summaries = [tables.row(result) for result in trials], tables.summarise(results)
    plots = write_plots(results, folder / "plots") if results else []
    tables.write_csv(rows, folder / "results.csv")
    tables.write_json(rows, summaries, folder / "results.json")
    page = folder / "report.html"
    write_atomically(page, render(trials, summaries, plots).encode())
    written = [path for plot in plots for path in plot.paths]
    return [page, folder / "results.csv", folder / "results.json", *written]


def render(trials: Sequence[CellResult], summaries: Sequence[Summary], plots: Sequence[Plot]) -> str:
    results = tuning.at_best_rates(trials)
    title = headline(results)
    head = element(
        "head",
        Markup('<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">'),
        element("title", f"Grapevine comparison: {title}"),
        Markup(f"<style>\n{resources.files('grapevine.compare').joinpath('page.css').read_text('utf-8')}</style>"),
    )
    body = element(
        "body",
        element("p", f"Grapevine comparison, {_extent(trials)}", class_="kicker"),
        element("h1", title),
        element("p", overall(results, summaries), class_="lead"),
        *_results_section(results, summaries),
        *(element("p", message, class_="failure") for message in tables.failures(results)),
        *(element("p", message) for message in tables.remarks(results, summaries)),
        *_tuning_section(trials, summaries),
        *_time_section(summaries),
        *_plot_sections(plots),
        *_settings_section(results),
        element("h2", "Terms"),
        _definitions(_TERMS, "terms"),
        element("footer", "The numbers behind this page are in results.csv and results.json, the plots in plots/."),
    )
    return f'<!DOCTYPE html>\n<html lang="en">\n{head}\n{body}\n</html>\n'


def headline(results: Sequence[CellResult]) -> str:
    """Return the title of the page: one sentence about the most successful case. This is the scenario in which the best method is furthest
    ahead of the fastest method with the closing policy `barrier`."""
    target = _target(results)
    if target == "?":
        return "These runs had no target loss."
    findings = [
        found
        for name, methods in tables.grouped(results).items()
        if (found := tables.finding(name, methods)) is not None
    ]
    if not findings:
        return f"No method reached loss {target}."
    best = max(findings, key=lambda found: found.factor)
    verb = "reaches" if len(best.winners) == 1 else "reach"
    description = _description(best.scenario, results)
    heading = headings(result.cell.scenario for result in results)[best.scenario]
    scenario = f"{heading} ({description})" if description else heading
    where = f"In scenario {scenario}, {_listed(best.winners)} {verb} loss {target}"
    if best.factor < TIE:
        return f"{where} {'fastest, ' if best.others else ''}in {seconds_text(best.seconds)}."
    by = f"{'more than ' if best.at_least else ''}{best.factor:.1f}× faster"
    return f"{where} in {seconds_text(best.seconds)}, {by} than {best.reference}."


def _listed(names: Sequence[str]) -> str:
    """Return a list of names as part of a sentence. A long list becomes "a, b and 3 others"."""
    shown = [*names[:2], f"{len(names) - 2} others"] if len(names) > 3 else list(names)
    return " and ".join([", ".join(shown[:-1]), shown[-1]] if len(shown) > 1 else shown)


def overall(results: Sequence[CellResult], summaries: Sequence[Summary]) -> str:
    """Return sentences for the top of the page that describe the results of all methods. The title describes only the best case."""
    seeds = max((entry.seeds for entry in summaries), default=0)
    sentences = [
        f"Medians over {seeds} seeds." if seeds > 1 else "One seed: differences of a few percent may be chance."
    ]
    pairs = [entry for entry in summaries if entry.closing != REFERENCE and entry.speed_up is not None]
    if len(pairs) > 1:
        ends = [pick(pairs, key=lambda entry: entry.speed_up or 0.0) for pick in (min, max)]
        least, most = (factor_text(entry.speed_up, at_least=entry.at_least) for entry in ends)
        sentences.append(f"Against {REFERENCE} with the same algorithm, the speedups are {least} to {most}.")
    if pairs := [entry for entry in summaries if entry.algorithm != ALONE and entry.speed_up_alone is not None]:
        faster = sum((entry.speed_up_alone or 0.0) > TIE for entry in pairs)
        clusters = sum(entry.algorithm != ALONE for entry in summaries)
        sentences.append(f"The cluster is faster than one machine in {faster} of {clusters} cases.")
    missed = sum(entry.seconds is None and not entry.failed for entry in summaries)
    if missed and _target(results) != "?":
        sentences.append(f"{missed} of {len(summaries)} methods missed the target.")
    if failed := sum(entry.failed for entry in summaries):
        sentences.append(f"{failed} runs failed; the reasons are below the table.")
    return " ".join(sentences)


def _target(results: Sequence[CellResult]) -> str:
    targets = {result.report["config"].get("target_loss") for result in results} - {None}
    return f"{targets.pop():g}" if len(targets) == 1 else "?"


def _description(scenario: str, results: Sequence[CellResult]) -> str:
    peers = next((r.report["config"].get("peers") for r in results if r.cell.scenario == scenario), None)
    try:
        return drawing.clean(load_scenario(scenario, peers or 1).description, 120)
    except ConfigError, OSError, ValueError:
        return ""


def _extent(results: Sequence[CellResult]) -> str:
    kinds = {"in virtual time" if "simulation" in result.report else "as real processes" for result in results}
    return f"{len(results)} runs {' and '.join(sorted(kinds)) or '(none)'}"


def _results_section(results: Sequence[CellResult], summaries: Sequence[Summary]) -> list[Markup]:
    text = (
        f"Seconds until the mean model's training loss is at most {_target(results)}. The shortest time of a scenario is green, "
        f"and so are those within {TIE - 1:.0%} of it. A speedup compares a method with the same algorithm with barrier."
    )
    has_target = _target(results) != "?"
    if not has_target:
        text = "Set --target-loss to compare the time to a loss."
    lines = [tables.results_line(entry, summaries, has_target=has_target) for entry in summaries]
    table = _table(summaries, lines, lambda entry: _description(entry.scenario, results))
    return [element("h2", "Results"), element("p", text), table]


def _tuning_section(trials: Sequence[CellResult], summaries: Sequence[Summary]) -> list[Markup]:
    if not (lines := tuning.rate_lines(trials)):
        return []
    text = (
        "The median time to the target at each learning rate, or else the median final loss. "
        "The rest of this page shows only the runs with the best rate, which is bold."
    )
    warnings = [element("p", message, class_="failure") for message in tuning.unfinished_searches(trials)]
    return [element("h2", "Learning rates"), element("p", text), _table(summaries, lines, lambda entry: ""), *warnings]


def _time_section(summaries: Sequence[Summary]) -> list[Markup]:
    """Return the section of the page that explains the speed of each method."""

    def ceiling(entry: Summary) -> str:
        return "no ceiling is known" if entry.ceiling is None else f"ceiling {format_number(entry.ceiling)} samples/s"

    text = (
        "The ceiling is the total throughput of the peers without communication. Ratio is the throughput relative to "
        "the same algorithm with barrier, and theory is the predicted ratio, if there is a formula. Samples compares the number of"
        " samples to the target with that of barrier: the cost of stale gradients. Compute, wait and exchange are shares of "
        "the trainers' time."
    )
    table = _table(summaries, list(map(tables.time_line, summaries)), ceiling)
    return [element("h2", "Where the time goes"), element("p", text), table]


def _table(
    summaries: Sequence[Summary], lines: Sequence[Sequence[Entry]], described: Callable[[Summary], str]
) -> Markup:
    """Return an HTML table. The callback `described` supplies the text beside each scenario's name."""
    names = ("method", *(each.title for line in lines[:1] for each in line))
    rows: list[Markup] = []
    before, titles = None, headings(entry.scenario for entry in summaries)
    for entry, line in zip(summaries, lines, strict=True):
        if entry.scenario != before:
            heading = (titles[entry.scenario], " ", element("span", described(entry)))
            cell = element("th", *heading, colspan=str(len(names)), scope="rowgroup")
            rows.append(element("tr", cell, class_="scenario"))
            before = entry.scenario
        cells = []
        for name, text, note, mark in line:
            notes = [element("small", note)] if note else []
            cells.append(element("td", element("span", text, *notes), data_label=name, class_=mark))
        rows.append(element("tr", element("th", entry.label, scope="row"), *cells))
    head = element("tr", *[element("th", name, scope="col") for name in names])
    return element("table", element("thead", head), element("tbody", *rows))


def _plot_sections(plots: Sequence[Plot]) -> list[Markup]:
    sections: list[Markup] = []
    for kind, (title, caption) in _SECTIONS.items():
        figures = []
        for plot in (plot for plot in plots if plot.kind == kind):
            label = title if plot.scenario is None else f"{title}, scenario {plot.scenario}"
            figures.append(element("figure", Markup(drawing.inline(plot.svg, plot.name, html.escape(label)))))
        if figures:
            sections += [element("h2", title), element("p", caption), element("div", *figures, class_="plots")]
    return sections


def _settings_section(results: Sequence[CellResult]) -> list[Markup]:
    if not results:
        return []
    configs = [result.report["config"] for result in results]
    hosts = dict.fromkeys(_host(result) for result in results)
    facts = {
        "runs": _extent(results),
        "seeds": ", ".join(map(str, sorted({config.get("seed", 0) for config in configs}))),
        "scenarios": ", ".join(dict.fromkeys(result.cell.scenario for result in results)),
        "methods": ", ".join(dict.fromkeys(result.cell.label for result in results)),
        "host": "; ".join(hosts),
    }
    names = [name for name in configs[0] if name not in _DECIDED_BY_CELL]
    settings = {name: " / ".join(dict.fromkeys(_spelled(config.get(name)) for config in configs)) for name in names}
    return [
        element("h2", "Settings"),
        element("p", "The options of all runs. If an option has several values, it was different between runs."),
        element(
            "dl", *[part for k, v in facts.items() for part in (element("dt", k), element("dd", v))], class_="facts"
        ),
        _definitions(settings, "settings"),
    ]


def _definitions(texts: dict[str, str], kind: str) -> Markup:
    return element("dl", *[element("div", element("dt", t), element("dd", d)) for t, d in texts.items()], class_=kind)


def _host(result: CellResult) -> str:
    host = defaultdict(lambda: "?", result.report.get("machine") or {})
    return "{cpus} CPUs, Python {python}, torch {torch}, {platform}".format_map(host)


def _spelled(value: object) -> str:
    if value is None or value == [] or value == ():
        return "–"
    if isinstance(value, list | tuple):
        return ", ".join(map(str, value))
    return f"{value:g}" if isinstance(value, float) else str(value)
