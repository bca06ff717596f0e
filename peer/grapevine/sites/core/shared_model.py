"""Creates the memory that a site shares with its daemon, and the message that describes it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from torch.optim import Optimizer

from grapevine.channel.shared_memory import remove_file
from grapevine.gossip.core.descent import descent_of
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.gossip import PhaseModel
from grapevine.sites.channel.slots import make_slots, map_slots
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.gradient_mixing import complete_plan, exchanges_gradients
from grapevine.sites.core.model_vector import ModelVector
from grapevine.sites.core.second_moments import SecondMoments
from grapevine.training.footprint import script_footprint


class GradientMemory:
    """A slot for the gradient of each parameter, one for the change of all buffers, and then a flag for each slot. Raises OSError."""

    def __init__(self, model: ModelVector) -> None:
        num_buffers = model.message.num_elements - model.message.num_params
        self.shapes = (*((*each.shape, *[2] * each.is_complex()) for each in model.parameters), (num_buffers,))
        self.path = make_slots(self.shapes)
        self.slots, self.flags = map_slots(self.path, self.shapes)


class SharedModel[V: ModelVector](NamedTuple):
    """The shared memory of one phase.

    Attributes:
        gradients: None unless the site exchanges gradients.
        moments: None unless its neighbours average Adam's second moments.
    """

    model: V
    gradients: GradientMemory | None
    moments: SecondMoments | None
    message: PhaseModel


@contextmanager
def shared_model[V: ModelVector](
    make_vector: Callable[[], V], request: ClusterRequest, optimizers: Sequence[Optimizer], opaque: str | None
) -> Iterator[SharedModel[V]]:
    """Yield the memory for the plan of these optimizers. The daemon must map its files inside the block. Raises ClusterError.

    Args:
        opaque: The name of an optimizer that must step with local gradients, or None.
    """
    plan = complete_plan(request, optimizers, opaque)
    exchanges = exchanges_gradients(request, optimizers, opaque)
    with ExitStack() as files:
        try:
            model = make_vector()
            files.callback(remove_file, Path(model.message.path))
            message = model.message.with_plan(plan)._replace(footprint=script_footprint(model.parameters, optimizers))
            message = message._replace(descent=descent_of(*optimizers))
            if gradients := GradientMemory(model) if exchanges else None:
                files.callback(remove_file, gradients.path)
                message = message._replace(gradient_path=str(gradients.path), shapes=gradients.shapes)
            if moments := SecondMoments(model) if plan.mix_moments else None:
                files.callback(remove_file, moments.path)
                message = message._replace(moments_path=str(moments.path))
        except OSError as error:
            raise ClusterError(f"can't share the model with the daemon: {error.strerror}") from None
        yield SharedModel(model, gradients, moments, message)
