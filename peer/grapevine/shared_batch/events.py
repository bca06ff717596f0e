"""Events that `Steps` (steps.py) emits to its driver, to resume the training loop or to transfer large data between peers."""

from collections.abc import Callable
from typing import NamedTuple

from grapevine.allreduce.decision import AllReducePlan
from grapevine.shared_batch.messages import Done, Message, Origin


class Begin(NamedTuple):
    """The loop may start with its own model.

    Attributes:
        donates_to: The peers to which it must first send its state.
    """

    donates_to: tuple[int, ...]


class Result(NamedTuple):
    """The result of the loop's current step."""

    done: Done


class More(NamedTuple):
    """The loop of a task must compute additional samples of its batch (`Steps.part`), and then add its gradient again.

    Attributes:
        keeps: Whether to accumulate onto the last gradient. If False, other peers have computed that gradient's samples.
    """

    keeps: bool


class Transfer(NamedTuple):
    """This peer's gradient must be all-reduced. The driver then calls `Steps.transferred`."""

    close: AllReducePlan


class Copy(NamedTuple):
    """Another peer sends its state to this one. When the driver has received it, it calls `Steps.copied`.

    Attributes:
        origin: Identifies the state; None: any state, because the training is complete.
    """

    donor: int
    origin: Origin | None


class Load(NamedTuple):
    """The loop must continue with the state that the driver has received. Its gradient is dropped.

    Attributes:
        is_final: Whether this is the state at the end of the training.
    """

    is_final: bool = False


class Rested(NamedTuple):
    """This peer goes idle, because steps are faster without it.

    Attributes:
        link_seconds: The time to send a gradient over its link, if the link is the reason; otherwise 0.
    """

    link_seconds: float


class Donate(NamedTuple):
    """The training is complete, and another peer needs the final state of this loop."""

    to: int


class Ended(NamedTuple):
    """The training is complete. The loop must run no more steps.

    Attributes:
        has_model: Whether it has the final model. If not, nobody needs it here, and the process can exit.
    """

    has_model: bool = True


class Failed(NamedTuple):
    """This peer can't participate.

    Attributes:
        message: The reason.
        is_refusal: Whether its loop must end. Otherwise it may continue alone.
    """

    message: str
    is_refusal: bool = True


StepEvent = Begin | Result | More | Transfer | Copy | Load | Rested | Donate | Ended | Failed


class Mailbox:
    """The interface between the components of `Steps` and the driver that does their I/O.

    Attributes:
        links: The connected peers.
        outbox: The messages to send, each with its receiver.
        events: What the driver must do.
    """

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

    def drain(self, send: Callable[[int, Message], object], run_forward: Callable[[StepEvent], object]) -> None:
        """Dispatch all pending messages and events, including those produced while dispatching."""
        while self.outbox or self.events:
            messages, self.outbox[:] = self.outbox[:], []
            for peer, message in messages:
                send(peer, message)
            events, self.events[:] = self.events[:], []
            for event in events:
                run_forward(event)
