"""Tests the parts of `grapevine.Gossip` that need neither a daemon nor a second process."""

import math
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.optim import lr_scheduler

from grapevine import ClusterError, Gossip
from grapevine.checkpoints.checkpoints import CheckpointFolder, adopt_checkpoints, files_of
from grapevine.checkpoints.snapshot import pack_tree
from grapevine.checkpoints.state_files import move_to_file
from grapevine.members.loop_progress import LoopProgress, batch_sizes
from grapevine.options.request import ClusterRequest
from grapevine.scripts.gossip.hooks.saved_state import Received
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.api.leader import Leader, SiteParts
from grapevine.sites.api.loss_scales import LossScales
from grapevine.sites.api.observations import FirstBatches, Losses
from grapevine.sites.api.optimizer_states import OptimizerStates
from grapevine.sites.api.position import Position
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.schedule import Schedule
from grapevine.sites.api.step_hooks import StepHooks
from grapevine.sites.channel.gossip import FrozenWeight, MixedModel, PhaseModel, SiteFacts, SiteStanding, StepsReport
from grapevine.sites.core.daemon_connection import Outdated
from grapevine.sites.core.saved_state import IN_VECTOR_ORDER
from grapevine.sites.core.transfers import Transfers
from grapevine.sites.daemon.frozen_copy import differing
from grapevine.sites.daemon.site_daemon import request_of_join
from grapevine.sites.protocol.site_standing import batch_weight, has_same_batches, highest_step
from tests.sites.api.groups import X, loss_of, network, train_on


def sgd() -> torch.optim.SGD:
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)], 1.0)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"step": -1}, "step must be"),
        ({"batch_size": 0.5}, "batch_size must be"),
        ({"weight": math.nan}, "weight must be"),
        ({"model": [nn.Linear(1, 1)]}, "nn.ModuleList"),
        ({"optimizer": []}, "optimizer must be"),
        ({"optimizer": sgd()}, "parameters that the model lacks"),
        ({"unfreezes": nn.Linear(1, 1)}, "unfreezes must be"),
        ({"scheduler": object()}, "last_epoch"),
    ],
)
def test_an_invalid_argument_is_refused_before_a_daemon_starts(options: dict[str, Any], message: str) -> None:
    valid: dict[str, Any] = {
        "model": (model := network()),
        "optimizer": torch.optim.SGD(model.parameters()),
        "address": "nowhere",
    }
    with pytest.raises(ClusterError, match=message), Gossip(**valid | options):
        pass


def test_a_config_file_replaces_the_default_algorithm(tmp_path: Path) -> None:
    (path := tmp_path / "run.toml").write_text('algorithm = "matcha"\n')
    found = [request_of_join(["127.0.0.1:1"], file, {"peers": 4}, "Gossip") for file in (None, str(path))]
    assert [each.options["algorithm"] for each in found] == ["dpsgd", "matcha"]


@pytest.mark.parametrize(
    ("is_late", "is_scheduled", "of_run", "step", "scheduled"),
    [
        (False, False, 0, 1, 0),
        (False, False, 99, 10, 9),
        (True, False, 5, 5, 4),
        (True, True, 5, 5, 5),
        (True, True, 99, 9, 9),
    ],
)
def test_a_jump_leaves_to_the_script_what_it_has_not_done_yet(
    is_late: bool, is_scheduled: bool, of_run: int, step: int, scheduled: int
) -> None:
    scheduler = lr_scheduler.ExponentialLR(optimizer := sgd(), 0.5)
    (position := Position(0, Schedule([scheduler]))).set_total(10)
    optimizer.step()
    position.count_step()
    if is_scheduled:
        scheduler.step()
    position.follow(MixedModel(standing=SiteStanding(of_run)), is_late=is_late)
    assert (position.step, scheduler.last_epoch) == (step, scheduled)


def test_a_site_joins_again_if_a_newer_state_arrives_while_it_joins() -> None:
    def receive(*, waits: bool = True) -> Any:
        """Reply as a daemon whose first peer gives way before its first reply."""
        if isinstance(reply := next(replies), Outdated):
            raise reply
        return reply

    replies = iter([Outdated("peer 1 has a newer state"), MixedModel(position=7)])
    replica = Replica(model := network(), [torch.optim.SGD(model.parameters())])
    daemon, states = Mock(receive=receive), OptimizerStates(replica, Ranks(), Transfers())
    parts = SiteParts(replica, Transfers(), states, Losses(Ranks(), 1))
    leader = Leader(daemon, ClusterRequest([], {"algorithm": "dpsgd"}), parts, SiteFacts(ranks=1))
    leader.steps = 3  # as inside a loop
    leader.begin(3)

    sent = [each.args[0] for each in daemon.send.call_args_list]
    assert [each.steps for each in sent if isinstance(each, PhaseModel)] == [3, 0]
    assert [each.steps for each in sent if isinstance(each, StepsReport)] == [0, 0]  # these get the saved optimizers
    assert leader.steps == 7


class Calling(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


def test_a_step_ends_once_when_all_optimizers_have_run() -> None:
    events: list[object] = []
    first, second = (
        torch.optim.SGD([torch.zeros(1, requires_grad=True)], fused=True),
        Calling([torch.zeros(1, requires_grad=True)]),
    )
    calls = lambda _, n: events.append(n), lambda: None, lambda: events.append("end"), lambda _: False
    hooks = StepHooks([first, second], *calls)
    second.step()
    second.step(lambda: events.append("closure"))
    vars(first)["found_inf"] = torch.ones(1)
    first.step()
    del vars(first)["found_inf"]
    first.step()
    hooks.close()
    first.step()
    assert events == [1, "closure", 1, 0, "end"]


def test_the_first_batch_is_measured_at_the_outermost_module_that_is_called() -> None:
    def measure(call: Any, *batches: torch.Tensor) -> FirstBatches:
        first = FirstBatches(model)
        with torch.no_grad():
            model(X[:50])
        for each in batches:
            call(each)
        first.close()
        model(X[:50])
        return first

    model: Any = network()
    of_model, of_child = measure(model, X[:4], X[4:6]), measure(lambda x: model[2](model[0](x)), X[:3])
    assert (of_model.end_step(), of_child.end_step()) == (6, 3)


@pytest.mark.parametrize(
    ("events", "losses", "are_exact"),
    [
        ("1 3 step next 5 step next", [2.0, 5.0], True),
        ("step 1 next step", [1.0], False),
        ("1 step 3 next", [1.0], False),
    ],
)
def test_a_loss_is_evidence_only_if_it_precedes_its_step(events: str, losses: list[float], are_exact: bool) -> None:
    found = Losses(Ranks(), 3)
    for each in events.split():
        found.add(
            torch.tensor(float(each))
        ) if each.isdigit() else found.end_step() if each == "step" else found.end_iteration()
    assert (found.of_last_steps(2), found.are_exact) == (losses, are_exact)


def test_a_step_that_only_applies_a_missed_mean_needs_no_loss() -> None:
    found = Losses(Ranks(), 3)
    for loss, has_batch in ((1.0, True), (None, False), (1.0, False), (5.0, True)):
        if loss is not None:
            found.add(loss)
        found.end_step(has_batch=has_batch)
        found.end_iteration()
    assert (found.of_last_steps(2), found.are_exact) == ([1.0, 5.0], True)


def _adam_states() -> tuple[nn.Module, list[dict[str, Any]]]:
    train_on(model := network(), optimizer := torch.optim.Adam(model.parameters()), torch.arange(8))
    return network(), [*optimizer.state.values()]


@pytest.mark.parametrize("fault", ["", "nan", "count", "class"])
def test_an_optimizer_state_is_loaded_whole_or_not_at_all(fault: str, capfd: pytest.CaptureFixture[str]) -> None:
    model, states = _adam_states()
    states[-1]["exp_avg"][0] += math.nan if fault == "nan" else 0
    tree = {IN_VECTOR_ORDER: states[fault == "count" :], "classes": ["SGD" if fault == "class" else "Adam"]}
    optimizer = torch.optim.Adam(reversed([*model.bfloat16().parameters()]))

    OptimizerStates(Replica(model, [optimizer]), Ranks(), Transfers()).load(move_to_file(pack_tree(tree))[0])

    assert ("could not be restored" in capfd.readouterr().err) == bool(fault) == (not optimizer.state)
    for parameter, state in zip(model.parameters(), [] if fault else states, strict=False):
        assert torch.equal(optimizer.state[parameter]["exp_avg"], state["exp_avg"].bfloat16())


def test_sites_and_unchanged_scripts_load_each_other_s_optimizer_state() -> None:
    (model, states), other = _adam_states(), network()
    gradients = Gradients(None, lambda: 1.0)  # type: ignore[arg-type]
    gradients.register(of_script := torch.optim.Adam(model.parameters()))
    optimizer, reply = (
        torch.optim.Adam(other.parameters()),
        MixedModel(state=move_to_file(pack_tree({IN_VECTOR_ORDER: states}))[0]),
    )

    Received(reply).restore(gradients, [*model.parameters()], is_in_step=False)
    (saved := gradients.state())["optimizers"][0]["tensors"] = [None] * 4
    OptimizerStates(Replica(other, [optimizer]), Ranks(), Transfers()).load(move_to_file(pack_tree(saved))[0])

    for each in (of_script, optimizer):
        torch.testing.assert_close([*each.state.values()], states)


def test_sites_count_by_their_batches_or_else_by_their_ranks() -> None:
    loops = {0: LoopProgress(ranks=1, batch_size=8), 1: LoopProgress(ranks=4, batch_size=24), 2: LoopProgress()}
    assert batch_sizes(loops) == {0: 8, 1: 24}
    assert batch_sizes(loops | {3: LoopProgress(ranks=2)}) == {0: 1, 1: 4, 3: 2}
    assert [batch_weight(8, (8, 24), is_global=each) for each in (False, True)] == [1 / 3, 0.5]


def test_only_sites_in_the_same_loop_set_the_step() -> None:
    others = [LoopProgress(steps=7), LoopProgress(steps=90, is_skipping=True), LoopProgress(steps=80, num_left=1)]
    assert highest_step(LoopProgress(steps=3), others) == 7
    for total, expected in ((20, 20), (30, 7)):  # a loop that has left early does not count
        assert highest_step(LoopProgress(), [*others, LoopProgress(steps=20, total=total, num_left=1)]) == expected


@pytest.mark.parametrize(("own", "others", "is_same"), [(5, [5, 0, 6], True), (5, [5, 6, 7], False), (0, [0], False)])
def test_one_equal_start_among_many_sites_is_no_error(own: int, others: list[int], is_same: bool) -> None:
    assert (
        has_same_batches(LoopProgress(first_sample=own), [LoopProgress(first_sample=each) for each in others])
        == is_same
    )


def test_frozen_weights_under_another_wrapper_are_paired_by_position() -> None:
    own = [FrozenWeight(f"Plain.{name} [2] torch.float32", value, 8) for name, value in (("a", 1), ("b", 2))]
    other = [FrozenWeight(f"Module.net.{name} [2] torch.float32", value, 8) for name, value in (("a", 1), ("b", 3))]
    assert (differing(own, other), differing(own, other[1:]), differing(own, other[::-1])) == ([(1, 1)], [], [])


@pytest.mark.parametrize(
    ("owners", "is_running", "is_adopted"), [([1], False, True), ([1], True, False), ([1, 2], False, False)]
)
def test_a_host_keeps_its_checkpoints_under_a_new_id(
    owners: list[int], is_running: bool, is_adopted: bool, tmp_path: Path
) -> None:
    folders = [CheckpointFolder(tmp_path, each) for each in owners]
    for folder in folders:
        folder.write(torch.zeros(8, dtype=torch.uint8), 5)
        if not is_running:
            folder.close()

    adopt_checkpoints(tmp_path, 0)

    assert [len(files_of(tmp_path, each)) for each in (0, 1)] == [is_adopted, not is_adopted]
    if is_running:
        folders[0].close()


def test_batches_that_a_scaler_skips_do_not_inflate_the_batch_size() -> None:
    batches, sizes = FirstBatches(model := network()), []
    for num_passes in (4, 2, 1, 1, 1):
        for _ in range(num_passes):
            model(X[:8])
        sizes.append(batches.end_step())
    assert (sizes[-1], batches.is_open) == (8, False)


def test_the_step_of_a_distributed_checkpoint_does_not_count_but_a_warm_up_does() -> None:
    steps: list[None] = []
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.0)
    is_ignored = partial(Replica(model, [optimizer]).is_initializing, Ranks())
    StepHooks([optimizer], lambda *_: None, lambda: None, lambda: steps.append(None), is_ignored)
    get_optimizer_state_dict(model, optimizer)
    assert not steps
    train_on(model, optimizer, torch.arange(8))
    assert len(steps) == 1


def test_the_moments_of_a_scalar_follow_their_parameter() -> None:
    model = nn.ParameterList([torch.ones((), dtype=torch.float64)])
    state = {"step": torch.tensor(3.0), "exp_avg": torch.tensor(0.5), "exp_avg_sq": torch.tensor(0.25)}
    optimizer = torch.optim.Adam(model.parameters())
    states = OptimizerStates(Replica(model, [optimizer]), Ranks(), Transfers())
    states.load(move_to_file(pack_tree({IN_VECTOR_ORDER: [state]}))[0])
    loaded = [(float(each), each.dtype) for each in optimizer.state[model[0]].values()]
    assert loaded == [(3.0, torch.float32), (0.5, torch.float64), (0.25, torch.float64)]


@pytest.mark.slow
@pytest.mark.parametrize("fused", [False, True])
def test_the_ring_refuses_a_scaler_that_the_optimizer_does_not_use(fused: bool) -> None:
    model, scaler = nn.Linear(2, 1), torch.GradScaler("cpu")
    optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
    torch.autograd.backward(scaler.scale(model(torch.ones(2)).sum()))
    scales = LossScales()
    optimizer.register_step_pre_hook(lambda *_: scales.check(optimizer))

    scaler.step(optimizer)
    scaler.update()
    with pytest.raises(ClusterError, match="scaler of an earlier training"):
        optimizer.step()


@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}], ids=str)
def test_a_backbone_that_another_optimizer_trains_is_noticed(options: dict[str, Any]) -> None:
    backbone, _, head = (model := network()).children()
    backbone.requires_grad_(False)
    replica = Replica(model, [torch.optim.SGD(head.parameters())])
    backbone.requires_grad_(True)
    for _ in range(2):  # gradients alone, as for a saliency map, change nothing
        torch.autograd.backward(loss_of(model, torch.arange(8)))
        assert not replica.left_frozen.changed()
    torch.optim.Adam(backbone.parameters(), **options).step()
    assert replica.left_frozen.changed() == "0.weight"
