"""The interface of a distributed training algorithm.

Each algorithm implements one paper in one file of peer/gossip/algorithms/. Its `round` is a generator that yields effects, which are the
actions that it asks its host to do (effects.py). The host (host.py) carries out each effect, and sends the answer
back into the generator. docs/contributing/add-an-algorithm.md lists the steps to add an algorithm.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple, Protocol, TypeAlias

import torch
from torch import Tensor

from grapevine.gossip.broadcast import Broadcast
from grapevine.gossip.compression import FP32, WireFormat, pieces
from grapevine.gossip.delivery import Delivery
from grapevine.gossip.effects import Accumulated, Answer, Effect
from grapevine.gossip.outliers import Outliers
from grapevine.methods import NO_OPTIONS, HasParameterServer, Options
from grapevine.topology import FixedSchedule, RoundPlan, Schedule, Topology, star


class Optimizer(Protocol):
    """The optimizer that changes the model of a peer with the gradients."""

    def step(self, gradient: Tensor, samples_clock: int, scale: float = 1.0) -> None:
        """Make one step with the mean gradient of a batch. The mean gradient is scale * gradient.

        gradient [d]: usually the sum of the gradients of several samples. The method may overwrite it.
        samples_clock: the number of samples in all updates of the cluster so far. The learning rate depends on it.
        """

    def learning_rate(self, samples_clock: int) -> float:
        """Return the learning rate of a plain SGD step.

        Only algorithms that need plain SGD (`plain_sgd`) may call this method, because other optimizers do not have a single learning rate.
        samples_clock: the number of samples in all updates of the cluster so far.
        """


@dataclass(slots=True)
class PeerState:
    """The state of one peer that an algorithm reads and changes.

    params [d]: the model of this peer, x_i. It contains the parameters and then the float buffers. It changes in place, and only between
    two effects.
    optimizer: applies gradients to `params`. With several local steps the trainer makes the steps, and the algorithm does not use this
    optimizer.
    batch_size: the number of samples in a full batch. A full round has batch_size * local_steps samples. With shared batches, it is the
    number of samples that all peers together use for a step.
    weighting: `samples` or `peers`, the option --weighting.
    samples_clock: the number of samples in all updates of the cluster so far. The learning rate depends on it.
    docs/contributing/architecture.md explains how each algorithm counts these samples.
    different_data: whether the peers train on different data, as with --partition shards.
    wire: the format in which peers send vectors.
    consensus_step: the option --consensus-step, gamma. It is the share of the difference to the neighbours that a round removes, for
    formats that need it.
    options: the options that only this algorithm has (peer/methods.py).
    num_params: how many elements of `params` are parameters. None: all.
    num_elements: the size of the model in a simulation without gradients, where `params` is empty. None: the size of `params`.
    learning_rate_factor: a function that returns the factor by which the learning-rate schedule multiplies the base learning rate. Its
    argument is a number of samples like `samples_clock`.
    """

    peer: int
    num_peers: int
    params: Tensor
    optimizer: Optimizer
    batch_size: int
    weighting: str
    samples_clock: int = 0
    different_data: bool = False
    local_steps: int = 1
    wire: WireFormat = FP32
    consensus_step: float = 1.0
    options: Options = NO_OPTIONS
    num_params: int | None = None
    num_elements: int | None = None
    learning_rate_factor: Callable[[int], float] = lambda samples_clock: 1.0
    _origin: tuple[int, int] = (0, 0)  # the round from which `end_round` counts, and the sample clock at its beginning

    def continue_from(self, round: int, samples_clock: int) -> None:
        """Set the sample clock (the number of samples in all updates so far) for the beginning of a round.

        `end_round` counts on from this point, because rounds before it may have had another number of samples.
        """
        self._origin, self.samples_clock = (round, samples_clock), samples_clock

    def end_round(self, round: int) -> None:
        """Advance the sample clock (the number of samples in all updates so far) to the end of this round. This is for gossip algorithms.

        The clock advances as if all peers had finished a full batch in each round, because a peer does not receive the real numbers. All
        peers have the same round number, so they compute the same learning rate without a message.
        """
        first, clock = self._origin
        self.samples_clock = clock + (round + 1 - first) * self.num_peers * self.batch_size * self.local_steps

    @property
    def num_parameters(self) -> int:
        return self.params.numel() if self.num_params is None else self.num_params

    @property
    def size_on_wire(self) -> int:
        return self.params.numel() if self.num_elements is None else self.num_elements


class Update(NamedTuple):
    """The result of one round of one peer.

    accumulated: the samples of this peer that are in the update of the model.
    lost: the neighbours whose exchange was dropped, each with the reason.
    num_received: the number of received vectors that were mixed or summed.
    neighbor_distance: how far the neighbours' models x_j were from the model x_i of this peer before mixing: sqrt(mean of ||x_j - x_i||^2).
    None if no vector was received.
    dropped: the number of samples that this peer computed in vain, because they are in no update. `accumulated` does not contain them.
    divisor: the number by which a sum over all peers was divided. It is a number of batches (weighting `samples`) or of steps (weighting
    `peers`). 1 if each peer makes its own step.
    """

    accumulated: Accumulated
    lost: Mapping[int, str] = MappingProxyType({})
    num_received: int = 0
    neighbor_distance: float | None = None
    dropped: int = 0
    divisor: float = 1.0


RoundGenerator: TypeAlias = Generator[Effect, Answer, Update]


@dataclass(frozen=True, slots=True)
class ScheduleOptions:
    """The input of `Algorithm.make_schedule`, which determines the neighbours of each peer in each round.

    topology: the graph of the peers. own: the options that only this algorithm has.
    varying: for a topology whose edges change from round to round, its schedule. `topology` is then the union of the edges of all rounds.
    """

    topology: Topology
    seed: int
    own: Options = NO_OPTIONS
    varying: Schedule | None = None


class RoundBroken(Exception):
    """The round can't be completed, because this peer has lost the link to a peer that the algorithm needs.

    needs: describes the necessary peers in the error message. A sum along a ring needs none, because it is repeated without the lost
    peer (views.py).
    """

    def __init__(self, peer: int, reason: str, needs: str = "every peer") -> None:
        super().__init__(f"peer {peer} was lost in the middle of a round ({reason})")
        self.peer = peer
        self.reason = reason
        self.needs = needs

    def sentence(self, algorithm: str) -> str:
        """Return the error message that ends the run. It also says what the user can do. algorithm: its name."""
        return f"{self}; {remedy(algorithm, self.needs)}"


def remedy(algorithm: str, needs: str) -> str:
    """Return the second half of an error message: what the user can do after the loss of a peer that the algorithm needs.

    It recommends dpsgd and matcha, because these continue without any lost peer. needs: describes the necessary peers.
    """
    return f"{algorithm} needs {needs}: restart the run, or use dpsgd or matcha"


class Algorithm(ABC):
    """A distributed training algorithm, from the view of one peer."""

    name: ClassVar[str]
    delivery: ClassVar[Delivery] = Delivery.EDGE_ATOMIC
    #: Whether peers send their vectors at the end of a round, after they have closed it. Then a vector proves that its sender has closed
    #: this round. Otherwise peers send at the beginning of the round, and the vector proves only that its sender has closed the round
    #: before.
    sends_after_close: ClassVar[bool]

    #: Whether all peers make the same step, with the mean gradient of all samples of all peers. After several local steps, it is the mean
    #: change of their models instead. Otherwise each peer makes a step with its own gradient.
    sums_gradients: ClassVar[bool] = False

    #: Whether all peers take part in the same numbered rounds. Otherwise each peer numbers its own rounds and waits for no other peer.
    has_rounds: ClassVar[bool] = True

    #: Whether all peers make the same steps, and each computes a part of every batch (peer/sharing). They number these steps together.
    shares_batches: ClassVar[bool] = False

    #: Whether the model may change while the trainer computes gradients. The trainer then works on a copy of the model.
    moves_while_computing: ClassVar[bool] = False

    #: Whether one peer, the parameter server, holds the model and sends it to the others.
    has_parameter_server: ClassVar[bool] = False

    #: Kinds of --wire-dtype with which this algorithm converges. The first one is the default.
    wire_dtypes: ClassVar[tuple[str, ...]] = ("fp32",)

    #: Whether mixing with neighbours keeps the mean of all peers' models. This must also be true when exchanges fail, as far as `delivery`
    #: allows failures.
    keeps_mean: ClassVar[bool] = True

    #: How many vectors of the model's size a peer sends to each neighbour in one message.
    vectors_in_payload: ClassVar[int] = 1

    #: Whether the algorithm converges on a topology whose edges change from round to round (topology/varying.py).
    supports_varying_topology: ClassVar[bool] = False

    #: Whether each step must be plain SGD, x <- x - eta g.
    plain_sgd: ClassVar[bool] = False

    #: Whether the trainer makes the optimizer steps even with --local-steps 1, where otherwise the algorithm makes them. Then
    #: `Accumulated.displacement` is never None.
    steps_locally: ClassVar[bool] = False

    #: Names of the attributes (tensors and numbers) that checkpoints contain. A restarted peer continues with its own values. A peer that
    #: joins copies those of a neighbour. An algorithm must be able to compute all other state again from the model, as at the beginning of
    #: a run. Only the state in `edges` is an exception.
    saved_attributes: ClassVar[tuple[str, ...]] = ()

    def __init__(self, state: PeerState) -> None:
        self.state = state
        self.options = state.options
        self.outliers = Outliers()
        #: Sends the messages of `Publish` to all peers. The host connects it to the links. None if the algorithm does not broadcast.
        self.broadcast: Broadcast | None = None

    @classmethod
    def num_shards(cls, num_peers: int, num_elements: int, wire: WireFormat) -> int:
        """Return into how many parts an algorithm divides the vector of a model before it sends it. num_elements: the size of the model."""
        return 1

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        """Return the schedule: for each round, the peers with which a peer exchanges vectors, and the mixing weights.

        The default is the schedule that the topology gives, without changes. It suits algorithms that converge with all symmetric, doubly
        stochastic mixing weights. Raises TopologyError if the topology or the options do not suit this algorithm.
        """
        return FixedSchedule(options.topology) if options.varying is None else options.varying

    @abstractmethod
    def round(self, plan: RoundPlan) -> RoundGenerator:
        """Run one round of the algorithm. This is a generator that yields effects, which are the actions that the host carries out.

        plan: the neighbours of this peer in the round, and their weights. Raises RoundBroken if the link to a necessary peer is lost.
        """

    def edges(self) -> Mapping[Any, Any]:
        """Return the state that this peer has for each of its neighbours, as nested dicts and lists of tensors and numbers.

        Each neighbour has the counterpart of this state. So a peer can use the state after a restart, but a new peer can't.
        """
        return {}

    def restore_edges(self, edges: Mapping[Any, Any]) -> None:  # noqa: B027, most algorithms have none
        """Continue with the state of the neighbours that `edges` returned before a restart. Raises any exception if the state is
        invalid."""

    def free_memory(self) -> None:  # noqa: B027, most algorithms need none
        """Free memory that received broadcast messages take, without a change of the model.

        The host calls this method on the event loop while `round` waits for an answer, or while this peer copies a state.
        """

    @property
    def samples_of_workers(self) -> Mapping[int, int]:
        """For the parameter server of async-sgd: how many samples of each worker are in updates of the model. Empty for all other peers.

        The server counts them, because a worker receives this information only with the next model.
        """
        return {}

    def model_to_share(self) -> Tensor:
        """Return the model [d] that another peer or a checkpoint gets from this peer. The result may share memory with `state.params`."""
        return self.state.params

    def continue_with(self, model: Tensor) -> None:
        """Continue from the model [d] of a checkpoint or of another peer. The host has restored the `saved_attributes` before."""
        self.state.params.copy_(model)

    @property
    def idle_peers(self) -> frozenset[int]:
        """The peers that compute no gradients, such as a parameter server. The others do not wait for them at the end of a round."""
        return frozenset()

    def required_role(self, peer: int) -> str:
        """Return what that peer is for this one (such as "its parameter server"), for error messages, if this peer can't continue without
        it. Otherwise return ""."""
        return ""

    def waits_whole_round_for(self, peer: int) -> bool:
        """Return whether this peer waits for the vector of that peer until the time-out of the whole round. Otherwise it waits only until a
        shorter deadline, which adapts to the usual delay.

        The wait also ends when the link to that peer is lost.
        """
        return self.delivery is Delivery.EVERY_MESSAGE

    def contribution_scale(self, done: Accumulated) -> float:
        """Return the factor by which the gradient sum of this peer is multiplied before a step.

        With weighting `samples` it is 1 / batch size, so an unfinished batch gives a smaller step. With weighting `peers` it is 1 /
        finished samples, so the step uses their mean gradient. It is 0 if this peer finished no samples.
        """
        if done.num_samples == 0:
            return 0.0
        return 1.0 / (self.state.batch_size if self.state.weighting == "samples" else done.num_samples)


class ParameterServerAlgorithm(Algorithm):
    """The base class of the algorithms in which one peer, the parameter server, holds the model and sends it to the others, its workers."""

    options: HasParameterServer
    delivery: ClassVar[Delivery] = Delivery.FRESHEST
    has_parameter_server: ClassVar[bool] = True
    keeps_mean: ClassVar[bool] = False

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        assert isinstance(options.own, HasParameterServer)
        return FixedSchedule(star(options.topology, options.own.head, cls.name))

    def required_role(self, peer: int) -> str:
        return f"its parameter server, peer {peer}" if peer == self.options.head else ""

    def round(self, plan: RoundPlan) -> RoundGenerator:
        return self._server_round(plan) if plan.peer == self.options.head else self._worker_round(plan)

    @abstractmethod
    def _server_round(self, plan: RoundPlan) -> RoundGenerator: ...

    @abstractmethod
    def _worker_round(self, plan: RoundPlan) -> RoundGenerator: ...


def mix_(params: Tensor, self_weight: float, weights: Mapping[int, float], vectors: Mapping[int, Tensor]) -> None:
    """Replace params [d] in place by a weighted sum of itself and of received vectors [d]: self_weight * params + sum over j of weights[j]
    * vectors[j].

    The terms are added in the order of the peer numbers, so the result does not depend on the order of arrival. The function works on
    pieces that fit into the processor's cache.
    """
    order = sorted(vectors)
    for start, stop in pieces(params.numel()):
        piece = params[start:stop].mul_(self_weight)
        for j in order:
            piece.add_(vectors[j][start:stop], alpha=weights[j])


def is_finite(vector: Tensor) -> bool:
    """Return whether all elements of a vector [k] are finite. The function checks only their sum, because an infinite or NaN element makes
    the sum infinite or NaN.

    This needs one pass over the vector, and no memory for k booleans.
    """
    return not vector.numel() or math.isfinite(float(vector.sum()))


def scaled(gradient: Tensor, factor: float) -> Tensor:
    """Multiply a gradient [d] by a factor in place, and return it."""
    return gradient.mul_(factor) if factor != 1.0 and gradient.numel() else gradient


def zeros(num_elements: int) -> Tensor:
    return torch.zeros(num_elements, dtype=torch.float32)
