"""Tests the guarantees of the registry for every declared target and hook."""

import gc
import inspect
import os
import pickle
import shutil
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from itertools import permutations
from multiprocessing.reduction import ForkingPickler
from types import CellType, ModuleType
from typing import Any

import pytest
import torch

from grapevine.scripts.runtime import global_hooks
from grapevine.scripts.runtime.global_hooks import HOOKS, Hook, hooked
from grapevine.scripts.runtime.patch_targets import GROUPS, Targets
from grapevine.scripts.runtime.patching import (
    Method,
    calling_frame,
    patched,
    picklable_originals,
    replaced_value,
    unpatched,
)
from grapevine.scripts.system.torch_internals import CLIPPING, load_compiler
from grapevine.system.user_code import origin_of

ENTRIES = [(targets, name) for group in GROUPS for targets in group.targets for name in targets.names.split()]
#: A handler answers a call with this argument itself, so that no test calls the original.
PROBE = object()


def entries(*, are_values: bool) -> Iterator[tuple[Any, str]]:
    """Yield the owner and the name of each target that this Python has."""
    for targets, name in ENTRIES:
        if targets.are_values == are_values and (hasattr(owner := owner_of(targets), name) or are_values):
            yield owner, name


def owner_of(targets: Targets) -> Any:
    if isinstance(targets.owner, str) and not targets.owner.startswith("transformers"):  # that would take seconds
        import_module(targets.owner.partition(":")[0])
    return CLIPPING["clip_grad_norm_"] if targets.owner is CellType else targets.find_owner()


def for_each(*, are_values: bool = False) -> pytest.MarkDecorator:
    found = [each for each in entries(are_values=are_values) if each[1] != "get_batch_samples"]
    ids = [f"{getattr(owner, '__name__', 'cell')}.{name}" for owner, name in found]
    return pytest.mark.parametrize(("owner", "name"), found, ids=ids)


def stored(owner: Any, name: str) -> object:
    return owner.cell_contents if isinstance(owner, CellType) else vars(owner).get(name)


def put_back(owner: Any, name: str, value: object) -> None:
    if value is None:
        delattr(owner, name)
    else:
        setattr(owner, name, value)


def answering(answer: Callable[[Method], object], old: Method) -> Method:
    return lambda *args, **options: answer(old) if args and args[-1] is PROBE else old(*args, **options)


def adding(letter: str) -> Callable[[Method], Method]:
    return partial(answering, lambda old: letter + old(PROBE))


LAST = partial(answering, lambda _: ".")


def test_each_target_is_declared_once() -> None:
    keys = [(id(owner), name) for each in (False, True) for owner, name in entries(are_values=each)]
    assert len(set(keys)) == len(keys) >= len(ENTRIES) - 4


def test_an_undeclared_target_is_refused() -> None:
    with pytest.raises(LookupError, match="sleep"), patched(time, "sleep", LAST):
        pass


@pytest.mark.slow
@for_each()
def test_the_guarantees_of_a_patch(owner: Any, name: str) -> None:
    before, original = stored(owner, name), getattr(owner, name)
    with patched(owner, name, LAST):
        wrapper = getattr(owner, name)
        with patched(owner, name, adding("a")):
            assert getattr(owner, name) is wrapper
            assert wrapper(PROBE) == "a."
            assert unpatched(owner, name) == original
        with suppress(ValueError):  # some built-in functions have no signature
            assert inspect.signature(wrapper).parameters.keys() == inspect.signature(original).parameters.keys()
        data = b"" if isinstance(owner, CellType) else pickle.dumps(wrapper)
    assert stored(owner, name) is before
    assert not data or (pickle.loads(data) == original and b"grapevine" not in data)

    make = partial(answering, lambda _: "old")
    handler = weakref.ref(make.args[0])
    try:
        with patched(owner, name, make):
            foreign = adding("foreign ")(getattr(owner, name))
            setattr(owner, name, foreign)
        del make
        assert stored(owner, name) is foreign
        assert handler() is None
        with patched(owner, name, LAST):
            assert getattr(owner, name)(PROBE) == "."
        assert stored(owner, name) is foreign
    finally:
        put_back(owner, name, before)


@for_each(are_values=True)
def test_a_value_is_restored_unless_the_program_has_replaced_it(owner: Any, name: str) -> None:
    before = stored(owner, name)
    with replaced_value(owner, name, "own"):
        assert getattr(owner, name) == "own"
    assert stored(owner, name) is before
    try:
        with replaced_value(owner, name, "own"):
            setattr(owner, name, "foreign")
        assert getattr(owner, name) == "foreign"
    finally:
        put_back(owner, name, before)


def test_a_class_can_be_declared_before_its_import(monkeypatch: pytest.MonkeyPatch) -> None:
    module: Any = ModuleType("transformers.trainer")
    module.Trainer = type("OwnTrainer", (), {"get_batch_samples": lambda *_: "!"})
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with patched(module.Trainer, "get_batch_samples", adding("a")):
        assert module.Trainer().get_batch_samples(PROBE) == "a!"


def test_blocks_can_end_in_any_order() -> None:
    for order in permutations("abc"):
        with patched(torch, "seed", LAST):
            blocks = {letter: ExitStack() for letter in "abc"}
            for letter, block in blocks.items():
                block.enter_context(patched(torch, "seed", adding(letter)))
            for letter in order:
                blocks.pop(letter).close()
                assert vars(torch)["seed"](PROBE) == "".join(reversed(blocks)) + "."


def test_a_kept_wrapper_passes_calls_through_until_the_next_block() -> None:
    with patched(os, "listdir", lambda _: lambda: ["first"]):
        kept = os.listdir
    assert kept() == os.listdir()
    assert pickle.loads(pickle.dumps(kept)) is os.listdir
    with patched(os, "listdir", lambda _: lambda: ["second"]):
        assert kept() == ["second"]


def test_workers_can_get_a_function_that_was_imported_before_its_patch() -> None:
    functions = [shutil.rmtree, time.time]
    with picklable_originals(), patched(shutil, "rmtree", LAST), patched(time, "time", LAST):
        data = ForkingPickler.dumps(functions)
    assert pickle.loads(data) == functions


def test_a_built_in_function_does_not_become_a_method() -> None:
    with patched(torch, "tensor", LAST):
        assert type("Dataset", (), {"convert": torch.tensor})().convert(3) == 3


def test_the_features_of_a_function_of_os_stay_known() -> None:
    before = set(os.supports_follow_symlinks)
    with patched(os, "stat", LAST):
        assert os.stat in os.supports_follow_symlinks
    assert os.supports_follow_symlinks == before


def test_a_handler_finds_its_caller() -> None:
    for owner in (torch, torch.Tensor):
        with patched(owner, "equal", lambda _: lambda *_: calling_frame()):
            assert vars(owner)["equal"]() is sys._getframe()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the compiler itself
def test_the_compiler_knows_a_function_during_and_after_its_patch() -> None:
    import_module("torch._dynamo.trace_rules").get_torch_obj_rule_map.cache_clear()
    with patched(torch, "tensor", LAST):
        assert torch.compile(lambda x: x + torch.tensor(1), backend="eager", fullgraph=True)(torch.ones(1)) == 2
    assert torch.compile(lambda x: x - torch.tensor(1), backend="eager", fullgraph=True)(torch.ones(1)) == 0


def trigger_all_hooks() -> bool:
    """Run everything that has a hook. Return whether a hook has ended the forked child."""
    torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()
    global_hooks.attach_to_compiler()
    for callback in load_compiler().start_callbacks():
        if callback.__module__ == global_hooks.__name__:
            callback()
    if not (child := os.fork()):
        os._exit(0)
    return bool(os.waitpid(child, 0)[1])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("hook", HOOKS, ids=lambda hook: hook.label)
def test_a_hook_ends_with_its_block(hook: Hook) -> None:
    calls, parent, callbacks = [], os.getpid(), [*load_compiler().start_callbacks()]

    def callback(*_: object) -> None:
        calls.append(1)
        if os.getpid() != parent:
            os._exit(1)

    with hooked(hook, callback):
        assert trigger_all_hooks() or calls
    reference = weakref.ref(callback)
    del callback
    gc.collect(1)
    assert reference() is None
    assert load_compiler().start_callbacks() == callbacks


@pytest.mark.parametrize(
    ("path", "origin"),
    [
        ("/home/me/my-packages/train.py", "user"),
        ("/venv/lib/python3.13/site-packages/lightning/loop.py", "package"),
        ("/usr/lib/python3/dist-packages", "package"),
        (os.path.join(os.path.dirname(shutil.__file__), "site-packages", "a.py"), "package"),
        (shutil.__file__, "python"),
        ("<frozen os>", "python"),
        ("<stdin>", "string"),
        (global_hooks.__file__, "grapevine"),
    ],
)
def test_the_origin_of_a_file(path: str, origin: str) -> None:
    assert origin_of(path) == origin
