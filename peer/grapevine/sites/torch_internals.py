"""The private APIs of torch that a site uses. See system/torch_internals.py."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from torch import Tensor, nn

from grapevine.system.torch_internals import field, find

#: Takes the targets, and then the sources.
copy_each: Final[Callable[[Sequence[Tensor], Sequence[Tensor]], object]] = find("torch:_foreach_copy_")
#: The base class of BatchNorm and InstanceNorm.
NormBase: Final[type[nn.Module]] = find("torch.nn.modules.batchnorm:_NormBase")
INNER_SCHEDULERS: Final = field("torch.optim.lr_scheduler:SequentialLR._schedulers")
