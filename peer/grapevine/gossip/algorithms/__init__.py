"""All training algorithms, by their name in the option `--algorithm`."""

from __future__ import annotations

from collections.abc import Mapping

from grapevine.gossip.algorithm import Algorithm
from grapevine.gossip.algorithms.ad_psgd import ADPSGD
from grapevine.gossip.algorithms.al_dsgd import ALDSGD
from grapevine.gossip.algorithms.async_sgd import AsyncSGD
from grapevine.gossip.algorithms.choco_sgd import ChocoSGD
from grapevine.gossip.algorithms.diloco import DiLoCo
from grapevine.gossip.algorithms.dpsgd import DPSGD
from grapevine.gossip.algorithms.gradient_tracking import GradientTracking
from grapevine.gossip.algorithms.matcha import Matcha
from grapevine.gossip.algorithms.noloco import NoLoCo
from grapevine.gossip.algorithms.qg_dsgdm import QGDSGDm
from grapevine.gossip.algorithms.relay import RelaySGD
from grapevine.gossip.algorithms.ring_all_reduce import RingAllReduce
from grapevine.gossip.algorithms.shared_batch import SharedBatch
from grapevine.gossip.algorithms.slowmo import SlowMo
from grapevine.gossip.algorithms.sync_sgd import SyncSGD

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
