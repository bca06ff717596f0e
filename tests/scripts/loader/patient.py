"""The command `grapevine` with a leader that lets no machine rest, and waits long for a silent one. On a busy computer, the usual leader
does both at random times. tests/shared_batch tests these decisions in virtual time."""

import runpy

from grapevine.shared_batch.leading import deadlines, roster
from grapevine.shared_batch.leading.resting import IdlePeers

if __name__ == "__main__":
    vars(deadlines).update(NO_HEARTBEAT_SECONDS=30.0)
    vars(roster).update(
        IdlePeers=lambda *args, **options: IdlePeers(*args, **{**options, "can_rest": False}),
    )
    runpy.run_module("grapevine", run_name="__main__")
