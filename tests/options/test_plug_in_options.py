"""Tests how the options of plug-ins are read, converted, forwarded and compared."""

from pathlib import Path
from typing import ClassVar, Literal

import pytest

from grapevine.algorithms import GaugeMetric, GossipAlgorithm, RoundGenerator, RoundPlan, gossip_round, option
from grapevine.assembly.algorithm_class import configured_class
from grapevine.assembly.parts import handshake_options
from grapevine.cli.places import passed_on
from grapevine.cli.template import template
from grapevine.compare.cells import Cell
from grapevine.compare.run import check_cells, config_of
from grapevine.launch.slots.start import Place, take_slot
from grapevine.options.config import SCRIPT, Config, validated
from grapevine.options.scripts import read_options
from grapevine.options.sources import load
from grapevine.security.keyring import new_keyring
from grapevine.system.exit_codes import ConfigError, Fatal
from tests.launch.test_join import answer
from tests.ports import free_address

TYPED = f"{__name__}:Typed"


class Typed(GossipAlgorithm):
    period = option(4)
    rate: float | None = option(1, gt=0)
    is_lazy: ClassVar[bool] = option(False)
    label: str = option("")
    mode: Literal["fast", 2] = option("fast")
    steps: tuple[int, ...] = option(())
    norm = GaugeMetric("")

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return gossip_round(self, plan)


def typed(options: object) -> Config:
    return validated({"algorithm": TYPED, "algorithm_options": options})


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("period", "8", 8),
        ("rate", ".5", 0.5),
        ("rate", "2", 2.0),
        ("rate", "null", None),
        ("is_lazy", "True", True),
        ("label", "12", "12"),
        ("label", "[a=b; c]", "[a=b; c]"),
        ("mode", "2", 2),
        ("steps", "[1, 2]", (1, 2)),
    ],
)
def test_texts_and_python_values_get_the_declared_type(name: str, text: str, value: object) -> None:
    for config in (typed([f"{name}={text}"]), typed({name: value})):
        received = Config.model_validate_json(config.model_dump_json())
        assert repr(getattr(configured_class(received), name)) == repr(value)


@pytest.mark.parametrize(
    "word", ["period=1.5", "period=true", "rate=inf", "rate=0", "mode=x", "steps=1,2", "steps=[0.5]"]
)
def test_an_invalid_value_is_an_error(word: str) -> None:
    with pytest.raises(ConfigError, match=f"invalid value .* for {word.partition('=')[0]} of"):
        configured_class(typed([word]))


def test_options_and_metrics_are_not_state() -> None:
    assert configured_class(typed({})).supports_healing


def test_the_handshake_compares_values_and_not_spellings() -> None:
    assert handshake_options(typed({})) == handshake_options(typed("rate=1.00; is-lazy=no"))
    assert handshake_options(typed({})) != handshake_options(typed("rate=2"))


@pytest.mark.parametrize(
    ("choice", "spec", "name"),
    [("algorithm", TYPED, "period"), ("topology", "examples.gradient_push:Exponential", "fan_out")],
)
def test_a_joining_script_adopts_the_options_or_has_the_same(choice: str, spec: str, name: str) -> None:
    address, table = free_address(), f"{choice}_options"
    invitation = answer(new_keyring(), task=SCRIPT, **{choice: spec, table: f"{name}=2"})
    invitation.invitation.addresses[:] = [address, "", ""]

    def join(own: dict[str, object]) -> Config:
        return take_slot(address, invitation, set(), {choice: spec, **own}, Place(address)).config

    assert getattr(join({}), table) == (f"{name}=2",)
    join({table: [f"{name}=2.0"]})
    with pytest.raises(Fatal, match=f"has --{choice}-option {name}=2, not 3"):
        join({table: [f"{name}=3"]})


def test_sources_are_merged_by_name_without_an_import(tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text(template() + "[algorithm_options]\na = 1\nb = true\nc = 1\n")
    given = {"algorithm": "absent:Class", "algorithm_options": ["c=3"], "quarantine": False}
    assert load(given, {"GRAPEVINE_ALGORITHM_OPTIONS": "a=2"}, file).algorithm_options == ("a=2", "b=true", "c=3")
    forwarded = set(passed_on(read_options(given, file).given))
    assert forwarded >= {"--no-quarantine", *(f"--algorithm-option={each}" for each in ("a=1", "b=true", "c=3"))}


def test_a_comparison_gives_each_algorithm_its_own_options() -> None:
    cells = [Cell("none", name, "barrier", 0) for name in (TYPED, "examples.gradient_push:GradientPush", "dpsgd")]
    base = validated({"algorithm_options": {"period": 2, "min_weight": 0}})
    check_cells(cells, base)
    assert [config_of(cell, base).algorithm_options for cell in cells] == [("period=2",), ("min_weight=0",), ()]
    with pytest.raises(ConfigError, match="has the option 'period'"):
        check_cells(cells[1:], base)
