"""Composes a short training program from a seed: its layers, the summary that its model returns, and how it takes gradients."""

import random
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.utils._pytree import keystr, tree_leaves_with_path
from torch.utils.checkpoint import checkpoint

from tests.scripts.forward.layers import EFFECTS, HARMLESS, HARMLESS_NOISES, NOISES, WARM, WIDTH, Layer, state_of

STEPS: Final = WARM + 2
GOOD: Final = [*HARMLESS, *HARMLESS_NOISES]
BAD: Final = [name for name in (*EFFECTS, *NOISES) if name not in GOOD]
#: With these, Grapevine may compute a harmless model whole.
RARE_MODES: Final = ["autograd_grad", "create_graph", "hook_on_a_result", "slope_between_results", "checkpoint_outside"]
MODES: Final = [
    *("backward", "no_grad", "inference_mode", "autocast", "gradient_of_the_input", "two_passes"),
    *("accumulation", "checkpoint", "reentrant_checkpoint", "frozen", "dependent_results", *RARE_MODES),
]
SUMMARIES: Final[dict[str, Callable[[Tensor], Tensor]]] = {
    "rows": lambda x: x,
    "columns": lambda x: x.T,
    "mean": lambda x: x.square().mean(),
    "sum": lambda x: 0.05 * x.square().sum(0),
}
#: Each run of so many seeds contains every layer, and every mode with a harmless model.
ROUND: Final = len(GOOD) + len(BAD)


class Program(NamedTuple):
    layers: list[str]
    mode: str = "backward"
    summary: str = "rows"
    rows: int = 24
    seed: int = 0

    @classmethod
    def of(cls, seed: int) -> Program:
        """Most programs have at most one harmful layer, because one that is noticed hides the others."""
        chance, (turn, number) = random.Random(seed), divmod(seed, ROUND)
        layers = [[*GOOD, *BAD][number], *chance.sample(GOOD, chance.randrange(3))]
        if layers[0] in BAD and turn and chance.random() < 0.2:
            layers.append(chance.choice(BAD))
        mode = MODES[(number + turn) % len(MODES)]
        if mode == "checkpoint_outside" and any("experts" in name for name in layers):
            del layers[1:]  # a layer with a state would change their shapes in the repeated pass, which torch refuses
        chance.shuffle(layers)
        return cls(layers, mode, chance.choice([*SUMMARIES]), chance.choice([19, 24, 32, 45]), seed)

    @property
    def must_be_divided(self) -> bool:
        """A call that draws random numbers without gradients stays whole, because a checkpoint may repeat it."""
        allowed = HARMLESS if self.mode in ("no_grad", "inference_mode") else GOOD
        return {*self.layers} <= {*allowed} and self.mode not in RARE_MODES


class Model(nn.Module):
    def __init__(self, program: Program) -> None:
        super().__init__()
        self.mode, self.summarize = program.mode, SUMMARIES[program.summary]
        self.first, self.last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 3)
        self.layers = nn.ModuleList(map(Layer, program.layers))
        if program.mode == "frozen":
            self.first.requires_grad_(False)
            self.layers[-1].requires_grad_(False)

    def forward(self, x: Tensor, step: int, noises: dict[int, Tensor]) -> dict[str, Any]:
        x, drawn = self.first(x), {}
        for number, layer in enumerate(self.layers):
            if self.mode in ("checkpoint", "reentrant_checkpoint"):
                x, noise = checkpoint(layer, x, step, noises.get(number), use_reentrant=self.mode != "checkpoint")
            else:
                x, noise = layer(x, step, noises.get(number))
            if noise is not None:
                drawn[number] = noise.detach()
        features = {"features": x} if "result" in self.mode else {}
        return {"summary": self.summarize(self.last(x).float()), "noises": drawn, **features}


class Run:
    """One run of a program. replayed: the `noises` of another run, which then take the place of new random numbers.

    noises: the random numbers of each call. before_call: gets the arguments of each call of the model."""

    def __init__(self, program: Program, replayed: Iterable[dict[int, Tensor]] = ()) -> None:
        torch.manual_seed(program.seed)
        numpy.random.seed(program.seed)
        random.seed(program.seed)
        self.model = Model(program)
        self.noises: list[dict[int, Tensor]] = []
        self.before_call: Callable[[tuple[Any, ...]], None] = lambda _: None
        self._mode, self._replayed = program.mode, iter(replayed)
        self._batches = 2 * torch.randn(STEPS, program.rows, WIDTH)
        self._layers = [each for each in self.model.layers if isinstance(each, Layer)]
        self._trained = [each for each in self.model.parameters() if each.requires_grad]
        self._seen: list[Tensor] = []

    def train(self) -> dict[str, Tensor]:
        """Return all that the program has seen, and its state after each step."""
        # With 16 bits, updated weights would differ enough to change the order in a sort.
        optimizer = torch.optim.SGD(self._trained, 0.0 if self._mode == "autocast" else 0.1)
        found: dict[str, Tensor] = {}
        for step, batch in enumerate(self._batches):
            for layer in self._layers:
                # A change causes a trial, which would hide that the warm-up of another layer goes unnoticed.
                layer.is_warm = layer.name == "warm_up_by_a_flag" and step >= WARM
                layer.epoch = step + 1 if layer.name == "warm_up_by_an_attribute" else 1
            optimizer.zero_grad()
            self._step(batch.detach(), step)
            self._seen.append(nn.utils.clip_grad_norm_(self._trained, 1.0))  # long steps would amplify rounding
            optimizer.step()
            found |= copies({f"step {step}": {"seen": self._seen, **self.state()}})
            self._seen.clear()
        return found

    def state(self) -> dict[str, Any]:
        """Return the state of the program, except torch's generator."""
        gradients = [each.grad.flatten() for each in self._trained if each.grad is not None]
        return {
            "gradients": torch.cat(gradients) if gradients else None,
            "weights": torch.cat([each.detach().flatten() for each in self.model.parameters()]),
            "buffers": dict(self.model.named_buffers()),
            "layers": [*map(state_of, self._layers)],
            "batches": self._batches,
            "generators": [hash(random.getstate()[1]), [*numpy.random.get_state()][1:3]],
        }

    def _call(self, x: Tensor, step: int) -> tuple[Any, Any]:
        """Return the loss, and the features from which the model has computed its summary."""
        self.before_call(arguments := (x, step, next(self._replayed, {})))
        if self._mode == "checkpoint_outside":
            results = checkpoint(self.model, *arguments, use_reentrant=False)
        else:
            results = self.model(*arguments)
        self.noises.append({number: each.clone() for number, each in results["noises"].items()})
        self._seen.append(summary := results["summary"])
        targets = torch.arange(summary.numel()).cos().view(summary.shape) - 2
        return (summary - targets).square().mean(), results.get("features")

    def _step(self, x: Tensor, step: int) -> None:
        mode = self._mode
        if mode in ("no_grad", "inference_mode"):
            self.model.train(mode == "no_grad")
            with getattr(torch, mode)():
                self._call(-x, step)
            self.model.train()
        x.requires_grad_(mode in ("gradient_of_the_input", "create_graph"))
        with torch.autocast("cpu", torch.bfloat16, enabled=mode == "autocast"):
            loss, features = self._call(x, step)
        match mode:
            case "autograd_grad":
                gradients = torch.autograd.grad(loss, self._trained, allow_unused=True)
                for parameter, gradient in zip(self._trained, gradients, strict=True):
                    parameter.grad = gradient
                return
            case "create_graph":
                loss = loss + torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
            case "two_passes":
                loss.sqrt().backward(retain_graph=True)
            case "accumulation":
                loss.backward()
                loss, _ = self._call(-x[1:], step)
            case "dependent_results":
                loss = loss + features.square().mean()
            case "hook_on_a_result":
                features.register_hook(lambda gradient: -0.5 * gradient)
            case "slope_between_results":
                self._seen += torch.autograd.grad(loss, features, retain_graph=True)
        loss.backward()
        if x.grad is not None:
            self._seen.append(x.grad)


def copies(tree: Any) -> dict[str, Tensor]:
    """Return a copy of each tensor, array and number in nested containers, by its path."""
    leaves = tree_leaves_with_path(tree)
    return {keystr(path): torch.as_tensor(leaf).detach().clone() for path, leaf in leaves if leaf is not None}
