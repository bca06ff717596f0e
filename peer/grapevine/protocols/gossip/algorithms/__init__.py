"""All training algorithms, by their name in the option `--algorithm`."""

from __future__ import annotations

from collections.abc import Mapping

from grapevine.protocols.gossip.algorithm import Algorithm
from grapevine.protocols.gossip.algorithms.ad_psgd import ADPSGD
from grapevine.protocols.gossip.algorithms.al_dsgd import ALDSGD
from grapevine.protocols.gossip.algorithms.async_sgd import AsyncSGD
from grapevine.protocols.gossip.algorithms.choco_sgd import ChocoSGD
from grapevine.protocols.gossip.algorithms.diloco import DiLoCo
from grapevine.protocols.gossip.algorithms.dpsgd import DPSGD
from grapevine.protocols.gossip.algorithms.gradient_tracking import GradientTracking
from grapevine.protocols.gossip.algorithms.matcha import Matcha
from grapevine.protocols.gossip.algorithms.noloco import NoLoCo
from grapevine.protocols.gossip.algorithms.qg_dsgdm import QGDSGDm
from grapevine.protocols.gossip.algorithms.relay import RelaySGD
from grapevine.protocols.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.protocols.gossip.algorithms.shared_batch import SharedBatch
from grapevine.protocols.gossip.algorithms.slowmo import SlowMo
from grapevine.protocols.gossip.algorithms.sync_sgd import SyncSGD

ALGORITHMS: Mapping[str, type[Algorithm]] = {
    cls.name: cls
    for cls in (
        SharedBatch,
        RingAllReduce,
        DPSGD,
        Matcha,
        SlowMo,
        DiLoCo,
        NoLoCo,
        QGDSGDm,
        GradientTracking,
        ChocoSGD,
        ALDSGD,
        SyncSGD,
        AsyncSGD,
        ADPSGD,
        RelaySGD,
    )
}
