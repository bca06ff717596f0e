"""The counters and flags that the components of loader sharding share."""

from dataclasses import dataclass


@dataclass
class LoopStatus:
    """How far a training loop has come.

    Attributes:
        computes_since: The `time.monotonic()` from which the compute time of the current step is measured.
        num_all_reduces: The all-reduces that the script has reached, including skipped and local ones. A step of a GAN has two.
        num_steps: The steps taken with the cluster.
        has_begun: Whether the loop has asked to join the training, or found that it can't.
        has_ended: Whether the daemon has reported that training is complete.
    """

    computes_since: float
    num_all_reduces: int = 0
    num_steps: int = 0
    has_begun: bool = False
    has_ended: bool = False
