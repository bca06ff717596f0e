"""Tests plug-in algorithms and topologies in all commands, their error messages, and that only the local user can load them."""

import inspect
import json
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from grapevine.algorithms import Algorithm, GossipAlgorithm
from grapevine.assembly import algorithm_class
from grapevine.assembly.parts import make_schedule
from grapevine.assembly.plug_ins import load_topology
from grapevine.compare.cells import Cell, CellResult, save
from grapevine.compare.run import open_folder
from grapevine.launch.slots.start import Place, SlotSearch, take_slot
from grapevine.options.config import SCRIPT, validated
from grapevine.options.methods import METHODS
from grapevine.options.plug_ins import check_named_locally
from grapevine.security.keyring import new_keyring
from grapevine.system.exit_codes import ConfigError
from grapevine_topology import Schedule
from tests.conftest import Grapevine
from tests.daemon.rig import PATIENT
from tests.daemon.rig import config as peer_config
from tests.launch.test_join import answer
from tests.ports import free_address
from tests.scripts.gossip.runs import QUIET, TRAIN, check_same_model, run_local
from tests.scripts.machines import Start, machines
from tests.sim.test_agreement import run_both

GUIDE = (Path(__file__).parents[2] / "docs/guides/plug-ins.md").read_text()
BOTH = ("--algorithm", "mine:Periodic", "--topology", "mine:Path")
SIMULATE = ("simulate", "--peers", "4", "--max-rounds", "5")
HEADER = "from grapevine.algorithms import *\nfrom grapevine.topology import *\nopen('imported', 'w').close()\n"


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Start]:
    with machines(tmp_path) as start:
        yield start


@pytest.fixture(autouse=True)
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Write the classes of the guide to mine.py in the current folder. Importing it creates the file `imported`."""
    path = tmp_path / "mine.py"
    path.write_text(HEADER + "".join(re.findall(r"```python\n(.+?)```", GUIDE, re.DOTALL)))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield path
    forget_module()


def forget_module() -> None:
    sys.modules.pop("mine", None)
    algorithm_class._load.cache_clear()
    load_topology.cache_clear()


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        BOTH,
        (*BOTH, "--wire-dtype", "int8", "--local-steps", "2"),
        ("--topology", "mine:EvenOdd"),
        ("--algorithm", "mine:Measured"),
    ],
)
def test_the_classes_of_the_guide_train(grapevine: Grapevine, words: tuple[str, ...]) -> None:
    done = grapevine(*SIMULATE, *words)
    assert done.code == 0, done.err
    assert Path("imported").exists()


@pytest.mark.slow
@pytest.mark.parametrize("base", [Algorithm, GossipAlgorithm, Schedule])
def test_the_examples_in_docstrings_train(grapevine: Grapevine, module: Path, base: type) -> None:
    code = textwrap.dedent(str(inspect.getdoc(base)).partition("::\n")[2])
    module.write_text(HEADER + re.sub(r"class \w+", "class Mine", code))
    done = grapevine(*SIMULATE, "--algorithm", "mine:Mine")
    assert done.code == 0, done.err


@pytest.mark.slow
def test_plan_shows_plug_in_topologies(grapevine: Grapevine) -> None:
    static, varying = (
        json.loads(grapevine("plan", "--json", "--peers", "3", "--topology", name).out)
        for name in ("mine:Path", "mine:EvenOdd")
    )
    assert static["spectral_gap"] == pytest.approx(0.4)
    assert varying["rounds"] == [[[0, 1, 0.5]], [[1, 2, 0.5]]]
    assert varying["rounds_to_consensus"] is None


@pytest.mark.parametrize("algorithm", [None, *METHODS])
def test_edge_weights_are_used_or_rejected(algorithm: str | None) -> None:
    Path("edges.json").write_text("[[0, 1, 0.1]]")
    config = validated({"topology": "edges.json", "peers": 2, **({"algorithm": algorithm} if algorithm else {})})
    if algorithm in (None, "dpsgd", "choco-sgd", "qg-dsgdm", "gradient-tracking", "al-dsgd"):
        assert make_schedule(config).plan(0, 0).weights == (0.1,)
    else:
        with pytest.raises(ConfigError, match="can't use the edge weights"):
            make_schedule(config)


@pytest.mark.slow
@pytest.mark.processes
def test_a_comparison_names_the_algorithms_without_edge_weights(grapevine: Grapevine) -> None:
    words = (
        "compare",
        "--simulate",
        *SIMULATE[1:],
        "--task=timing",
        "--seeds=1",
        "--closings=barrier",
        "--topology=mine:Path",
    )
    assert "matcha can't use the edge weights" in grapevine(*words, "--algorithms=shared-batch,matcha").err
    done = grapevine(*words, "--algorithms=mine:Periodic,matcha")
    assert done.code == 0, done.err
    assert re.findall(r"(\w+) can't use edge weights", done.out) == ["matcha"]
    (graph,) = Path("comparison").glob("*/graph-*.json")
    assert json.loads(graph.read_text()) == [[0, 1], [1, 2], [2, 3]]


def test_a_topology_file_may_be_named_like_a_class(grapevine: Grapevine) -> None:
    Path("mine:Path").write_text("[[0, 1], [0, 2], [0, 3]]")
    assert json.loads(grapevine("plan", "--json", "--topology", "mine:Path").out)["num_peers"] == 4
    config = validated({"topology": "mine:Path", "peers": 4})
    assert config.algorithm == "dpsgd"
    assert make_schedule(config).links(0, 0) == (1, 2, 3)
    check_named_locally({"topology": "mine:Path"}, {})
    with pytest.raises(ConfigError, match="add --algorithm"):
        check_named_locally({"algorithm": "mine:Path"}, {})
    assert not Path("imported").exists()


def test_a_file_does_not_hide_an_algorithm_from_join(grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("mine:Periodic").touch()
    search = AsyncMock()
    monkeypatch.setattr(SlotSearch, "run", search)
    done = grapevine("join", free_address(), *BOTH)
    assert done.code == 0, done.err
    assert search.call_args.args[0]["algorithm"] == "mine:Periodic"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "value", "old", "new"),
    [
        ("topology", "edges.json", "0.4", "0.25"),
        ("topology", "mine:Path", "0.4", "0.25"),
        ("topology", "mine:EvenOdd", "in (0, 1)", "in (0, 1, 1)"),
        ("task", "mine:Mine", "'old'", "'newer'"),
    ],
)
def test_a_comparison_does_not_resume_after_an_edit(module: Path, option: str, value: str, old: str, new: str) -> None:
    task = "from grapevine.training.tasks.digits import DigitsMLP\nclass Mine(DigitsMLP): name = 'old'"
    module.write_text(module.read_text() + task)
    edges, out = Path("edges.json"), Path("out")
    edges.write_text("[[0, 1, 0.4], [1, 2, 0.4]]")
    base = validated({"peers": 3, option: value})
    cell = Cell("none", "dpsgd", "barrier", 0)
    open_folder(out, base, simulated=True, resume=False, cells=[cell])
    save(CellResult(cell, {}, {}), out)
    open_folder(out, base, simulated=True, resume=True, cells=[cell])

    for file in (module, edges):
        file.write_text(file.read_text().replace(old, new))
    forget_module()
    open_folder(out, base, simulated=True, resume=True, cells=[])  # must keep the fingerprints of other runs
    with pytest.raises(ConfigError, match=f"{option} {value} has changed"):
        open_folder(out, base, simulated=True, resume=True, cells=[cell])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.nightly
def test_a_real_comparison_keeps_its_baseline_after_an_edit(grapevine: Grapevine, module: Path) -> None:
    words = ("compare", "--peers=2", "--max-rounds=5", "--seeds=1", "--closings=barrier", "--resume")
    plug_ins = ("--algorithms=mine:Periodic,matcha", "--topology=mine:Path")
    done = grapevine(*words, *plug_ins)
    assert done.code == 0, done.err
    baseline, ours = sorted(Path("comparison/cells").iterdir())
    kept = baseline.read_text()
    assert json.loads(ours.read_text())["report"]["error"] is None

    module.write_text(module.read_text() + "Periodic.period = 0")
    forget_module()
    (pattern,) = re.findall(r"mine:Periodic has changed.*delete (\S+)", grapevine(*words, *plug_ins).err)
    assert list(Path().glob(pattern)) == [ours]
    ours.unlink()
    done = grapevine(*words, *plug_ins)
    assert "ZeroDivisionError" in done.out + done.err
    assert baseline.read_text() == kept


ROUND = """
class Mine(GossipAlgorithm):
    def round(self, plan):
        x, others = self.state.params, plan.neighbors
        done = yield Accumulate()
        {}
        return Update(done)
"""


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("self.state.params = x / 2", "does not update the model"),
        ("yield from gossip_round(self, plan)", r"only once.*mine.py, line \d+"),
        ("for _ in 'ab': yield from mix_with_neighbors(self, plan, done)", "needs phase=1"),
        ("yield Exchange.swap(range(4), x)", "only with plan.neighbors"),
        ("yield Exchange.swap(others, x.half())", "can't send a torch.float16"),
        ("yield Exchange.swap(others, x[None])", "flat, contiguous"),
        ("yield Exchange.swap(others, x[::2])", "flat, contiguous"),
        ("yield Exchange.swap(others, x[plan.peer :])", "elements instead of"),
        ("yield Exchange.swap(others, x)", "bf16 has no effect"),
        ("return Update(x)", "Update.accumulated must be"),
        ("return Update(done, Inbox({}))", "Update.lost must be"),
    ],
)
@pytest.mark.slow
def test_a_mistake_in_a_round_is_explained(grapevine: Grapevine, module: Path, line: str, message: str) -> None:
    module.write_text(HEADER + ROUND.format(line))
    done = grapevine(*SIMULATE, "--algorithm", "mine:Mine", "--wire-dtype", "bf16")
    assert done.code == 2, done.err
    assert re.search(message, done.err), done.err


TWO_EXCHANGES = """
class Mine(Algorithm):
    def round(self, plan):
        x = self.state.params
        done, first = yield from accumulate_during(Exchange.swap(plan.neighbors, x))
        local_step(self, plan, done)
        second = yield Exchange.swap(plan.neighbors, x, phase=1)
        for j in sorted(second.vectors):
            x += second.vectors[j].sub_(first.vectors[j])
        return Update(done, second.lost, len(second.vectors))
"""


@pytest.mark.slow
async def test_a_plug_in_may_keep_and_modify_received_vectors(module: Path) -> None:
    module.write_text(HEADER + TWO_EXCHANGES)  # noqa: ASYNC240
    await run_both(peer_config(algorithm="mine:Mine", closing="barrier", max_rounds=3, preset=PATIENT))


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("--algorithm lab/mine.py:Periodic", "", "is not module:Class"),
        ("--algorithm absent:Periodic", "", "there is no module 'absent'"),
        ("--algorithm mine:Periodik", "", "no class 'Periodik'.*Periodic"),
        ("--algorithm mine:Periodic", "import absent", r"on import: ModuleNotFoundError.*mine.py, line \d+"),
        ("--algorithm mine:Periodic", "def", r"SyntaxError.*mine.py, line \d+"),
        ("--algorithm mine:Periodic", "raise SystemExit", "on import: SystemExit"),
        ("--algorithm mine:Path", "", "subclass of grapevine.algorithms.Algorithm"),
        ("--algorithm mine:Algorithm", "", "must implement round"),
        ("--algorithm mine:Matcha", "from grapevine.gossip.algorithms.matcha import Matcha", "extends matcha"),
        ("--algorithm mine:Periodic --topology mine:EvenOdd", "", "set supports_varying_topology"),
        ("--algorithm mine:Periodic --local-steps 2", "Periodic.plain_sgd = True", "gradient of every step"),
        ("--algorithm matcha --topology mine:EvenOdd", "", "matcha needs a fixed graph"),
        ("--algorithm shared-batch --topology mine:Path", "", "--topology: shared-batch"),
        ("--topology mine:OneWayRing", "", "is directed, but dpsgd needs symmetric mixing"),
        ("--algorithm mine:Periodic --topology mine:OneWayRing", "", "supports_directed_topology = True"),
        (
            "--algorithm mine:Periodic --topology mine:OneWayRing",
            "Periodic.supports_directed_topology = True",
            "helpers need an undirected",
        ),
        ("--topology mine:Path", "Path.directed = True", "add a path from peer 1 to peer 0"),
        ("--algorithm mine:Periodic --algorithm-option perod=2", "", "no option 'perod'.*period"),
        (
            "--algorithm mine:Periodic --algorithm-option period=0",
            "",
            "'0' for period .rounds.*greater than or equal to 1",
        ),
        (
            "--algorithm mine:Periodic --algorithm-option period",
            "",
            "--algorithm-option: write each option as NAME=VALUE",
        ),
        ("--algorithm dpsgd --algorithm-option period=2", "", "dpsgd is built in"),
        ("--topology ring --topology-option size=2", "", "ring is built in"),
        ("--topology mine:Path --topology-option size=2", "", "mine:Path has no option 'size'"),
        ("--topology mine:Periodic", "", "subclass of grapevine.topology.Topology"),
        ("--topology mine:Topology", "", "must implement the classmethod make_edges"),
        ("--topology mine:Path", "Path.make_edges = classmethod(lambda *_: 1 / 0)", "for 4 peers: ZeroDivisionError"),
        ("--topology mine:Path", "Path.make_edges = lambda self, n, seed: []", "with @classmethod"),
        *(
            ("--algorithm mine:Bad", f"class Bad(Periodic):\n    {body}", message)
            for body, message in [
                ("rate: float = option()", "add --algorithm-option rate=VALUE"),
                ("rate = option(None)", "needs a type annotation"),
                ("rate = option(0, gt=0)", "invalid default 0"),
                ("mixing = option(0.5)", "hides the option"),
                ("plain_sgd = option(False)", "the base class uses this name"),
                ("sent_total = GaugeMetric('')", "Prometheus reserves"),
                ("m = GaugeMetric('')\n    def round(self, plan): self.m = 1", "call its set"),
                ("m = CounterMetric('')\n    def round(self, plan): self.m.inc(-1)", "can't increase by -1"),
                ("has_rounds = False", "only built-in algorithms"),
                ("wire_dtypes = 'fp32'", "use a tuple"),
                ("saved_attributes = ('m',)", "must set 'm'"),
                ("def __init__(self, state): pass", "must call super"),
                ("def make_schedule(options): pass", "must return a Schedule"),
                ("def round(self, plan): pass", "must be a generator"),
                ("def round(self, plan): yield Accumulate", "must yield effects"),
                ("def round(self, plan): yield Accumulate()", "must return an Update"),
                ("period = 0", r"in round 0: ZeroDivisionError.*mine.py, line \d+"),
            ]
        ),
    ],
)
@pytest.mark.slow
def test_a_mistake_is_explained(grapevine: Grapevine, module: Path, words: str, code: str, message: str) -> None:
    module.write_text(module.read_text() + code)
    done = grapevine(*SIMULATE, "--task", "timing", *words.split())
    assert done.code == 2, done.err
    assert re.search(message, done.err), done.err


def test_a_script_cannot_use_a_plug_in_that_needs_gradients(module: Path) -> None:
    module.write_text(module.read_text() + "Periodic.plain_sgd = True")
    with pytest.raises(ConfigError, match="a script steps its own optimizer"):
        make_schedule(validated({"task": SCRIPT, "algorithm": "mine:Periodic"}))


@pytest.mark.slow
def test_checking_the_options_of_a_script_does_not_import_torch() -> None:
    code = (
        "import sys; from grapevine.options.scripts import read_options;"
        "read_options({'algorithm': 'mine:Periodic', 'topology': 'mine:Path', 'algorithm_options': {'period': 2}})"
        ".request(['127.0.0.1:0'], total=2);"
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("task", ["digits", SCRIPT])
@pytest.mark.parametrize("option", ["algorithm", "topology"])
@pytest.mark.parametrize("local", [None, "mine:Other"])
def test_a_peer_cannot_choose_a_plug_in(task: str, option: str, local: str | None) -> None:
    address = free_address()
    invitation = answer(new_keyring(), task=task, **{option: "mine:Theirs"})
    invitation.invitation.addresses[:] = [address, "", ""]
    with pytest.raises(ConfigError, match=f"add --{option} mine:Theirs"):
        take_slot(
            address, invitation, set(), {option: local} if local else {}, Place(address) if task == SCRIPT else None
        )
    assert not Path("imported").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_only_commands_that_name_a_plug_in_import_it(machine: Start, grapevine: Grapevine) -> None:
    addresses = [free_address() for _ in range(3)]
    options = [
        "--peers",
        "3",
        "--min-peers",
        "2",
        "--chunk-seconds",
        "0.01",
        *(f"--address={each}" for each in addresses),
    ]
    peers = [machine("grapevine", "peer", *BOTH, *options, "--peer", str(peer)) for peer in (0, 1)]
    for peer in peers:
        peer.wait_for("peers are ready")
    Path("imported").unlink()

    for words in (["status"], ["top", "--once"], ["export", "--save", "model.safetensors"], ["invite"]):
        done = grapevine(*words, addresses[0])
        assert done.code == 0, done.err
    assert " ".join(BOTH) in done.out
    assert " ".join(BOTH) in machine("grapevine", "join", addresses[0]).finish(2)
    assert not Path("imported").exists()

    machine("grapevine", "join", addresses[0], *BOTH).wait_for("all 3 peers are ready")
    assert Path("imported").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_checkpoint_does_not_load_its_plug_ins(machine: Start) -> None:
    up = ("grapevine", "up", "--peers", "2", "--checkpoint", "saved", "--save", "none")
    machine(*up, *BOTH, "--max-rounds", "5").finish()
    Path("imported").unlink()
    machine("grapevine", "export", "saved", "--save", "model.safetensors").finish()
    machine(*up, "--algorithm", "dpsgd", "--max-rounds", "10").finish()
    assert not Path("imported").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_script_trains_with_plug_ins(machine: Start, tmp_path: Path) -> None:
    check_same_model(run_local(machine, tmp_path, 2, " ".join(BOTH)))


@pytest.mark.slow
@pytest.mark.processes
def test_a_script_stops_if_its_plug_in_fails(machine: Start, module: Path) -> None:
    module.write_text(module.read_text() + "Periodic.period = 0")
    output = machine("run", *QUIET, "--local", "2", *BOTH, TRAIN).finish(2)
    assert "mine:Periodic failed in round 0: ZeroDivisionError" in output


LOOP = """
import sys, torch, grapevine
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
options = {"closing": "barrier", "algorithm_options": {"period": 3}}
with grapevine.join(model, optimizer, sys.argv[1], peers=2, algorithm="mine:Loud", topology="mine:Path", **options):
    for x in torch.utils.data.DataLoader(torch.ones(40, 2), 2):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
"""
LOUD = """
class Loud(Periodic):
    def round(self, plan):
        print("weights", plan.weights, "period", self.period, flush=True)
        return super().round(plan)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_loop_joins_with_a_plug_in_that_prints(machine: Start, module: Path) -> None:
    module.write_text(module.read_text() + LOUD)
    Path("loop.py").write_text(LOOP)
    address = free_address()
    for loop in [machine("loop.py", address) for _ in range(2)]:
        assert "weights (0.4,) period 3" in loop.finish()
