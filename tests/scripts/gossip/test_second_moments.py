"""Tests that neighbours average the second moments of their scripts' Adam. tests/virtual/gossip/test_moments.py tests the daemons."""

import runpy
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW, Optimizer, RMSprop

from grapevine.channel.shared_memory import remove_file, take_vector
from grapevine.options.scripts import read_options
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.sites.channel.gossip import MOMENT_PARTS
from grapevine.sites.core.gradient_mixing import complete_plan, exchanges_gradients
from grapevine.sites.core.second_moments import SecondMoments
from grapevine.sites.core.transfers import as_real
from grapevine.system.exit_codes import ConfigError
from grapevine.wire.slice_header import Span
from tests.scripts.gossip.runs import printed, run_local
from tests.scripts.gossip.test_noise import SCRIPT, OneSite
from tests.scripts.machines import Start


class Subclass(AdamW):
    pass


def sent(*kinds: Callable[..., Optimizer], is_shared: bool = False, **options: object) -> set[str]:
    """Return what a script with these optimizers sends besides its model."""
    request = read_options({"algorithm": "dpsgd", **options}).request(["127.0.0.1:1"], total=4)
    common = nn.Parameter(torch.zeros(1))
    optimizers = [kind([common if is_shared else nn.Parameter(torch.zeros(1))], 0.1) for kind in kinds]
    found = {
        "gradients": exchanges_gradients(request, optimizers, None),
        "moments": complete_plan(request, optimizers).mix_moments,
    }
    return {name for name in found if found[name]}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ""),
        ({"algorithm": "matcha", "wire_dtype": "int8", "partition": "own"}, "gradients moments"),
        ({"mixing_order": "step-first", "partition": "own"}, "moments"),
        ({"partition": "own"}, "gradients moments"),
        ({"mix_gradients": True}, "gradients"),
        ({"mix_moments": False, "partition": "own"}, "gradients"),
        ({"mix_gradients": False, "partition": "own"}, ""),
        ({"local_steps": 2, "partition": "own"}, ""),
        ({"clipped_gossip": 1, "partition": "own"}, ""),
        ({"wire_dtype": "top-k:0.1", "partition": "own"}, ""),
        ({"algorithm": "choco-sgd"}, ""),
    ],
    ids=str,
)
def test_what_adam_sends_depends_on_the_options(options: dict[str, Any], expected: str) -> None:
    assert sent(AdamW, **options) == {*expected.split()}


def test_other_adaptive_optimizers_mix_their_gradients() -> None:
    assert sent(Adam, AdamW, SGD, partition="own") == {"gradients", "moments"}
    assert not sent(SGD, partition="own")
    for other in (RMSprop, Subclass, partial(Adam, amsgrad=True)):
        assert sent(other, split="loader") == sent(Adam, other, partition="own") == {"gradients"}
    assert sent(Adam, Adam, is_shared=True, partition="own") == {"gradients"}


@pytest.mark.parametrize(
    "options",
    [
        {"mix_moments": False},
        {"mix_moments": False, "partition": "own"},
        {"mix_moments": True, "algorithm": "dpsgd"},
        {"mix_moments": True, "algorithm": "dpsgd", "partition": "own", "local_steps": 4},
    ],
    ids=str,
)
def test_the_option_selects_no_algorithm_and_is_never_ignored(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="mix-moments"):
        read_options(options)


def shared(optimizers: Sequence[Optimizer]) -> tuple[ScriptVector, SecondMoments, Tensor]:
    """Return the vectors of a script, and the daemon's view of the moments."""
    model = ScriptVector(optimizers, has_own_data=False)
    remove_file(Path(model.message.path))
    moments = SecondMoments(model)
    return model, moments, take_vector(moments.path, Span.whole(len(model.vector)).part(0, MOMENT_PARTS).size)


def flat(tensors: Iterator[Tensor]) -> Tensor:
    return torch.cat([as_real(each).flatten().float() for each in tensors])


@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}], ids=str)
def test_the_parts_cover_the_moments_of_all_parameters_without_their_bias(options: dict[str, Any]) -> None:
    """The gradients are constant, so each moment is the square of its gradient, whatever its step count and its beta."""
    torch.manual_seed(0)
    kernel = torch.ones(2, 3, 2, 2).to(memory_format=torch.channels_last)
    tensors = kernel, torch.ones(9), torch.ones(5, dtype=torch.bfloat16), torch.ones(4, dtype=torch.float64)
    parameters = [*map(nn.Parameter, (*tensors, torch.ones(3, dtype=torch.complex64), torch.ones(6)))]
    optimizers = [AdamW(parameters[:4], **options), Adam(parameters[4:5], betas=(0.5, 0.9)), SGD(parameters[5:])]
    model, moments, memory = shared(optimizers)
    gradients = [torch.rand_like(each).add_(1) for each in parameters]
    for step in range(3):
        for number, parameter in enumerate(parameters):  # the second one is unused, and the fourth begins late
            parameter.grad = None if number == 1 or (number, step) == (3, 0) else gradients[number]
        for optimizer in optimizers:
            optimizer.step()
    expected = flat(each * (number not in (1, 5)) for number, each in enumerate(gradients))
    states = [state for optimizer in optimizers for state in optimizer.state.values()]
    before, factors = [each["exp_avg_sq"].clone() for each in states], torch.ones(len(expected))
    for step in range(MOMENT_PARTS):
        start, stop, _ = Span.whole(len(model.vector)).part(step, MOMENT_PARTS)
        assert moments.write(optimizers, step) == pytest.approx(float(expected.norm()), rel=0.01)
        torch.testing.assert_close(memory, (factors * expected**2)[start:stop], rtol=0.02, atol=0)
        memory.mul_(4 / factors[start:stop])
        factors[start:stop] = 4
        moments.read()
    torch.testing.assert_close(
        [each["exp_avg_sq"] for each in states], [4 * each for each in before], rtol=1e-6, atol=0
    )
    assert parameters[1] not in optimizers[0].state


def test_a_new_optimizer_replaces_the_moments_of_an_older_one() -> None:
    weight = nn.Parameter(torch.ones(MOMENT_PARTS))
    optimizers = [Adam([weight]), Adam([weight])]
    _, moments, memory = shared(optimizers)
    assert moments.write(optimizers, 0) == memory.item() == 0
    for value, optimizer in enumerate(optimizers, 2):
        weight.grad = torch.full_like(weight, value)
        optimizer.step()
        moments.write(optimizers, 0)
        assert memory.item() == pytest.approx(value**2)


def moments_of_site(style: str, secret: int) -> list[float]:
    """Return the moments and the norms that a site of noisy_site.py could send if it trained with Adam."""
    site, found = OneSite(), list[float]()
    script = runpy.run_path(SCRIPT, {"USES_ADAM": True})

    def after_step(optimizer: Optimizer) -> None:
        _, moments, memory = shared([optimizer])
        found.extend([moments.write(site.hooks.shareable_optimizers(), len(site.models)), *memory.tolist()])

    site.after_step = after_step
    with site.hooks.active():
        script["train"](style, 0, secret)
    return found


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
@pytest.mark.parametrize("style", ["by_hand", "scaler", "hook", "wrapper", "opacus", "plain_wrapper", "post_hook"])
def test_the_moments_of_a_site_do_not_depend_on_its_raw_gradients(style: str) -> None:
    """In the last two styles, the noise comes after the update, so Adam has seen the raw gradients."""
    if style == "opacus":
        pytest.importorskip("opacus")
    first, second = (moments_of_site(style, secret) for secret in (1, 2))
    assert first == second
    assert any(first) == (style not in ("plain_wrapper", "post_hook"))


@pytest.mark.slow
def test_without_noise_the_moments_of_a_site_show_its_gradients() -> None:
    assert moments_of_site("without_noise", 1) != moments_of_site("without_noise", 2)


#: The gradients are 1 at one peer, and 2 at the other one.
TWO_SLOPES = """
import sys, torch

site, weight = int(sys.argv[1].removeprefix("site=")), torch.nn.Parameter(torch.zeros(20))
optimizer = torch.optim.Adam([weight], 0.01, (0.9, 0.99))
for step in range(50):
    optimizer.zero_grad()
    ((1 + site) * weight).mean().mul(20).backward()
    optimizer.step()
moments = optimizer.state[weight]["exp_avg_sq"] / (1 - 0.99**50)
print("least", moments.min().item())
print("most", moments.max().item())
"""


@pytest.mark.processes
def test_two_scripts_end_with_the_mean_of_their_moments(machine: Start, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(TWO_SLOPES)
    for output in run_local(
        machine,
        tmp_path,
        2,
        "--algorithm dpsgd --closing barrier --partition own --mixing-order step-first",
        script="script.py",
    ):
        assert 2.1 < printed("least", output) <= printed("most", output) < 2.9
