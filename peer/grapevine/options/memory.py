"""Estimate the peak memory of a peer from its plan. docs/reference/limits.md has the same figures, and bench/memory.py measures them.

The estimate omits the activations, the data and the libraries. Scripts load this module, so it imports neither pydantic nor torch.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from rich import filesize

from grapevine.options.plan import TrainingPlan
from grapevine.options.request import MIXING_GRADIENTS

#: How many values per parameter the built-in optimizers keep. Any other one is assumed to keep as many as Adam.
OPTIMIZER_STATES: Final[Mapping[str, int]] = {"sgd": 0, "momentum": 1, "adam": 2, "adamw": 2}
#: At most this many edges of a peer are quantized.
MAX_REFERENCES: Final = 16
#: The float32 vectors that other algorithms keep at least, beside the peer's model and its gradient: (in all, for each neighbour).
OTHER_ALGORITHMS: Final[Mapping[str, tuple[float, float]]] = {
    "shared-batch": (1, 0),
    "relay": (2, 0),
    "ring-all-reduce": (1, 0),
    "slowmo": (2, 0),
    "diloco": (2, 0),
    "noloco": (2, 0),
    "choco-sgd": (1, 2),
    "qg-dsgdm": (1, 1),
    "gradient-tracking": (3, 2),
    "al-dsgd": (1, 1),
    "sync-sgd": (1, 0),
    "async-sgd": (1, 0),
    "ad-psgd": (2, 0),
}
#: How many of these vectors are on the device of the peer's model.
BESIDE_MODEL: Final[Mapping[str, int]] = {"relay": 2, "qg-dsgdm": 1}
#: The vectors of a task's evaluations on the CPU: a model for the loss curve, one for a validation, and the module's copy of either.
#: The untrained model of the check for a collapse needs as many.
EVALUATION_VECTORS: Final = 3
#: Beside a task on the CPU, the allocator keeps freed tensors, and the links have buffers: two vectors, but at most this much.
MAX_KEPT_BYTES: Final = 128_000_000


class Footprint(NamedTuple):
    """The sizes of a model and its optimizer.

    Attributes:
        trained: The number of elements that peers mix.
        weight_bytes: The size of the trained parameters in their own dtypes.
        frozen_bytes: The size of the other parameters and of the buffers.
        largest_bytes: The size of the largest trained parameter. Autograd allocates its gradient once more.
        state_bytes: The size of the optimizer's state.
        is_state_assumed: Whether that size is only assumed to be Adam's.
        device: The device of the passes.
        device_bytes: All memory of that accelerator, or 0 if it is unknown.
        keeps_sent: Whether a loop keeps the model of its last report on the host, to train while it is mixed.
    """

    trained: int = 0
    weight_bytes: int = 0
    frozen_bytes: int = 0
    largest_bytes: int = 0
    state_bytes: int = 0
    is_state_assumed: bool = False
    device: str = "cpu"
    device_bytes: int = 0
    keeps_sent: bool = False


class MemoryNeed(NamedTuple):
    """The peak memory of one peer, in bytes.

    Attributes:
        device_bytes: On its accelerator. 0 if it has none.
        join_bytes: What it needs beyond `host_bytes` while another peer copies its state.
        is_lower_bound: Whether it can need far more.
        evaluation_bytes: The part of `host_bytes` that only the peer needs which evaluates the run's model.
    """

    device_bytes: int
    host_bytes: int
    join_bytes: int = 0
    device: str = "cpu"
    is_lower_bound: bool = False
    is_state_assumed: bool = False
    evaluation_bytes: int = 0

    @property
    def training_bytes(self) -> int:
        """What each peer needs on the host, whether it evaluates or not."""
        return self.host_bytes - self.evaluation_bytes

    def describe(self) -> str:
        """Return the line of the plan."""
        device = f"{filesize.decimal(self.device_bytes)} on {self.device} and " if self.device_bytes else ""
        join = f" ({filesize.decimal(self.join_bytes)} more while a peer joins)" if self.join_bytes else ""
        assumed = ", if the optimizer's state is as large as Adam's" if self.is_state_assumed else ""
        return (
            f"memory per peer: {self._about} {device}{filesize.decimal(self.host_bytes)} on the host{join}, "
            f"without activations, data and libraries{assumed}"
        )

    def shortages(self, device_bytes: float, host_bytes: float, on_device: int = 1, on_host: int = 1) -> Iterator[str]:
        """Yield a warning for the device and for the host, if the peers on it can't fit.

        Args:
            device_bytes, host_bytes: All memory that they have; 0 if it is unknown.
            on_device, on_host: How many peers share it.
        """
        fixes = "train fewer parameters, or choose an optimizer with less state"
        for need, count, total, place, effect in (
            (on_device * self.device_bytes, on_device, device_bytes, f"on {self.device}", "be slow or fail"),
            (on_host * self.training_bytes + self.evaluation_bytes, on_host, host_bytes, "on the host", "be killed"),
        ):
            if need > (total or math.inf):
                who = "this peer needs" if count == 1 else f"{count} peers need"
                yield (
                    f"{who} {self._about} {filesize.decimal(need)} {place} without activations, but only "
                    f"{filesize.decimal(int(total))} are available there, so the training may {effect}; "
                    f"{'run fewer peers here, ' * (count > 1)}{fixes}"
                )

    @property
    def _about(self) -> str:
        return "at least" if self.is_lower_bound else "about"


def estimate(
    model: Footprint, plan: TrainingPlan, options: Mapping[str, Any], degree: int, links: int = 0
) -> MemoryNeed:
    """Return the peak memory of a peer that keeps pace.

    Args:
        options: The validated values of the run, by name.
        degree: The number of its neighbours in a round.
        links: The number of its neighbours in all rounds together, if that is larger.
    """
    vector, is_script = 4 * model.trained, plan.workload.is_script
    is_local = options.get("preset", "local") == "local"
    device, host = (_of_script if is_script else _of_task)(model, plan, options)
    host += vector * _algorithm_vectors(plan, degree, links, is_local=is_local)
    # A joining peer gets a copy of the state, and a checkpoint buffers half of one. A script's optimizer is in a file, but its daemon
    # needs a second vector.
    state = vector + (vector if is_script else model.state_bytes)
    transient = max(vector, state // 2 if options.get("checkpoint") else 0)  # the final mean needs one vector
    if model.device == "cpu":
        device, host = 0, host + device
    is_measured = plan.algorithm.value in MIXING_GRADIENTS and degree > 0
    evaluation = 0
    if model.device == "cpu" and not is_script:
        evaluation = EVALUATION_VECTORS * vector
        host += evaluation + min(2 * vector, MAX_KEPT_BYTES)
        if options.get("checkpoint"):  # the passes leave its writer little time, so it may buffer the whole state
            transient = state
        is_measured |= plan.algorithm.value == "shared-batch" and is_local and not options.get("compress")
    is_special = options.get("clipped_gossip") or options.get("wire_dtype") or options.get("trainer") == "process"
    return MemoryNeed(
        device_bytes=round(device),
        host_bytes=round(host + transient),
        join_bytes=max(state - transient, 0) if degree else 0,
        device=model.device,
        is_lower_bound=not is_measured or bool(is_special),
        is_state_assumed=model.is_state_assumed,
        evaluation_bytes=evaluation,
    )


def _steps_locally(plan: TrainingPlan, options: Mapping[str, Any]) -> bool:
    return options.get("local_steps", 1) > 1 or plan.algorithm.value in ("slowmo", "diloco", "noloco")


def _of_task(model: Footprint, plan: TrainingPlan, options: Mapping[str, Any]) -> tuple[float, float]:
    """Return the bytes beside the module, and those that are on the host in any case."""
    vector, is_local = 4 * model.trained, _steps_locally(plan, options)
    gradients = vector * (1 + (options.get("chunks", 0) > 1))
    device = model.weight_bytes + model.frozen_bytes + model.largest_bytes + gradients
    host = 0 if model.device == "cpu" else vector  # the exchanged elements, or the gradient
    if plan.mix_on_device:
        return device + vector * (1 + BESIDE_MODEL.get(str(plan.algorithm.value), 0)) + model.state_bytes, host
    if is_local:
        return device + vector + model.state_bytes, host + vector
    return device, host + vector + model.state_bytes


def _of_script(model: Footprint, plan: TrainingPlan, options: Mapping[str, Any]) -> tuple[float, float]:
    """Return the bytes of the script's own loop, and those that Grapevine adds on the host."""
    vectors = 4.0  # the shared one, the daemon's model, the update, and about one for buffers in flight
    vectors += _steps_locally(plan, options) + 2.15 * bool(plan.mix_moments) + bool(plan.mix_gradients)
    vectors += model.keeps_sent
    loop = 2 * model.weight_bytes + model.frozen_bytes + model.largest_bytes + model.state_bytes
    return loop, 4 * model.trained * vectors


def _algorithm_vectors(plan: TrainingPlan, degree: int, links: int, *, is_local: bool) -> float:
    """Return the number of float32 vectors that the algorithm and its exchanges keep on the host."""
    if not degree:
        return 0
    if plan.algorithm.value not in MIXING_GRADIENTS:
        own, of_edge = OTHER_ALGORITHMS.get(str(plan.algorithm.value), (0, 0))
        return own + of_edge * degree - bool(plan.mix_on_device) * BESIDE_MODEL.get(str(plan.algorithm.value), 0)
    # A fast edge receives a whole model. A slow one has a float16 reference instead, which begins from the initial model.
    # For a model whose memory matters, a link between hosts is slow.
    num_quantized = min(max(links, degree), MAX_REFERENCES)
    slow = num_quantized / 2 + max(degree - num_quantized, 0)
    edges = 0.5 + max(slow, degree * is_local) if plan.quantization else degree
    return edges + (2 + degree) * bool(plan.mix_gradients) + bool(plan.correct_drift)
