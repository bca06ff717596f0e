"""The life cycle of a script within one phase of a gossip run. Only `Participant` (participant.py) changes it.

    from                             event                                                  to
    TRAINING, AVERAGED, PREMATURE    the daemon replies that the others ended this loop     OVERTAKEN
    TRAINING, OVERTAKEN              the loop ends, and the script receives the mean        AVERAGED or PREMATURE
    OVERTAKEN                        the loop ends without a mean                           TRAINING
    AVERAGED, PREMATURE              a step of another loop ends                            TRAINING
    AVERAGED                         a site's loop continues after another site finished    STOPPED
    TRAINING                         likewise, but a signal or a fault prevented the mean   STOPPED_WITHOUT_MEAN
    STOPPED                          the loop ends                                          AVERAGED
    STOPPED_WITHOUT_MEAN             the loop ends                                          TRAINING
    STOPPED                          the daemon is lost                                     STOPPED_WITHOUT_MEAN
    OVERTAKEN, AVERAGED, PREMATURE   the daemon is lost                                     TRAINING

Being behind the run is not a state, because it is independent of these. For example, a resumed script with two loops is behind during the
first loop, after it, and in the second one. `Participant.skips` combines the state with the step count.
"""

from enum import Enum, auto
from typing import Final


class LifeCycle(Enum):
    """Where a script is relative to the end of its training loop.

    Attributes:
        TRAINING: It is in its loop. It takes steps, or skips those that the run has already completed.
        OVERTAKEN: The other peers ended this loop without it, so it skips its remaining steps.
        AVERAGED: Its loop has ended, and it holds the mean of all models.
        PREMATURE: Like AVERAGED, but all loops ended while they were skipping steps. So the mean belongs to a later step.
        STOPPED: Another site ended the training. This one contributed to the mean and holds it, but its loop is still running.
        STOPPED_WITHOUT_MEAN: Like STOPPED, but its weights do not count as the result of the run.
    """

    TRAINING = auto()
    OVERTAKEN = auto()
    AVERAGED = auto()
    PREMATURE = auto()
    STOPPED = auto()
    STOPPED_WITHOUT_MEAN = auto()


#: The script has contributed to the mean at the end of a loop, and has taken no step since.
WITH_MEAN: Final = (LifeCycle.AVERAGED, LifeCycle.PREMATURE, LifeCycle.STOPPED)
#: Another site ended the training while this loop was running.
STOPPED_BY_SITE: Final = (LifeCycle.STOPPED, LifeCycle.STOPPED_WITHOUT_MEAN)
#: The loop skips all its remaining steps.
SKIPPING_TO_END: Final = (LifeCycle.OVERTAKEN, *STOPPED_BY_SITE)
