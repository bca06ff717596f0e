"""Adds the state of a script to the snapshots of its peer. The script packs it, and it takes the place of the optimizer's state."""

from typing import Any

from grapevine.checkpoints.resumed import WHOLE_BATCHES
from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, pack_tree, unpack_tree
from grapevine.daemon.snapshots import Snapshots
from grapevine.sites.channel.gossip import REGISTERED
from grapevine.sites.daemon.gradient_ring import GradientRing


class ScriptSnapshots(Snapshots):
    private_part, _copies, _has_common_position = "optimizer", ("optimizer.state", "optimizer.moments"), True

    @property
    def _has_common_optimizer(self) -> bool:
        return isinstance(self._parts.algorithm, GradientRing)

    def _more_settings(self) -> dict[str, Any]:
        own = self._control.coordination.members.own.loop
        return {WHOLE_BATCHES: bool(own.ranks or own.batch_size)}

    def restore_private(self, snapshot: Snapshot, *, is_late: bool) -> None:
        saved = ScriptOptimizer("")
        try:
            saved.load_state_dict(dict(snapshot.optimizer))
        except ValueError as error:
            raise BadSnapshot(f"can't be used: {error}") from None
        if is_late and saved.state is not None:  # the optimizers and their schedules are outdated
            parts = unpack_tree(saved.state.numpy().data, copy=False)
            saved.state = pack_tree({name: parts[name] for name in ("reads", "inventory", REGISTERED) if name in parts})
        self._optimizer.state, self._optimizer.steps = saved.state, saved.steps
