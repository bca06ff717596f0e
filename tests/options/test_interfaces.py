"""Each option is declared once, and each interface takes exactly the options whose declarations name it."""

from pathlib import Path

import pytest
from typer.main import get_command

from grapevine.cli.app import app
from grapevine.cli.fit_process import _config_of
from grapevine.cli.options import FOR_SCRIPT, default_of
from grapevine.options.config import CHOICE_OPTIONS, DECLARED, OF_REQUEST, OPTIONS, options_in, validated, why_not
from grapevine.options.interfaces import COMPARE, FIT, GOSSIP, JOIN, LOOP, PEER, RUN, SCRIPTS, SIMULATE, UP, Without
from grapevine.options.launching import Launch
from grapevine.options.scripts import read_options
from grapevine.options.sources import load
from grapevine.sites.daemon.site_daemon import request_of_join
from grapevine.system.exit_codes import ConfigError
from grapevine.tasks.launch.fit_files import Request

#: Parameters of a command's own that have the name of an option: the code that `join` may run, and what `compare` repeats.
OWN = {JOIN: {"task", "algorithm", "topology"}, COMPARE: {"scenario", "resume"}}
ADDRESSES = ["127.0.0.1:1"]


def test_no_name_is_declared_twice() -> None:
    assert sorted(DECLARED) == sorted([*OPTIONS, *OF_REQUEST, *Launch._fields])
    for name, option in CHOICE_OPTIONS.items():
        marks = {tuple(mark for mark in each.metadata if isinstance(mark, Without)) for each in option.fields.values()}
        assert len(marks) == 1, name


@pytest.mark.slow
def test_each_command_has_its_declared_options() -> None:
    commands = get_command(app).commands  # type: ignore[attr-defined]
    for command in (UP, PEER, JOIN, SIMULATE, COMPARE, RUN):
        names = {each.name for each in commands[command].params} & DECLARED.keys()
        assert names == {*options_in(command), *OWN.get(command, ())}, command


@pytest.mark.parametrize("interface", [FIT, LOOP, GOSSIP])
def test_a_call_refuses_the_options_that_it_lacks(interface: str) -> None:
    for name in OPTIONS if interface == FIT else DECLARED:
        if (reason := why_not(name, interface)) is None:
            continue
        with pytest.raises(ConfigError) as raised:
            _config_of(Request("digits", {name: 1})) if interface == FIT else request_of_join(
                ADDRESSES, None, {name: 1}, interface
            )
        assert reason in str(raised.value)


@pytest.mark.parametrize("value", [-1, 0, 2, "2", 0.5, "yes", "moon", 10**9])
@pytest.mark.slow
def test_tasks_and_scripts_agree_on_values(value: object) -> None:
    base = {"algorithm": "matcha", "checkpoint": "saved"}
    for name in sorted(validated(base).options_in_effect() & {*options_in(UP)} & {*options_in(RUN)} - base.keys()):
        try:
            expected = validated({**base, "peers": 4, name: value}).model_dump(mode="json")[name]
        except ConfigError as error:
            with pytest.raises(ConfigError) as raised:
                read_options({**base, "peers": 4, name: value})
            assert str(raised.value) == str(error)  # noqa: PT017
        else:
            if name != "mix_moments":  # it needs private data
                assert read_options({**base, "peers": 4, name: value}).given[name] == expected


def test_each_default_that_differs_is_stated() -> None:
    of_task = load({"algorithm": "dpsgd", "peers": 4}, {}).model_dump()
    of_script = validated(read_options({"algorithm": "dpsgd", "peers": 4}).request(ADDRESSES).options).model_dump()
    differing = {name for name in of_task if of_task[name] != of_script[name] and name in options_in(RUN)}
    assert differing <= {name for name in DECLARED if FOR_SCRIPT in default_of(name)}


@pytest.mark.parametrize(("address", "preset"), [("127.0.0.1:1", "local"), ("node:1", "lan")])
def test_the_addresses_select_the_preset(address: str, preset: str) -> None:
    assert load({"peers": 2, "peer": 0, "addresses": [address]}, {}, may_open=True).preset == preset
    for interface in SCRIPTS:
        assert read_options({"algorithm": "dpsgd", "peers": 2}, interface=interface).request([address]).preset == preset


@pytest.mark.parametrize(
    "line", ["whole_batches = false", "whole_batches = true", 'split = "loader"', "torchrun = false"]
)
def test_a_site_has_whole_batches_with_any_file(line: str, tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text(line)
    assert request_of_join(ADDRESSES, str(file), {"peers": 2}, GOSSIP).whole_batches


def test_a_site_all_reduces_gradients_but_shards_no_batch() -> None:
    request = request_of_join(ADDRESSES, None, {"algorithm": "ring-all-reduce", "compress": True, "peers": 2}, GOSSIP)
    assert request.sums_gradients
    assert request.compress_ratio
    with pytest.raises(ConfigError, match="can't shard a batch"):
        request_of_join(ADDRESSES, None, {"algorithm": "shared-batch"}, GOSSIP)
