"""Transfers the training state that ends a fast-forward.

A peer that joins late, falls behind or resumes from a checkpoint fast-forwards: it runs the script, but takes the model's outputs from
the replicated log instead of computing them, so its weights are stale. An up-to-date peer saves its state after some step. The
fast-forwarding peer loads that state when it reaches the same step, and then trains normally.

A "final state" is one that a peer saved after its script ended.
"""

import json
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from operator import call
from pathlib import Path
from typing import Any, Final

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from grapevine.channel.events import DifferentRun, EndedWithoutWeights, FastForwarded, emit
from grapevine.channel.shared_memory import make_file, remove_file
from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.mismatch import CHECKPOINT_MISMATCHES
from grapevine.scripts.forward.hooks.recovery.progress_bar import ProgressBar
from grapevine.scripts.forward.hooks.recovery.reads import TensorReadLog
from grapevine.scripts.forward.hooks.recovery.state import TrainingObjects, read_state, restore_state
from grapevine.scripts.forward.hooks.recovery.weight_broadcast import repair_drift
from grapevine.scripts.forward.hooks.tensors.digests import settings_of
from grapevine.scripts.forward.protocol.messages import Position, StateOffer
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.state.scope import join_scope
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import StateError, parameters_of
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice
from grapevine.system.torch_internals import version_of

#: The script may still use a forward pass after the state is loaded, if at most this many training forward passes lie in between.
NEAR_CALLS: Final = 16
STATE_MISMATCH: Final = "the training state received from another peer does not match this script"
PREMATURE: Final = (
    "training did not resume: the script ended after {} steps, but its checkpoint has {}. The checkpoint is unchanged; let the "
    "script run more steps or disable its early stopping, and add --resume-changed"
)
OTHER_PATH: Final = (
    "can't continue: the replay ran other forward passes than the run, such as fewer evaluations, so its best score may be wrong. "
    "If the script decides by the time, read it with grapevine.clock(). To continue anyway, add --resume-changed"
)


class WeakRegistry[T]:
    """Holds weak references to objects, in the order of their first use."""

    def __init__(self) -> None:
        self._all: list[weakref.ref[Any]] = []
        self._by_id: dict[int, weakref.ref[Any]] = {}

    def add(self, used: T) -> None:
        known = self._by_id.get(id(used))
        if known is None or known() is not used:
            self._by_id[id(used)] = weakref.ref(used)
            self._all.append(self._by_id[id(used)])

    def forget_dead(self) -> None:
        """Drop the references to deleted objects. This shifts the indices in `all`."""
        self._all = [each for each in self._all if each() is not None]
        self._by_id = {key: each for key, each in self._by_id.items() if each() is not None}

    def all(self) -> list[T | None]:
        """Return all registered objects, with None in place of each deleted one."""
        return [*map(call, self._all)]

    def alive(self) -> list[T]:
        return [each for each in map(call, self._all) if each is not None]


class FastForward:
    """Saves the training state for other peers and for checkpoints, and loads one when this peer fast-forwards.

    Attributes:
        describe: Returns the digests of the script's files, and additional values to store in a checkpoint.
        on_resume: Called with those values after the checkpoint is loaded.
        before_load: Called before a state is loaded.
        accepts_changes: Whether `--resume-changed` is set.
        optimizers: The optimizers that the script has used.
        modules: The modules that the script has used.
        scalers: The gradient scalers that the script has used.
        has_all_weights: Whether the last loaded state replaced all weights of this peer.
        reads: Logs and replays the values that the script reads from tensors.
    """

    def __init__(self, communicator: Communicator, inventory: Inventory) -> None:
        self._inventory = inventory
        self.describe: Callable[[], tuple[Mapping[str, str], object]] = lambda: ({}, None)
        self.on_resume: Callable[[Any], object] = lambda values: None
        self.before_load: Callable[[], object] = lambda: None
        self.accepts_changes = False
        self.optimizers = WeakRegistry[Optimizer]()
        self.modules = WeakRegistry[nn.Module]()
        self.scalers = WeakRegistry[GradScaler]()
        self.has_all_weights = True
        self.reads = TensorReadLog(communicator, lambda: not communicator.is_up_to_date or self._follows_end)
        communicator.before_event.append(self.reads.flush)
        self._communicator = communicator
        self._follows_end = False  # whether the last step loaded a final state, which lacks the script's variables
        self._state: dict[str, Any] | None = None  # received, but not loaded yet
        self._final: dict[str, Any] | None = None  # a loaded final state, kept until the script continues
        self._versions = 0  # the sum of the parameters' version counters after the last step
        self._path = 0  # the script's path up to the last step
        self._kept_alive: object = None  # keeps objects alive that another peer may need after the script drops them
        self._first_settings: list[float] | None = None  # the optimizer options at the first step
        self._progress: ProgressBar | None = None

    @property
    def training(self) -> TrainingObjects:
        return TrainingObjects(self.optimizers.all(), self.modules.alive(), self.scalers.alive(), self._inventory)

    @property
    def failure(self) -> ClusterError | None:
        """The error to report if the script ends now without the trained weights, or None."""
        communicator = self._communicator
        if communicator.failure is not None or communicator.is_up_to_date:
            return communicator.failure
        if communicator.link.view.can_resume and self._state is not None:
            return ClusterError(PREMATURE.format(communicator.profiler.steps, self._state["steps"]), ExitCode.CONFIG)
        return EndedWithoutWeights().as_error(ClusterError, ExitCode.INCOMPLETE)

    def destination(self) -> int | None:
        """Return the number of training forward passes at which the fast-forward ends, or None if no state has arrived yet."""
        return None if self._state is None else int(self._state["position"][0])

    @property
    def is_far_behind(self) -> bool:
        """Whether this peer is fast-forwarding and will not load a state soon."""
        communicator = self._communicator
        end = communicator.link.view.head if self._state is None else self._state["position"]
        return not communicator.is_up_to_date and end > (communicator.position[0] + NEAR_CALLS,)

    # events

    def begin(self) -> None:
        """Start a fast-forward. One that only repairs drift shows no progress bar."""
        self._inventory.begin_replay()
        self._progress = None if self._communicator.drift.is_copying else ProgressBar()

    def handle_reply(self) -> None:
        """Read the state if the daemon's reply delivered one, and update the progress bar."""
        view = self._communicator.link.view
        if view.state:
            self._state = _read_state_file(Path(view.state))
            self.reads.is_logged = self._state is None or bool({"has reads", "variables"} & self._state.keys())
        self.reads.is_lenient = self.accepts_changes
        self._show_progress()

    def _show_progress(self) -> None:
        communicator = self._communicator
        done = self._communicator.profiler.steps
        if self._progress is None or done < 3:  # the first steps are slow
            return
        if self._state is not None:
            total = self._state["steps"]
        else:  # the other peers report forward passes, so extrapolate the steps
            total = done * max([0, *communicator.link.view.head[:1]]) // max(communicator.position[0], 1)
        self._progress.update(done, max(total, done), time.monotonic())

    def close_progress(self) -> None:
        if self._progress is not None:
            self._progress.close()
            self._progress = None

    def before_step(self, optimizer: Optimizer) -> None:
        """Record an optimizer. Raises ClusterError if its options differ from those of the checkpoint."""
        self.optimizers.add(optimizer)
        self.reads.see_step()
        self._copy_if_scope_has_grown()
        if self._first_settings is None:
            settings = [*settings_of(optimizer.param_groups)]
            self._first_settings = settings
            is_checked = self._communicator.link.view.can_resume and not self.accepts_changes
            if is_checked and self._state is not None and self._state["first settings"] not in (None, settings):
                raise DifferentRun(CHECKPOINT_MISMATCHES["settings"]).as_error(ClusterError, ExitCode.REFUSED)

    def after_step(self, optimizer: Optimizer) -> None:
        """Repair any drift after an optimizer step, and then load or save the state if that is due."""
        communicator = self._communicator
        self._final = None
        self._follows_end = False
        repair_drift(communicator, self.training, optimizer)
        position = communicator.next_position()
        if not communicator.is_up_to_date:
            # Wait, because this may be the last step, and the code after the training loop needs the trained weights.
            while self._has_no_state(position) and communicator.link.view.stepped <= position:
                communicator.ask("step", position)
                if not communicator.link.view.state:
                    break
            self._load_if_due(position)
        if communicator.is_up_to_date:
            communicator.settings = settings_of(optimizer.param_groups)
            communicator.status = communicator.status._replace(stepped=position)
            self._versions = _versions(self.optimizers.alive())
            self._path = communicator.positions.path
            self._kept_alive = (
                (self.optimizers.alive(), self.modules.alive()) if communicator.link.view.is_needed else None
            )
            self._save_if_due(position)

    def before_call(self, position: Position, *, is_between_passes: bool) -> None:
        """Save or load the state before a forward pass, if the script has no optimizer whose steps could trigger that."""
        self.renew()
        if is_between_passes and not self.optimizers.all():
            if self._communicator.is_up_to_date:
                self._save_if_due(position)
            else:
                if self._has_no_state(position):
                    self._communicator.lookup(position)
                self._load_if_due(position)

    def renew(self) -> None:
        """Load a final state again, so that updates after the last step, such as a moving average, are not applied twice."""
        if self._final is not None:
            final = self._final
            self._final = None
            restore_state(self.training, final)

    def finish(self) -> None:
        """Wait until no peer needs this peer's log, and provide the final state on request."""
        communicator = self._communicator
        end = communicator.position[0] + 1, 0
        self.reads.flush()
        communicator.profiler.report_at_once()
        with communicator.profiler.breakdown.on("waiting"):
            communicator.ask("end", end)
        while communicator.link.view.save_after is not None:
            optimizers = self.optimizers.alive()
            is_unchanged = bool(optimizers) and self._versions == _versions(optimizers) and communicator.is_up_to_date
            if is_unchanged:
                offer, file = self._save(communicator.status.stepped, is_final=True)
            else:
                offer, file = StateOffer((), 0, True), ""
            with communicator.profiler.breakdown.on("waiting"):
                communicator.ask("end", end, offer, saved=file)

    # states

    def _copy_if_scope_has_grown(self) -> None:
        """Fetch a new state if a `grapevine.join` block starts to train weights that the last loaded state did not cover."""
        if (scope := join_scope()) is None or not scope.has_grown:
            return
        scope.has_grown = False
        communicator = self._communicator
        if communicator.is_up_to_date and communicator.status.loaded and communicator.link.view.has_original_donor:
            communicator.drift.is_copying = True
            communicator.start_fast_forward()

    def _has_no_state(self, position: Position) -> bool:
        return self._state is None or self._state["position"] < position

    def _save_if_due(self, position: Position) -> None:
        communicator = self._communicator
        after = communicator.link.view.save_after
        if after is not None and after <= position:
            with communicator.inside("sharing state"):
                offer, file = self._save(position, is_final=False)
                communicator.ask("", position, offer, saved=file)

    def _save(self, position: Position, *, is_final: bool) -> tuple[StateOffer, str]:
        """Write the state to a file for the daemon, and return its description and its path. The path is empty if saving failed."""
        began = time.monotonic()
        sources, values = self.describe()
        steps = self._communicator.profiler.steps
        metadata = {"position": position, "is_final": is_final, "steps": steps, "values": values}
        metadata |= {
            "first settings": self._first_settings,
            "has reads": True,
            "path": self._path if is_final else self._communicator.positions.path,
            "labels": [self._communicator.labels.trained, self._communicator.labels.pending],
        }
        try:
            packed = pack_tree(metadata | read_state(self.training, is_final=is_final))
            path = make_file(packed.numel())
            path.write_bytes(packed.numpy().data)
        except (StateError, BadSnapshot, OSError) as error:
            print_notice(f"can't save the training state: {getattr(error, 'strerror', error)}")
            return StateOffer(position, 0, is_final, steps=steps), ""
        offer = StateOffer(position, packed.numel(), is_final, time.monotonic() - began, steps, json.dumps(sources))
        return offer, str(path)

    def _load_if_due(self, position: Position) -> None:
        """End the fast-forward if the received state was saved at this position. Discard a state that the script has passed.

        Raises:
            ClusterError: If the state does not match this script.
        """
        communicator = self._communicator
        state = self._state
        if state is None or state["position"] > position:
            return
        self._state = None
        if state["position"] < position:
            return
        self.close_progress()
        path = communicator.positions.path  # checkpoints have it since format 5
        if not self.accepts_changes and state.get("path", path) != path:
            communicator.failure = ClusterError(OTHER_PATH, ExitCode.INCOMPLETE)
            raise communicator.failure
        self.before_load()
        try:
            self.has_all_weights = restore_state(self.training, state)
            communicator.labels.trained, communicator.labels.pending = map(int, state.get("labels", (0, 0)))
        except StateError as error:
            raise ClusterError(str(error), ExitCode.REFUSED) from None
        except ClusterError as error:
            communicator.failure = error
            raise
        except (LookupError, TypeError, ValueError, AttributeError, RuntimeError) as error:
            raise ClusterError(f"{STATE_MISMATCH}: {error!r}", ExitCode.REFUSED) from None
        communicator.is_up_to_date = True
        communicator.status = communicator.status._replace(loaded=position, lead=0)
        self._follows_end = state["is_final"]
        communicator.has_zeros = False
        self._final = state if state["is_final"] else None
        for signature in communicator.profiler.signatures:
            if (
                signature.sharding_spec
                and not signature.is_unchecked
                and (signature.sharding_spec.obstacle or signature.was_checked_on_zeros)
            ):
                signature.due = 0  # check again, because the last check used stale weights or placeholder inputs
        communicator.profiler.begin()
        if communicator.link.view.can_resume:
            self.on_resume(state["values"])
        if communicator.drift.is_copying:
            communicator.drift.is_copying = False
            return
        emit(FastForwarded(communicator.profiler.steps, communicator.link.view.can_resume))


def _read_state_file(path: Path) -> dict[str, Any] | None:
    """Read a state from a file, and delete the file. Return None if it is invalid; the daemon then fetches another one later."""
    try:
        state = unpack_tree(path.read_bytes())
        return {**state, "position": tuple(map(int, state["position"])), "is_final": bool(state["is_final"])}
    except BadSnapshot, OSError, KeyError, TypeError, ValueError, OverflowError:
        return None
    finally:
        remove_file(path)


def _versions(optimizers: Iterable[Optimizer]) -> int:
    """Return the sum of the parameters' version counters, which changes with every in-place update."""
    return sum(sum(map(version_of, parameters_of(optimizer))) for optimizer in optimizers)
