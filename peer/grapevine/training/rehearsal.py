"""Rehearses a validation before the first step, so that a mistake does not show only after the training.

An untrained model may cause errors that a trained one does not, such as a division by zero. Those only get a warning.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from torch import Tensor
from torch.utils.data import IterableDataset

from grapevine.system.logs import event
from grapevine.system.user_errors import describe_error
from grapevine.training.devices import is_out_of_memory
from grapevine.training.evaluate import BATCH, Cancelled, Evaluator
from grapevine.training.model.replica import Replica
from grapevine.training.seeding import preserved_generators
from grapevine.training.task import TaskError, has_step_code, share_attribute

log = logging.getLogger("grapevine.evaluation")

NUM_BATCHES: Final = 2


def rehearse_batches(replica: Replica, model: Tensor, batch_size: int) -> dict[str, float] | None:
    """Return the loss and the accuracy of a model [d] on a few test samples, or None after a warning. Raises TaskError."""
    count = 2 if isinstance(replica.test_data, IterableDataset) else NUM_BATCHES * min(batch_size, BATCH)
    with _judged(replica, "the validation", (ArithmeticError,), Exception), preserved_generators():
        loss, accuracy = Evaluator(replica, count, batch_size).test(model)
        return {"loss": loss} | ({} if accuracy is None else {"accuracy": accuracy})
    return None


def rehearse_metrics(replica: Replica, model: Tensor, cancelled: Callable[[], bool]) -> dict[str, float] | None:
    """Return the result of `Task.evaluate`, and undo its changes. Return None if it was cancelled or has warned. Raises TaskError."""
    with (
        _judged(replica, "evaluate()", (), (TypeError, AttributeError, FileNotFoundError)),
        replica.model.trial(replica.task),
    ):
        return Evaluator(replica).metrics(model, cancelled, may_interrupt=True)
    return None


@contextmanager
def _judged(
    replica: Replica,
    what: str,
    harmless: tuple[type[Exception], ...],
    fatal: type[Exception] | tuple[type[Exception], ...],
) -> Iterator[None]:
    task = replica.task
    try:
        yield
    except Cancelled:
        pass
    except TaskError:
        raise
    except (Exception, SystemExit) as error:
        is_set_later = any(share_attribute(task, writer, "evaluate") for writer in ("loss", "loss_and_outputs"))
        may_need_training = is_set_later or has_step_code(task) or bool(replica.hooks)
        is_certain = isinstance(error, fatal) and not (isinstance(error, harmless) or is_out_of_memory(error))
        if isinstance(error, NameError | ImportError) or (
            is_certain and not (may_need_training and _is_of_unset_value(error))
        ):
            raise TaskError(
                f"{what} of task {task.name!r} fails before the training: {describe_error(error)}."
            ) from error
        message = "%s of task %r fails for the untrained model. If it also fails later, the run has no results on the test set: %s"
        log.warning(message, what, task.name, describe_error(error), extra=event("rehearsal-failed"))


def _is_of_unset_value(error: BaseException) -> bool:
    """Return whether the error may come from an attribute that only the training sets."""
    return isinstance(error, AttributeError) or "NoneType" in str(error)
