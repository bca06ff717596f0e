"""Measure what `--compress` costs in loss: three small models on two hosts, against an exact run with 80 % of the steps.

    python bench/compression_loss.py             # execute the runs that the result file lacks, then print the table
    python bench/compression_loss.py --insert    # only print the table, and write it into the docs

It needs root, the Debian packages iproute2 and dataset-fashion-mnist, and the packages of `make test-scripts`. It downloads MiniLM.
"""

import os
from collections.abc import Sequence
from unittest.mock import patch

from support.runs import Result, Run, execute
from support.tables import Part, main, table

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
#: The title of each row, its argument for workloads/quality.py, and the steps of its compressed run.
MODELS = (
    ("a small GPT, pretrained with AdamW", "gpt", 1000),
    ("a CNN with SGD", "cnn", 1000),
    ("MiniLM, two layers fine-tuned", "tune", 300),
)


def runs_of(title: str, model: str, steps: int) -> list[Run]:
    """Return the exact run and the compressed one."""
    script = f"quality.py {model} --seed 0 --steps"
    compressed = f"{script} {steps} --whole-seconds 1"
    return [
        Run(title, f"{script} {steps * 4 // 5}", "alone"),
        Run(title, compressed, "slow links", 2, options="--compress", mbit=1000, is_pinned=True),
    ]


def execute_offline(run: Run, is_quick: bool) -> Result | None:
    """Download the pretrained model first, because emulated hosts can't reach the internet."""
    if "tune" in run.script.split():
        from huggingface_hub import snapshot_download

        snapshot_download(ENCODER, allow_patterns=["config.json", "model.safetensors", "*token*", "vocab.*"])
    with patch.dict(os.environ, {"HF_HUB_OFFLINE": "1"}):
        return execute(run, is_quick)


def losses(part: Part, results: Sequence[Sequence[Result]]) -> str:
    rows = []
    for (title, _, steps), exact, compressed in zip(MODELS, results[::2], results[1::2], strict=True):
        rows.append([title, f"{steps:,}"])
        if exact and compressed:
            ours = compressed[0]
            rows[-1] += [f"{100 * ours['compressed']:.1f} %", f"{ours['loss']:.3f}", f"{exact[0]['loss']:.3f}"]
    head = ["steps", "compressed steps", "loss with `--compress`", "loss of an exact run with 80 % of the steps"]
    return table([part.title, *head], rows)


RUNS = [run for model in MODELS for run in runs_of(*model)]

if __name__ == "__main__":
    main("compression", __doc__, {"loss": Part("model", RUNS, losses, repeats=1, execute=execute_offline)})
