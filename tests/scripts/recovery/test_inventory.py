"""A tensor that outlives a replay is restored or verified. Otherwise the error names its variable."""

import gc
import sys
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy
import pytest
import torch
from torch import nn

import grapevine
from grapevine.checkpoints.registered import REGISTERED
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.runtime.loader.position import ShardPosition
from grapevine.scripts.runtime.recovery import changes, references, user_numbers, variables
from grapevine.scripts.runtime.recovery.inventory import Inventory, Trained
from grapevine.scripts.runtime.state.heap import instances_of, referred_instances_of
from grapevine.sites.core.daemon_connection import ClusterError

STEPS = 8
#: `out` stands for a model's outputs: the step's number in the run, and zeros in a replay.
SCRIPT = """
import collections, copy, io, numpy, pickle, safetensors.torch, torch, grapevine
from torch.utils.data import TensorDataset
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters())
{setup}
for step in range(1, num_steps + 1):
    out = forward(step)
    {update}
    hook(step, optimizer)
"""


@pytest.fixture(autouse=True)
def _only_the_script(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(references, "is_user_file", lambda _: False)
    monkeypatch.setattr(references, "MAX_LIBRARY_REFERENCES", 2000)  # the stack leads to all objects of pytest
    gc.freeze()
    yield
    REGISTERED.clear()


def execute(
    setup: str,
    update: str,
    result: str,
    saved: bytes = b"",
    *,
    shard: int = 0,
    accepts_changes: bool = False,
    has_diverged: bool = False,
) -> Any:
    """Return the result of a run and its state, or the result of a replay that ends with the state `saved`.

    Args:
        shard: The number of samples with loader sharding. A replay has placeholders of one sample before its last step.
    """
    inventory, states = Inventory(), []
    inventory.accepts_changes, inventory.has_diverged = accepts_changes, has_diverged

    def forward(step: int) -> torch.Tensor:
        is_skipped = bool(shard and saved) and step < STEPS
        if shard:
            inventory.shard = lambda: ShardPosition(step, step, 0 if is_skipped else shard, 0)
        inventory.begin()
        if saved:
            inventory.begin_replay()
        return torch.full((1 if is_skipped else shard or 4, 3), 0.0 if saved else float(step))

    def hook(step: int, optimizer: Any) -> None:
        if step < STEPS:
            inventory.see_step(STEPS - step)
        elif saved:
            inventory.restore_variables(unpack_tree(saved), Trained([optimizer]))
            inventory.restore_models(unpack_tree(saved), Trained([optimizer]))
        else:
            states.append(pack_tree(inventory.read(Trained([optimizer]))).numpy().tobytes())

    names: dict[str, Any] = {"__name__": "__main__", "forward": forward, "hook": hook, "num_steps": STEPS}
    names["is_replay"] = bool(saved)
    exec(SCRIPT.format(setup=setup, update=update), names)
    found = eval(result, names)
    return found if saved else (found, states[0])


class Relabelled(torch.utils.data.Dataset[torch.Tensor]):
    def __init__(self) -> None:
        self.labels = [torch.zeros(3) for _ in range(9)]

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.labels[index]


KEPT = {
    "queue": (
        "import queue\nbank = queue.Queue()",
        "bank.put(out); bank.qsize() > 4 and bank.get()",
        "[*bank.queue]",
    ),
    "list in a dataset": (
        f"from {__name__} import Relabelled\ndata = Relabelled()",
        "data.labels[step] = out[0]",
        "data.labels",
    ),
    "beside a lazy import": ("lazy import not_installed\npool: Unknown = []", "pool.append(out)", "pool"),
    "pool": ("pool = []", "pool = [*pool[-4:], out.repeat(1, 20_000)]", "pool"),
    "data attribute": ("ema = torch.zeros(5 << 20)", "ema.data.add_(out.mean())", "ema[::999]"),
    "closure": (
        "def make():\n  total = torch.zeros(3)\n  return lambda x: total.add_(x)\nadd = make()",
        "add(out[0])",
        "add(0)",
    ),
    "generator": (
        "def sums():\n  total = 0\n  while True: yield (total := total + out[0])\ng = sums()",
        "next(g)",
        "next(g)",
    ),
    "class attribute": ("class Bank: total = torch.zeros(3)", "Bank.total += out[0]", "Bank.total"),
    "keys that are objects": (
        "d = {key: 0 for key in (model.bias, id(model))}",
        "for n, k in enumerate(d): d[k] += n + out",
        "[*d.values()]",
    ),
    "attribute of an optimizer": ("optimizer.slow = 0", "optimizer.slow += out", "optimizer.slow"),
    "pseudo-labels": ("data = TensorDataset(torch.zeros(9, 3))", "data.tensors[0][step] = out[0]", "data.tensors"),
    "long list": ("rows = [torch.zeros(3) for _ in range(2001)]", "rows[step] += out[0]", "rows[:9]"),
    "subclass": ("class Meta(torch.Tensor): pass", "kept = (out + 1).as_subclass(Meta)", "kept.tolist()"),
    "selection": ("", "kept = out[out > 0]", "kept"),
    "views": ("", "flat = out.clone(); row = flat[1]", "(flat.add_(1), row)"),
    "expanded": ("", "wide = out[0].clone().expand(1 << 30, 3)", "wide[-1]"),
    "array": ("ema = numpy.zeros((2, 3)); row = ema[1]", "ema += out[0].numpy()", "ema, row"),
    "large array": ("bank = numpy.zeros((1 << 20, 3))", "bank[step] = out[0].numpy()", "bank[:9]"),
    "arrays in tuples": ("seen = []", "seen.append(last := (step, ((out + 1).numpy()[0],)))", "seen, last"),
    "selected array": ("", "optimizer.kept = out.numpy()[out.numpy() > 0]", "optimizer.kept"),
    "pickle": ("", "best = pickle.dumps([out, out.repeat(9, 999)])", "pickle.loads(best)"),
    "file in memory": ("", "torch.save([out, -out], best := io.BytesIO()); best.seek(0)", "torch.load(best)"),
    "safetensors": ("", "best = safetensors.torch.save({'w': out})", "safetensors.torch.load(best)"),
    "two state_dicts": (
        "pair = [copy.deepcopy(model.state_dict()) for _ in 'ab'][:: -1 if is_replay else 1]",
        "for n, each in enumerate(pair): each['bias'].fill_(n + out.mean())",
        "[each['bias'] for each in pair]",
    ),
    "two models": (
        "pair = [copy.deepcopy(model) for _ in 'ab'][:: -1 if is_replay else 1]",
        "for n in (0, 1): pair[n].bias.data.fill_(n + out.mean())",
        "[each.bias for each in pair]",
    ),
}


@pytest.mark.parametrize("name", KEPT)
@pytest.mark.slow
def test_a_tensor_is_restored_wherever_the_script_keeps_it(name: str) -> None:
    expected, saved = execute(*KEPT[name])
    torch.testing.assert_close(execute(*KEPT[name], saved), expected)


@pytest.mark.slow
@pytest.mark.parametrize("shard", [4, 3], ids=["same shard", "other shard"])
def test_values_per_sample_are_restored_but_another_peer_keeps_its_batch(shard: int) -> None:
    setup = "batches, rows, labels, joined, center = [], collections.deque(maxlen=20), [], torch.zeros(0, 3), 0"
    update = "batches.append(out); rows.extend(out); labels += out[:, 0].tolist(); "
    update += "joined = torch.cat([joined, out]); center = center + out[0]"
    result = "[batches, [*rows], labels, joined, center], out"
    (expected, batch), saved = execute(setup, update, result, shard=4)
    found = execute(setup, update, result, saved, shard=shard)
    torch.testing.assert_close(found, (expected, batch if shard == 4 else torch.zeros(3, 3)))


@pytest.mark.slow
def test_arrays_per_sample_are_restored_but_another_peer_keeps_its_batch() -> None:
    script = "joined = numpy.zeros(0)", "y = out.numpy() + 1; joined = numpy.append(joined, y)", "joined, y.shape"
    (expected, _), saved = execute(*script, shard=4)
    torch.testing.assert_close(execute(*script, saved, shard=3), (expected, (3, 3)))


@pytest.mark.slow
def test_a_large_list_with_one_array_per_sample_gets_its_length_back() -> None:
    script = "rows = []", "rows += [numpy.full(20_000, float(each[0])) for each in out]", "[each[0] for each in rows]"
    expected, saved = execute(*script, shard=4)
    assert execute(*script, saved, shard=3) == expected


def test_a_state_supplies_only_the_tensors_of_a_pickle() -> None:
    script = "", "best = pickle.dumps((min if is_replay else max, out.mean()))", "pickle.loads(best)"
    assert execute(*script, execute(*script)[1]) == (min, STEPS)


def test_a_peer_that_gets_only_the_final_state_names_what_it_lacks(capfd: pytest.CaptureFixture[str]) -> None:
    inventory = Inventory()
    inventory.shard = lambda: ShardPosition(1, 1, 4, 0)
    names = {"__name__": "__main__", "ema": torch.zeros(3), "bank": numpy.zeros(3), "data": torch.ones(3)}
    code = "own.begin(); ema += 1; bank += 1; own.restore_variables(own.read(trained, is_final=True), trained)"
    exec(code, names | {"own": inventory, "trained": Trained([])})
    assert "such as `ema`, `bank`, may be out of date" in capfd.readouterr().err


def test_a_state_scans_the_heap_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "get_objects", spy := Mock(wraps=gc.get_objects))
    Inventory().read(Trained([]))
    assert spy.call_count == 1


@pytest.mark.slow
def test_scores_by_file_name_are_restored_and_keep_the_names_of_the_new_folder() -> None:
    script = "scores = {}", "scores[f'version_{is_replay:d}/{step}.ckpt'] = out.mean()", "scores"
    found = execute(*script, execute(*script, shard=4)[1], shard=4)
    assert found == {f"version_1/{step}.ckpt": step for step in range(1, STEPS + 1)}


def test_a_view_of_the_data_is_not_overwritten_with_other_samples() -> None:
    script = "data = numpy.arange(40.0)", "x = torch.from_numpy(data[step + is_replay :][:4])", "data"
    expected, saved = execute(*script, shard=4)
    assert execute(*script, saved, shard=4).tolist() == expected.tolist()


@pytest.mark.slow
def test_datasets_are_not_copied() -> None:
    setup = "x = torch.ones(5 << 20); samples = [torch.ones(500) for _ in range(2001)]; y = numpy.ones(9999)"
    script = setup, "if step == 2: later, views = TensorDataset(x + 1), (x[::2], y[::2], x.numpy())", "out"
    expected, saved = execute(*script)
    assert len(saved) < 10_000
    assert torch.equal(execute(*script, saved), expected)


def test_the_cache_of_a_dataset_is_neither_copied_nor_reported() -> None:
    setup = "class Images: pass\ndata = Images(); data.cache = {}; loader = torch.utils.data.DataLoader(data)"
    script = setup, "data.cache[step + is_replay] = torch.ones(10_000)", "len(data.cache)"
    expected, saved = execute(*script)
    assert len(saved) < 10_000
    assert execute(*script, saved) == expected


def test_a_dataset_is_not_hashed_again_for_each_state(monkeypatch: pytest.MonkeyPatch) -> None:
    inventory, data, spies = Inventory(), torch.ones(5 << 20), []
    inventory.begin()
    inventory.read(Trained([]))
    for module, name in ((changes, "checksum"), (variables, "digest_of")):
        spies.append(Mock(wraps=getattr(module, name)))
        monkeypatch.setattr(module, name, spies[-1])
    assert "/data" in inventory.read(Trained([]))["variables"]
    assert 0 < sum(call.args[0].numel() for spy in spies for call in spy.call_args_list) < len(data) / 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "update", "name", "is_foreseen"),
    [
        ("", "graph = out.to_sparse()", "graph", True),
        ("", "raw = out.double().numpy().tobytes()", "raw", True),
        ("", "best = pickle.dumps(out[out > 0])", "best", False),
        ("kept = set()", "kept.add(out + 1)", "kept", True),
        ("kept = {}", "if is_replay: kept['best'] = out + 1", "kept['best']", False),
        ("bank = torch.zeros(5 << 20)", "bank.data[1] = 1 + out.mean()", "bank", False),
        ("best = None", "if not is_replay: best = {'model': copy.deepcopy(model.state_dict())}", "best", False),
        ("best = None", "if not is_replay: best = copy.deepcopy(model)", "best", False),
    ],
)
def test_what_is_neither_restored_nor_verified_is_named(
    setup: str, update: str, name: str, is_foreseen: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    _, saved = execute(setup, update, "0")
    assert capfd.readouterr().err.count(f"may stop with an error: `{name}`") == is_foreseen
    with pytest.raises(ClusterError, match="instead of None" if "None" in setup else "register_state") as error:
        execute(setup, update, "0", saved)
    assert f"can't restore `{name}" in str(error.value)
    execute(setup, update, "0", saved, accepts_changes=True)
    assert f"can't restore `{name}" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("model.bias.requires_grad = False", "`requires_grad` in optimizer 0"),
        ("dropout.p = 0.1", "`dropout`"),
        ("criterion = torch.nn.L1Loss()", "`criterion`"),
    ],
)
def test_a_setup_from_another_branch_is_refused(change: str, name: str) -> None:
    script = "dropout, criterion = torch.nn.Dropout(), torch.nn.MSELoss()", f"if step == 3 and out.any(): {change}", "0"
    with pytest.raises(ClusterError, match=f"can't restore {name} .* another branch.* with item"):
        execute(*script, execute(*script, shard=4)[1], shard=4, has_diverged=True)
    same = script[0], f"if step == 3: {change}", "0"
    assert execute(*same, execute(*same, shard=4)[1], shard=4, has_diverged=True) == 0


def test_the_queue_of_a_script_with_threads_is_left_alone(tmp_path: Path) -> None:
    (file := tmp_path / "prefetching.py").write_text("import threading")
    script = "import queue\nbatches = queue.Queue()", "is_replay and batches.put(out)", "batches.qsize()"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys.modules["__main__"], "__file__", str(file), raising=False)
        assert execute(*script, execute(*script)[1]) == STEPS


def test_a_sparse_tensor_that_the_replay_reproduces_is_accepted() -> None:
    script = "", "graph = torch.eye(step).to_sparse()", "out"
    expected, saved = execute(*script)
    assert torch.equal(execute(*script, saved), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "made"), [("kept = None", "{'sample': out + 1}"), ("", "copy.deepcopy(model.state_dict())")]
)
def test_a_replay_may_lack_a_sample_or_a_temporary_copy(setup: str, made: str) -> None:
    script = setup, f"if not is_replay: kept = {made}", "out"
    expected, saved = execute(*script)
    assert torch.equal(execute(*script, saved), expected)


@pytest.mark.slow
@pytest.mark.parametrize("shard", [0, 4])
@pytest.mark.parametrize("name", ["best", "stopper.best"])
def test_a_best_model_is_restored_although_the_replay_has_never_validated(
    name: str, shard: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_numbers, "is_user_file", lambda path: path == "<string>")
    setup = "import types; best, stopper = None, types.SimpleNamespace(best=None)"
    script = setup, f"if step == 3 and not is_replay: {name} = copy.deepcopy(model.state_dict())", name
    expected, saved = execute(*script, shard=shard)
    torch.testing.assert_close(execute(*script, saved, shard=shard), expected)


def test_a_changed_script_keeps_its_new_options_and_sizes() -> None:
    script = (
        "option = torch.tensor(is_replay); history = torch.zeros(9 + is_replay)",
        "history[step] = out.mean()",
        "option, history",
    )
    option, history = execute(*script, execute(*script)[1], accepts_changes=True)
    assert option
    assert history.tolist() == [*range(9), 0]


class Holder:
    def __init__(self, state: Any) -> None:
        self.state = state

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state: Any) -> None:
        self.state = state


def transfer(state: Any) -> Any:
    grapevine.register_state("holder", Holder(state))
    saved = pack_tree(Inventory().read(Trained([]))).numpy().tobytes()
    grapevine.register_state("holder", holder := Holder(None))
    (inventory := Inventory()).begin_replay()
    inventory.restore_models(unpack_tree(saved), Trained([]))
    return holder.state


def test_a_registered_object_gets_its_state_with_the_same_types() -> None:
    state = {
        (1, "a"): [
            numpy.arange(6).reshape(2, 3).T,
            numpy.zeros(0),
            numpy.float32(0.1),
            b"\xff",
            {3},
            1 << 100,
            float("inf"),
        ],
        2: (deque([None], 5), Counter("aab"), defaultdict(list, a=[True]), nn.BatchNorm1d(1).state_dict()),
    }
    assert repr(transfer(state)) == repr(state)


def test_a_registered_state_that_cannot_be_saved_is_reported_at_once(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(ClusterError, match="can't restore the registered object 'holder'"):
        transfer({"guard": threading.Lock()})
    assert "'holder' can't be saved (Unsupported: an object of the type lock)" in capfd.readouterr().err


def test_only_an_object_with_both_methods_can_be_registered() -> None:
    with pytest.raises(TypeError, match=r"can't register 'pool': list has no method state_dict\(\)"):
        grapevine.register_state("pool", [])


@pytest.mark.slow
def test_scans_are_safe_while_another_thread_builds_tuples_and_changes_containers() -> None:
    is_done, errors, shared = threading.Event(), [], dict[int, Any]()

    def build() -> None:
        try:
            while not is_done.is_set():
                tuple(shared.setdefault(each, [each]) for each in range(500))
                shared.clear()
        except SystemError as error:
            errors.append(error)

    interval, ballast = sys.getswitchinterval(), [[each] for each in range(30_000)]
    sys.setswitchinterval(1e-5)
    (thread := threading.Thread(target=build)).start()
    try:
        for _ in range(10):
            instances_of(nn.Module)
            referred_instances_of(torch.Generator)
            references.walk(lambda each: each.value is shared)
    finally:
        is_done.set()
        thread.join()
        sys.setswitchinterval(interval)
        ballast.clear()
    assert not errors


@pytest.mark.slow
@pytest.mark.parametrize("collected", ["[out + k for k in used]", "{k: out + k for k in used}"])
def test_values_for_the_placeholder_gradients_of_unused_parameters_are_removed(collected: str) -> None:
    script = "", f"used = (1, 2) if out.any() else (0, 1, 2); norms = {collected}", "str(norms)"
    expected, saved = execute(*script)
    assert execute(*script, saved) == expected
