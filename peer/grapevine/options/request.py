"""The options of `grapevine run` and `grapevine.join`. The daemon and the scripts get the same object, as JSON.

scripts.py builds it. This module imports nothing that takes long, because each script loads it. Its fields with a help text in their
type declare the options that only scripts have; config.py evaluates these types.
"""

from __future__ import annotations  # otherwise the named tuple would evaluate them, and so import pydantic

import json
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, Literal, NamedTuple

lazy from pydantic import Field

from grapevine.options.interfaces import GOSSIP, LOOP, NO_SHARDS, OWN_VALUE, Without

#: The maximum number of peers with shared-batch. An elastic gossip run also has this many slots.
SLOTS: Final = 32
#: BatchNorm is as good with this many samples per peer as with the whole batch (Wu and He 2018, arXiv 1803.08494).
MIN_BATCH_NORM: Final = 16
COMPRESS_RATIO: Final = 64.0
#: The options for the log and the traces of a script's daemon.
OF_LOGS: Final = ("log_level", "log_format", "tracing")
CHECKPOINT_SECONDS: Final = 30.0
#: How long a stop waits for its checkpoint. By default, Slurm and Kubernetes kill a process 30 s after SIGTERM.
CHECKPOINT_AT_STOP_SECONDS: Final = 20.0
#: The limit for the files that `--hosts` copies, apart from those named with `--copy`.
MAX_MEGABYTES: Final = 200
SHARED_BATCH: Final = "shared-batch"
#: The algorithms that have the option --mix-gradients.
MIXING_GRADIENTS: Final = ("dpsgd", "matcha")


class ClusterRequest(NamedTuple):
    """The settings with which scripts join a cluster, from `grapevine run` or `grapevine.join`.

    Attributes:
        options: The values of `Config` with the defaults for scripts, except `listen`, `addresses` and `peer`.
        num_loops: The number of scripts that one daemon connects.
        seed: The seed of a new cluster, whose scripts then start before their daemon.
        short_seconds: With loader sharding, secondary processes go idle if an unsharded step is shorter than this.
        reloads: The loaders whose batches a fast-forward failed to skip, with the reasons. With `--split loader`, any entry prevents a
            late peer from skipping steps.
        words: The script and its arguments, for checkpoints of shared-batch.
        run_seed: The seed for these checkpoints, if this host starts the run.
        option_sources: Where the user has set each option.
        selection: Why Grapevine has selected the algorithm.
        script: The path or module of the script, which names the run if `--run` is not set.
        is_patient: Whether the hosts may start hours apart, because neither a launcher nor `--start-timeout` limits the wait.
        seed_file: The file in which a site that can restart stores its secret seed.
    """

    addresses: list[str]
    options: Mapping[str, Any] = {}
    num_loops: int = 1
    listen: str | None = None
    run: str | None = None
    whole_batches: bool = False
    resume_changed: bool = False
    mix_gradients: bool | None = None
    seed: int | None = None
    short_seconds: float = 0.0
    reloads: Mapping[str, str] = {}
    words: Sequence[str] = ()
    run_seed: int | None = None
    option_sources: Mapping[str, str] = {}
    selection: str = ""
    script: str = ""
    seed_file: str | None = None
    is_patient: bool = False

    announce: Annotated[
        str | None,
        "Public address of this host, if a router or a container maps it to --listen. Other peers then need no forwarder to reach it",
        Field(title="HOST:PORT"),
        OWN_VALUE,
    ] = None
    torchrun: Annotated[
        bool,
        "Run a DDP script that was written for torchrun. The result is the same as with torchrun --nproc-per-node 1",
        Without((LOOP, GOSSIP), "only `grapevine run` can set the variables of a script"),
    ] = False
    split: Annotated[
        Literal["calls", "loader"] | None,
        "How to shard the work. calls: shard each forward pass, with the same result as on one machine. loader: shard the data "
        "loader, so that the script sees only its shard of each batch, as with DDP (default: calls; whole batches with gossip)",
        NO_SHARDS,
    ] = None
    loss_reduction: Annotated[
        Literal["mean", "sum"] | None,
        "With --split loader: how the script's losses reduce over a batch. The gradients of the shards are averaged for mean, "
        "and added for sum. With gossip, this implies --split loader (default: inferred from the loss)",
        NO_SHARDS,
    ] = None
    min_batch_norm: Annotated[
        int, "Minimum number of samples per peer for a model with BatchNorm", Field(ge=1, strict=True), NO_SHARDS
    ] = MIN_BATCH_NORM
    full_precision: Annotated[bool, "Never quantize gradients or models, even on slow links"] = False
    trusted_network: Annotated[
        bool,
        "All-reduce gradients between hosts with torch.distributed (NCCL or gloo). It is faster, but has no encryption or authentication",
        Without((GOSSIP,), "the traffic between sites always passes through their daemons"),
    ] = False
    reload_data: Annotated[
        bool,
        "Make each peer load every batch, even while it catches up (fast-forwards). For datasets with side effects or hidden state",
        NO_SHARDS,
    ] = False
    site_steps: Annotated[
        int,
        "With --partition own, the number of optimizer steps at this site (default: from its framework, schedule or epoch)",
        Field(ge=1, strict=True),
        Without(
            (GOSSIP,), "all sites run the same steps; give a small site a smaller batch, or let it repeat its data"
        ),
    ] = 0
    keep_training: Annotated[
        bool,
        "With --partition own, keep training after another site finishes. The model can forget the data of that site",
    ] = False
    trust_optimizer: Annotated[
        bool,
        "With --partition own: declare that a custom optimizer adds no clipping or noise, so that the sites may exchange the "
        "gradients before its step",
    ] = False
    freeze_batch_norm: Annotated[
        int | None,
        "With --partition own, freeze the shared BatchNorm statistics after this many steps; 0 means never. Use the same value "
        "at all sites. Freezing can make deep networks diverge (default: automatic)",
        Field(ge=0, strict=True),
        Without((GOSSIP,), "call eval() on the BatchNorm layers instead"),
    ] = None

    @property
    def is_gossip(self) -> bool:
        return bool(self.options.get("algorithm", SHARED_BATCH) != SHARED_BATCH)

    @property
    def has_own_data(self) -> bool:
        return self.options.get("partition") == "own"

    @property
    def has_whole_batches(self) -> bool:
        """Whether each peer computes batches of its own, instead of shards of the same batch."""
        return self.whole_batches or self.has_own_data or (self.is_gossip and self.split is None)

    @property
    def weights_samples(self) -> bool:
        """Whether each sample has the same weight, rather than each peer."""
        return self.options.get("weighting") != "peers"

    @property
    def sums_gradients(self) -> bool:
        """Whether a gossip algorithm all-reduces the gradients before the step of the script's optimizer."""
        return self.options.get("algorithm") == "ring-all-reduce" and self.local_steps == 1

    @property
    def freezes_automatically(self) -> bool:
        """Whether the sites decide during the run if they freeze BatchNorm."""
        return self.freeze_batch_norm is None and self.has_own_data and self.sums_gradients

    @property
    def checks_batch_norm(self) -> bool:
        """Whether a site stops if its BatchNorm statistics are far from the common ones, and it does not freeze them."""
        is_wanted = bool(self.options.get("check_batch_norm", True))
        return is_wanted and self.has_own_data and self.freeze_batch_norm is None

    @property
    def splits_loader(self) -> bool:
        return self.is_gossip or self.whole_batches or self.split == "loader"

    @property
    def min_peers(self) -> int:
        return int(self.options.get("min_peers", self.options.get("peers", 1)))

    @property
    def compress_ratio(self) -> float:
        """0 without `--compress`."""
        return float(self.options.get("compress_ratio", COMPRESS_RATIO)) if self.options.get("compress") else 0.0

    @property
    def local_steps(self) -> int:
        return int(self.options.get("local_steps", 1))

    @property
    def metrics_port(self) -> int:
        return int(self.options.get("metrics_port", 0))

    @property
    def preset(self) -> str | None:
        return self.options.get("preset")

    @property
    def secret_file(self) -> str | None:
        return self.options.get("secret_file")

    @property
    def certificates(self) -> str | None:
        return self.options.get("certificates")

    @property
    def checkpoint(self) -> str | None:
        """The folder of `--checkpoint`, as an absolute path."""
        return self.options.get("checkpoint")

    @property
    def checkpoint_seconds(self) -> float | None:
        return self.options.get("checkpoint_every")

    def with_options(self, **options: object) -> ClusterRequest:
        return self._replace(options={**self.options, **options})

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def from_json(cls, text: str) -> ClusterRequest:
        return cls(**json.loads(text))
