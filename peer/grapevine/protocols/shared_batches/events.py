"""What `Steps` (steps.py) demands from its host: to let the training loop continue, or to exchange large data with other machines."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from grapevine.allreduce.decision import Close
from grapevine.protocols.shared_batches.messages import Done, Message, Origin


class Begin(NamedTuple):
    """The loop may begin with the model that it has. donates_to: the machines to which it must send its state before."""

    donates_to: tuple[int, ...]


class Result(NamedTuple):
    """The result of the step in which the loop is."""

    done: Done


class More(NamedTuple):
    """The loop of a task must compute further rows of its batch (`Steps.part`), and then add its gradient again. keeps: as in `Redo`."""

    keeps: bool


class Transfer(NamedTuple):
    """The gradient of this machine must be exchanged with other machines. The host then calls `Steps.transferred`."""

    close: Close


class Copy(NamedTuple):
    """Another machine sends its state to this one. When the host has received it, it calls `Steps.copied`. origin: identifies the state;
    None: any state, because the training is complete."""

    donor: int
    origin: Origin | None


class Load(NamedTuple):
    """The loop must continue with the state that the host has received. Its gradient is dropped.

    is_final: whether this is the state at the end of the training."""

    is_final: bool = False


class Rested(NamedTuple):
    """The steps are faster without this machine, so its loop waits for long. link_seconds: how long its link needs for a gradient, if this
    is the reason; otherwise 0."""

    link_seconds: float


class Donate(NamedTuple):
    """The training is complete, and another machine needs the final state of this loop."""

    to: int


class Ended(NamedTuple):
    """The training is complete. The loop must make no more steps. has_model: whether it has the final model. If not, nobody needs
    it here, and the process can exit."""

    has_model: bool = True


class Failed(NamedTuple):
    """This machine can't take part. sentence: the reason. is_refusal: whether its loop must end. Otherwise it may continue alone."""

    sentence: str
    is_refusal: bool = True


StepEvent: TypeAlias = Begin | Result | More | Transfer | Copy | Load | Rested | Donate | Ended | Failed


class Host:
    """What the parts of `Steps` know of their host. links: the connected machines. outbox: the messages to send, each with its
    receiver. events: what the host must do."""

    def __init__(self, slot: int) -> None:
        self.slot = slot
        self.links: set[int] = set()
        self.outbox: list[tuple[int, Message]] = []
        self.events: list[StepEvent] = []

    def send(self, peer: int, message: Message) -> None:
        self.outbox.append((peer, message))

    def broadcast(self, message: Message) -> None:
        self.outbox += [(peer, message) for peer in self.links]

    def emit(self, event: StepEvent) -> None:
        self.events.append(event)

    def drain(self, send: Callable[[int, Message], object], carry_out: Callable[[StepEvent], object]) -> None:
        """Pass on the messages and the events, also those that arise meanwhile."""
        while self.outbox or self.events:
            messages, self.outbox[:] = self.outbox[:], []
            for peer, message in messages:
                send(peer, message)
            events, self.events[:] = self.events[:], []
            for event in events:
                carry_out(event)
