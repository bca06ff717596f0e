"""Writes the defaults and the requirements of the features into docs/reference/algorithms.md: `make options`."""

import re
import textwrap
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

from grapevine.options.config import validated
from grapevine.options.plan import FEATURES, Requirement, Workload, resolve
from grapevine.options.scripts import read_options
from grapevine.system.exit_codes import ConfigError

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "algorithms.md"
ROWS = (
    *("", "--topology ring", "--closing barrier", "--wire-dtype int8", "--max-staleness 8"),
    *("--no-mix-moments", "--local-steps 16", "--partition own", "--partition own --topology ring"),
)
EXAMPLE = "--topology ring --optimizer adam --partition sorted --wire-dtype bf16"
MEANINGS = {
    "carried_exchanges": "a peer trains on during an unfinished exchange",
    "slices": "a slow edge exchanges a part of the model in each round",
    "quantization": "slices or gradients are quantized on a slow link",
    "mix_during_computation": "a slice is mixed when it arrives",
    "mix_gradients": "neighbours [average their gradients](#mixed-gradients)",
    "mix_moments": "neighbours average Adam's second moments",
    "correct_drift": "a peer [cancels the drift](../guides/non-blocking-dpsgd.md#drift-correction) of non-IID data",
    "outer_momentum": "a quantized edge [repeats a part of its last move](../guides/non-blocking-dpsgd.md#outer-momentum)",
    "sample_weights": "an update counts in proportion to its samples",
    "model_weights": "the model of a slow peer [can count less](../guides/non-blocking-dpsgd.md#sample-weights)",
    "scale_lr": "the run [raises its learning rate](../guides/non-blocking-dpsgd.md#the-learning-rate)",
    "spreading": "a straggler's whole batch counts in as many rounds as it took",
    "mix_on_device": "the optimizer steps on the device, and only what a peer sends is copied to the host",
}


def page() -> str:
    """Return the text of the page, with current tables."""
    config = validated(_given(EXAMPLE))
    example = resolve(config.model_dump(), Workload(is_adam=True), origins=config.origins).describe()
    blocks = {
        "defaults": ["| the only options | a script | a task |", "|---|---|---|", *map(_default_row, ROWS)],
        "example": ["```", *textwrap.wrap(example, 120, break_on_hyphens=False), "```"],
        "features": [
            "| feature | meaning | requirements |",
            "|---|---|---|",
            *(f"| {each.title} | {MEANINGS[name]} | {_listed(each.requirements)} |" for name, each in FEATURES.items()),
        ],
    }
    text = PAGE.read_text()
    for name, lines in blocks.items():
        start, end = f"<!-- {name} -->", f"<!-- end of {name} -->"
        text = "\n".join([text[: text.index(start)] + start, "", *lines, "", text[text.index(end) :]])
    return text


def _given(options: str) -> dict[str, object]:
    found = re.findall(r"--(?:no-)?(\S+) ?(\w*)", options)
    return {name.replace("-", "_"): value or False for name, value in found}


def _default_row(options: str) -> str:
    try:
        script = f"`{read_options(_given(options), counts_peers=True).implied['algorithm']}`"
    except ConfigError:
        script = "an error"
    return f"| {f'`{options}`' if options else 'none'} | {script} | `{validated(_given(options)).algorithm}` |"


def _listed(requirements: Iterable[Requirement]) -> str:
    groups = groupby(requirements, key=lambda each: each.scope)
    return "<br>".join((scope and f"*{scope}:* ") + "; ".join(each.text for each in group) for scope, group in groups)


if __name__ == "__main__":
    PAGE.write_text(page())
