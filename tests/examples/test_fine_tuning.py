"""Tests the examples that fine-tune a pretrained model as a task, and the recipes in the docstrings of `Task` for peft and datasets."""

import importlib
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.monitoring.report.model_file import open_model_file, pack_model
from grapevine.options.config import validated
from grapevine.training.data.reading import batch_reader
from grapevine.training.data.sampling import EveryNth, SampleStream, with_shards
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.task import build_model
from tests.examples.test_examples import LIMIT_SECONDS, ROOT, needs_fashion
from tests.tasks.launch.tasks import Signs
from tests.training.data.test_reading import Pairs


@pytest.mark.scripts
@pytest.mark.parametrize("is_compiled", [False, True])
def test_from_pretrained_loads_the_saved_model_with_tied_weights(is_compiled: bool, tmp_path: Path) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel

    config = GPT2Config(n_layer=1, n_head=1, n_embd=16)

    class Tiny(Signs):
        def model(self) -> Any:
            return torch.compile(GPT2LMHeadModel(config), backend="eager") if is_compiled else GPT2LMHeadModel(config)

    trained: Any = GPT2LMHeadModel(config).eval()
    vector = FlatModel(trained).vector.normal_()
    file = open_model_file(validated({"save": str(tmp_path / "model.safetensors")}))
    assert file
    with closing(file):
        file.write(pack_model(validated({}), Replica(Tiny()), vector, {}))
    config.save_pretrained(tmp_path)
    loaded, problems = GPT2LMHeadModel.from_pretrained(tmp_path, output_loading_info=True)
    assert not any(problems.values())
    assert loaded.lm_head.weight is loaded.transformer.wte.weight
    torch.testing.assert_close(loaded(tokens := torch.arange(5)[None]).logits, trained(tokens).logits)


@pytest.mark.scripts
def test_peft_loads_the_saved_adapter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from peft import PeftModel
    from transformers import GPT2Config, GPT2LMHeadModel

    base, path = tmp_path / "base", tmp_path / "adapter_model.safetensors"
    GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=1, n_embd=16)).save_pretrained(base)
    monkeypatch.chdir(ROOT)
    task = load_task("examples.lora_task:Sentences")
    monkeypatch.setattr("examples.lora_task.MODEL", str(base))
    trained: Any = build_model(task, 0).eval()
    vector = FlatModel(trained).vector.normal_()
    file = open_model_file(validated({"save": str(path)}))
    assert file
    with closing(file):
        file.write(pack_model(validated({}), Replica(task), vector, {}))
    assert path.stat().st_size < vector.nbytes + 2000
    trained.peft_config["default"].save_pretrained(tmp_path)
    loaded = PeftModel.from_pretrained(GPT2LMHeadModel.from_pretrained(base), tmp_path)
    batch = task.loader["collate_fn"]([torch.arange(5), torch.arange(3)])
    torch.testing.assert_close(loaded(**batch).logits, trained(**batch).logits)


@pytest.mark.scripts
@pytest.mark.parametrize("num_files", [1, 4])
def test_peers_and_workers_divide_a_stream_of_hugging_face(num_files: int) -> None:
    class Split(Pairs):
        def shard_stream(self, dataset: Any, index: int, count: int) -> Any:
            return importlib.import_module("datasets.distributed").split_dataset_by_node(
                dataset, rank=index, world_size=count
            )

    stream = importlib.import_module("datasets").Dataset.from_dict({"x": range(80)}).to_iterable_dataset(num_files)
    data, seen = with_shards(Split(), stream, EveryNth(0, 2)), []
    for peer in range(2):
        order = SampleStream(EveryNth(peer, 2), 0, peer, 40)
        read = batch_reader(data, {"num_workers": 2, "multiprocessing_context": "fork"}, order)
        seen += read(order.next(), 0).targets["x"].tolist()
    assert sorted(seen) == [*range(80)]


@needs_fashion
@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(2 * LIMIT_SECONDS)
@pytest.mark.parametrize(("name", "samples"), [("resnet", 1280), ("lora", 48)])
def test_an_example_improves_at_least_a_quarter_as_much_as_with_a_plain_loop(name: str, samples: int) -> None:
    command = [
        sys.executable,
        "bench/fine_tuning.py",
        "--only",
        name,
        f"--samples={samples}",
        "--peers=2",
        "--eval-samples=2",
    ]
    table = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    untrained, plain, ours = map(float, table.splitlines()[2].split("|")[4:7])
    assert (ours - untrained) / (plain - untrained) > 0.25
