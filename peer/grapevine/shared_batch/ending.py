"""Ends the training on one peer: it fetches the final model, or stays until the others have it.

A task that reaches its limit ends the training of all peers. A script that ends only leaves, unless it is the last one that runs steps.
Then the idle peers copy its model.
"""

from typing import Final

from grapevine.shared_batch.events import (
    Copy,
    Donate,
    Ended,
    Failed,
    Mailbox,
)
from grapevine.shared_batch.messages import (
    Complete,
    End,
    Gone,
    NeedModel,
)
from grapevine.shared_batch.replica import Replica

NO_FINAL_MODEL: Final = "the other peers finished training, and this peer could not copy the model"


class Ending:
    """Hands over the final model at the end of training.

    Attributes:
        end: The announcement that training is complete.
        complete: Peers that no longer need this one, or that are leaving.
    """

    def __init__(self, mailbox: Mailbox, replica: Replica, *, is_secondary: bool) -> None:
        self.end: End | None = None
        self.complete: set[int] = set()
        self._mailbox = mailbox
        self._replica = replica
        self._is_secondary = is_secondary
        self._donor: int | None = None  # a peer with the final model
        self._served: set[int] = set()  # peers that have asked for the final model over their current link

    @property
    def has_ended(self) -> bool:
        return self.end is not None

    @property
    def is_donor(self) -> bool:
        return self._donor == self._mailbox.slot

    def offer(self) -> None:
        """Called when the loop of this peer has ended first."""
        self._donor = self._mailbox.slot

    def link_up(self, peer: int) -> None:
        if self.end is None:
            self.complete.discard(peer)  # a new process reuses its id
        else:
            self._mailbox.send(peer, self.end)

    def link_down(self, peer: int) -> None:
        self._served.discard(peer)

    def receive(self, peer: int, message: NeedModel | Complete | Gone) -> None:
        match message:
            case NeedModel() if self.is_donor and peer not in self._served:
                self._served.add(peer)
                self._mailbox.emit(Donate(peer))
            case Complete():
                self.complete.add(peer)
            case Gone(slot):
                self.complete.add(slot)
                self._donor = None if slot == self._mailbox.slot else self._donor

    def accept(self, end: End, leader: int | None) -> None:
        """Called when the training is complete.

        Args:
            leader: This peer's leader.
        """
        replica, is_complete = self._replica, self.is_donor
        self.end, self._donor = end, end.donor
        if end.leader != leader or replica.step > end.step:
            replica.lag_behind()
        if is_complete or (replica.is_member and not replica.is_behind):
            self.release_donor()  # a peer that has not begun yet may still need the model
        self.finish_if_due()

    def release_donor(self) -> None:
        if self._donor is not None and not self.is_donor:
            self._mailbox.send(self._donor, Complete())

    def finish_if_due(self) -> None:
        if self.has_ended and self._replica.loop.is_blocked and not self._replica.is_behind:
            self.finish()

    def finish(self) -> None:
        """End the local loop. A peer that lacks the final state copies it first, unless it is a secondary process with hidden output."""
        replica = self._replica
        if replica.is_member or self._is_secondary:
            self.release_donor()
            replica.loop.resume(Ended(replica.is_member))
        elif replica.is_final or self._donor is None or self._donor not in self._mailbox.links:
            replica.loop.resume(Failed(NO_FINAL_MODEL))
        else:
            copy = Copy(self._donor, None)
            replica.begin_copy(copy)
            self._mailbox.send(self._donor, NeedModel())
            self._mailbox.emit(copy)
