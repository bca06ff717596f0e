"""Compares the quality of the two fine-tuning examples: untrained, with a plain loop, and with Non-blocking D-PSGD and a straggler.

    python bench/fine_tuning.py [--only resnet] [further options of `grapevine up`]

The plain loop has the peers' summed batch size, and as many samples as they trained on. It needs the packages of `make test-scripts`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, RandomSampler

from grapevine.training.loading import load_task
from grapevine.training.task import Batch, Task, build_model

ROOT = Path(__file__).parents[1]
#: Where the Makefile installs timm.
VISION = str(Path(sys.prefix) / "vision")
#: The task and the number of samples.
EXAMPLES = {"resnet": ("examples.resnet_task:RareClasses", 4800), "lora": ("examples.lora_task:Sentences", 360)}


def with_grapevine(spec: str, samples: int, options: list[str]) -> dict[str, Any]:
    """Train on three peers, and return the report."""
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), VISION]))
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "grapevine", "up", "--task", spec, "--algorithm", "dpsgd", "--peers", "3"]
        command += ["--straggler", "0=4x", "--max-samples", str(samples), "--save", folder]
        command += ["--report", f"{folder}/report.json", *options]
        subprocess.run(command, cwd=ROOT, env={**os.environ, "PYTHONPATH": path}, stdout=sys.stderr, check=True)
        return dict(json.loads(Path(folder, "report.json").read_text()))


def plain_loop(task: Task, model: torch.nn.Module, config: Mapping[str, Any], samples: int) -> None:
    torch.manual_seed(config["seed"])
    data: Any = task.train_data()
    size = config["batch_size"] * config["peers"]
    params = {name: each for name, each in model.train().named_parameters() if each.requires_grad}
    optimizer = task.optimizer(params, config["optimizer"], config["lr"])
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: task.learning_rate_factor(step * size, samples)
    )
    for batch in map(Batch.of, DataLoader(data, size, sampler=RandomSampler(data, num_samples=samples), **task.loader)):
        torch.autograd.backward(task.loss(batch.outputs(model), batch.targets))
        task.before_optimizer_step(params)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()


def compare(name: str, samples: int | None, options: list[str]) -> list[str]:
    """Return the table rows of an example."""
    spec, usual = EXAMPLES[name]
    report = with_grapevine(spec, samples or usual, options)
    task = load_task(spec)
    model, evaluate = build_model(task, report["config"]["seed"]), torch.no_grad()(task.evaluate)
    untrained = evaluate(model.eval())
    plain_loop(task, model, report["config"], report["samples"])
    plain = evaluate(model.eval())
    return [
        f"| {name} | {report['samples']} | {metric} | {untrained[metric]:.3f} | {plain[metric]:.3f} | {value:.3f} |"
        for metric, value in report["metrics"].items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(EXAMPLES), default=list(EXAMPLES))
    parser.add_argument("--samples", type=int, help="replaces the example's number of samples")
    given, options = parser.parse_known_args()
    sys.path += [str(ROOT), VISION]
    rows = [row for name in given.only for row in compare(name, given.samples, options)]
    print(
        "| example | samples | metric | untrained | plain loop | D-PSGD |", "|---|--:|---|--:|--:|--:|", *rows, sep="\n"
    )


if __name__ == "__main__":
    main()
