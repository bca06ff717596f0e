"""Declare the options of a run, and validate their values.

Every option is declared once, and its type says which interfaces have it (interfaces.py). The options of all runs are fields of `Config`.
Those of one algorithm, topology, closing policy or partition are in methods.py, and those that only scripts have in request.py and
launching.py. Flags (`--chunk-seconds`), environment variables (`GRAPEVINE_CHUNK_SECONDS`), keys of the config file (`chunk_seconds`) and
the reference of the options are derived from these fields. sources.py reads the values.
"""

import os
import re
import typing
import unicodedata
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ModelWrapValidatorHandler,
    PrivateAttr,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    TypeAdapter,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import PydanticCustomError

from grapevine.options.default_graph import default_graph
from grapevine.options.interfaces import (
    COMPARE,
    JOIN,
    NOT_SIMULATED,
    ONLY_RUN,
    ONLY_SCRIPTS,
    OWN_VALUE,
    PER_HOST,
    SCRIPTS,
    SIMULATE,
    Addressed,
    Chosen,
    Compared,
    Emulated,
    Evaluated,
    Limit,
    NoJoin,
    OfPeer,
    OfTask,
    PerHost,
    Real,
    Result,
    Validated,
    Without,
)
from grapevine.options.launching import Launch
from grapevine.options.methods import (
    ALIKE,
    CHOICES,
    CHUNKS,
    METHODS,
    Alike,
    Compressing,
    DPSGDOptions,
    LocalStepsOptions,
    Options,
    PlugInOptions,
    SharedBatchOptions,
)
from grapevine.options.plan import Origins, default_weighting, has_iid_data, stated
from grapevine.options.plug_ins import OPTION_TABLES, is_class_spec, option_texts
from grapevine.options.request import CHECKPOINT_SECONDS, ClusterRequest
from grapevine.options.selection import select_for_task
from grapevine.options.task_names import is_own_task
from grapevine.system.address import host_of
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_PEERS
from grapevine.wire.wire_dtype import WireDtype
from grapevine_topology import TOPOLOGIES, VARYING
from grapevine_topology.suggestion import suggest

#: The name of the task without a model, with which the simulator measures only times. Real processes do not support it.
TIMING = "timing"

#: The value of the option `task` if the user's own script trains the model (`grapevine run`, `grapevine.join`), so that there is no task.
SCRIPT = "script"

#: The value of `--device` that means an accelerator if the task can use one, and otherwise the CPU.
AUTO = "auto"

#: The default of `--start-timeout` with private data. A site that is still loading its data does not answer yet.
SITES_START_SECONDS = 600.0

#: torch's default learning rates of the built-in optimizers for which SGD's rate is far too large.
ADAPTIVE_RATES = {"adam": 1e-3, "adamw": 1e-3}

#: Options that have another name on the command line. The user repeats `--address` for each address, so this name is in the singular.
FLAGS = {"addresses": "--address", "module": "-m"}
FLAGS |= {name: "--" + name.replace("_options", "-option") for name in OPTION_TABLES}

#: The default of `--monitor-mode`. The name of another metric does not show its direction.
MONITOR_MODES = {"loss": "min", "accuracy": "max", "acc": "max"}


_AFTER_SCRIPT = Without(SCRIPTS, "write the arguments of a script after its name")
_ALWAYS_RESUMES = Without(SCRIPTS, "a script always continues from the folder of --checkpoint")


def default_monitor_mode(monitor: object) -> str | None:
    """Return "min" or "max" for a name of the loss or the accuracy, such as val_loss or Test/Acc. Return None for other metrics."""
    return MONITOR_MODES.get(re.sub(r"^(val|valid|validation|test|eval)[_/]", "", str(monitor).lower()))


def split_list(value: object) -> object:
    """Return the parts of a text such as "0=4x; 1=2x" as a tuple. Return other values, such as lists from a file, unchanged."""
    return tuple(word.strip() for word in value.split(";") if word.strip()) if isinstance(value, str) else value


class Config(BaseModel):
    """The options of a run. An option of the type `Alike` must be equal on all peers. Two peers compare these options when they connect.

    The fields of this class are the options that every run has. Other options exist only with some algorithms, topologies, closing policies
    or partitions; `method` and `options_of` return them.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    # the run
    run: Alike[str] = Field(
        "grapevine",
        min_length=1,
        description="Name of the run, shown on its web page and in its metrics. Peers only connect to peers of the same run (default:"
        " grapevine. For a script: its name and a number)",
    )
    peers: Alike[int] = Field(
        8,
        ge=1,
        le=MAX_PEERS,
        description="Number of peers on all hosts (default: 8. For a script: all that --local, --hosts or Slurm start; else "
        "--min-peers, or up to 32 for ring-all-reduce, slowmo and diloco)",
    )
    seed: Alike[int] = Field(
        0,
        ge=0,
        lt=2**63,
        description="Seed of all random choices: initial model, order of the data, random graphs, emulated delays. A script's own "
        "seed has precedence, and this one never seeds its privacy noise",
    )

    # how peers exchange models
    algorithm: Compared[Alike[str]] = Field(
        "shared-batch",
        description="How the peers combine their models or gradients. Use module:Class for a plug-in, or a built-in algorithm (default: "
        "shared-batch; dpsgd with --topology or round options such as --closing. "
        "For a script: shared-batch; ring-all-reduce with --partition own; dpsgd with --topology or round options; with only "
        "--local-steps, diloco with --outer-lr 1, --outer-momentum 0.5 and --closing deadline)",
    )
    topology: Alike[str] = Field(
        "ring",
        description="Communication graph: ring, torus, complete, star, exponential, random-regular, erdos-renyi, "
        "geometric, the time-varying graphs base and equidyn, a file with edges or a mixing matrix, or module:Class for a "
        "plug-in (default: for dpsgd, ring up to 4 peers, base up to 8 with IID data, else random-regular; complete for "
        "shared-batch and noloco; star for sync-sgd and async-sgd; else ring)",
    )
    algorithm_options: Alike[tuple[str, ...]] = Field(
        (), description="NAME=VALUE: set an option of a plug-in algorithm. May be repeated"
    )
    topology_options: Alike[tuple[str, ...]] = Field(
        (),
        description="NAME=VALUE: set an option of a plug-in topology. May be repeated. For an ambiguous topology file, set format to "
        "edges, directed-edges, mixing or adjacency",
    )

    # format of vectors on the network
    wire_dtype: Alike[str | None] = Field(
        None,
        description="Format in which peers send models and gradients: fp32, bf16, fp16, int8, or top-k:R, which sends the fraction R of "
        "the values (default: fp32; int8 for choco-sgd; on a slow link, int8 for shared-batch and 2 bits for the slices of "
        "--mixing-order auto)",
    )

    # when a round ends
    closing: Compared[Alike[Literal["barrier", "first", "quorum", "deadline", "none"]]] = Field(
        "first",
        description="When a round ends. first: when the first peer finishes its batch; barrier: when all peers do; quorum: when a "
        "fraction of the neighbours do; deadline: after a time limit; none: rounds are asynchronous "
        "(default: none for shared-batch, relay, ad-psgd and async-sgd, else first; with --partition own, all sites finish their batches. "
        "For a script: none for relay and ad-psgd, barrier for ring-all-reduce and local steps with --partition own, else first)",
    )
    round_timeout: float = Field(
        300.0,
        gt=0,
        description="Seconds without progress after which a round closes, with any --closing, or a transfer fails",
    )
    in_flight: Literal["carry", "redo", "drain"] = Field(
        "carry",
        description="What happens to a gradient that is not finished when the round ends. carry: it counts in the next round; "
        "redo, for tasks: it is recomputed, unless the peer is too slow to finish one within a round; drain: the peer waits for it",
    )
    weighting: Alike[Literal["samples", "peers", "relative"]] = Field(
        "peers",
        description="How the updates of the peers are weighted. peers: equally; samples: in proportion to the samples that the peer "
        "has computed; relative, for tasks: likewise, but the mean learning rate stays the same, and stale gradients "
        "count less (default: with IID data, relative if the algorithm has it, else samples; with other data, peers. For "
        "a script: samples; peers with relay)",
    )
    quarantine: Alike[bool] = Field(
        True,
        description="Gossip scales down updates that are far larger than the other peers'. --no-quarantine uses them as they are",
    )

    # training
    task: Chosen[Alike[str]] = Field(
        "digits",
        description="What to train: digits, digits-cnn, fashion-mnist, cifar10, cifar100, or your own task as file.py, "
        "file.py:Class or module:Class. The command simulate also accepts timing, which has no model",
    )
    task_options: Annotated[Alike[tuple[str, ...]], OWN_VALUE, _AFTER_SCRIPT] = Field(
        (),
        description="NAME=VALUE: set an option of your own task, as --NAME VALUE does. May be repeated. With --task, --help lists them",
    )
    batch_size: Annotated[Chosen[int], OWN_VALUE] = Field(
        16,
        ge=1,
        le=10_000_000,
        description="Number of samples for one optimizer step. Use the same value as on a single machine. With shared-batch, this is "
        "the global batch size; with other algorithms, it is the batch size per peer. With join, it is only that of this host",
    )
    chunks: Chosen[int] = Field(
        0,
        ge=0,
        le=10_000,
        description="Always compute a batch in this many micro-batches (chunks). If a round ends early, the finished ones count. "
        "0: use one pass, unless the peer is a straggler or an emulated device, and chunks give the same gradient. With shared-batch, "
        "this only affects --chunk-seconds (default: 0; built-in tasks have 4 or 8)",
    )
    lr: Chosen[Alike[float]] = Field(0.1, gt=0, description="Learning rate (default: 0.1; 0.001 for adam and adamw)")
    optimizer: Chosen[Alike[str]] = Field(
        "sgd", description="Optimizer: sgd, momentum, adam or adamw. A task can define others"
    )
    partition: Alike[Literal["iid", "iid-fixed", "sorted", "shards", "dirichlet", "own"]] = Field(
        "iid",
        description="How the training data is partitioned among the peers. iid: random shards, which rotate among the peers; "
        "iid-fixed: each peer keeps its random shard; sorted, shards, dirichlet: non-IID, "
        "by class label; own: federated training, in which each peer has its own dataset and never sends it. Scripts have iid and own",
    )
    check_batch_norm: Annotated[bool, NOT_SIMULATED] = Field(
        True,
        description="With --partition own, a site stops early if its BatchNorm statistics are far from those of the other sites. "
        "--no-check-batch-norm trains on, and accepts a less accurate model",
    )
    trainer: Real[OfTask[Literal["auto", "thread", "process"]]] = Field(
        "auto",
        description="Where a peer computes gradients. thread: in a thread of its own process; process: in a second process, if the "
        "task keeps no state; auto: thread",
    )
    device: Real[Chosen[str]] = Field(
        "cpu",
        description="Device that computes gradients: cpu, cuda, mps, xpu, or auto for a GPU if the task can use one. A host's GPUs are "
        "assigned round-robin; cuda:1 selects one (default: auto for peer and join, else cpu)",
    )

    # emulated devices
    scenario: Compared[Emulated[str]] = Field(
        "none",
        description="Emulate heterogeneous machines or a slow network: none, one-4x, one-10x, exp, hetero-1-to-4, bimodal, pareto, "
        "pause, wan, faulty (a misconfigured peer; only in simulations), or a TOML file with your own scenario",
    )
    straggler: Emulated[tuple[str, ...]] = Field(
        (),
        description="Emulate a slow peer: 0=4x makes peer 0 four times slower. Other forms: all=exp:1.0, 3=pareto:2, 2=pause:30s@20s, "
        "1=trace:FILE. May be repeated",
    )
    chunk_seconds: Emulated[float] = Field(
        0.0,
        ge=0,
        description="Emulate the speed of a device: each micro-batch (chunk) takes this many seconds. 0: as fast as possible",
    )

    # when to stop
    target_loss: Limit[float | None] = Field(
        None, gt=0, description="Stop when the loss of the mean model has fallen to this value"
    )
    max_rounds: Limit[int | None] = Field(None, ge=1, description="Stop after this many rounds")
    max_samples: Limit[int | None] = Field(
        None,
        ge=1,
        description="Stop when the cluster has trained on this many samples. "
        "The learning-rate schedule of a task can use this number",
    )
    max_epochs: Limit[float | None] = Field(
        None,
        gt=0,
        description="Stop when the cluster has trained on this many times the samples of the training set. May be a fraction",
    )
    max_seconds: Limit[float | None] = Field(
        None,
        gt=0,
        description="Stop after this many seconds of training. Without another limit, the learning-rate schedule of a task follows it",
    )
    monitor: Validated[Alike[str | None]] = Field(
        None,
        min_length=1,
        description="Save the best model by this result of the validations: loss, accuracy, or a metric of the task. "
        "Names such as val_loss, test_loss and val_acc work too, in any letter case. The file is that of --save with .best in its name",
    )
    monitor_mode: Validated[Alike[Literal["min", "max"] | None]] = Field(
        None,
        description="Whether the best value of --monitor is the lowest or the highest (default: min for loss, max for accuracy, "
        "also under names such as val_loss and val_acc)",
    )
    early_stopping_patience: Validated[Alike[int | None]] = Field(
        None,
        ge=1,
        description="Stop when --monitor, by default the loss, has not improved for this many epochs, or intervals of --eval-steps",
    )
    early_stopping_threshold: Validated[Alike[float]] = Field(
        0.0, ge=0, description="For early stopping, an improvement must be larger than this amount"
    )
    eval_steps: Validated[Alike[int | None]] = Field(
        None,
        ge=0,
        description="Rounds between two validations on the test set; 0: only at the end (default: as often as 5 % of the time allow, "
        "and with --monitor also after each epoch)",
    )
    eval_every: Evaluated[float] = Field(
        0.25, gt=0, description="Seconds between two evaluations of the mean model's training loss"
    )
    eval_samples: Evaluated[int] = Field(
        2000, ge=0, description="Evaluate models on this many random samples; 0: on all samples"
    )
    report: Compared[Result[Path | None]] = Field(None, description="JSON file for the results of the run (the report)")
    track: PerHost[Evaluated[Literal["tensorboard", "wandb", "mlflow"] | None]] = Field(
        None, description="Send losses and metrics to this experiment tracker"
    )
    save: Real[Result[Path | None]] = Field(
        None,
        description="File or folder for the final model; none: do not save it (default: grapevine-model.safetensors; "
        "the command peer adds its id)",
    )
    checkpoint: Real[Path | None] = Field(
        None,
        description="Folder in which each peer saves checkpoints. After an interruption, the same command resumes the run",
    )
    checkpoint_every: Real[float] = Field(
        CHECKPOINT_SECONDS,
        ge=0,
        description="Seconds between two checkpoints (default: 30, and more if saving takes long)",
    )
    resume: Annotated[NoJoin[Real[str]], _ALWAYS_RESUMES] = Field(
        "auto",
        min_length=1,
        description="Model with which the run starts. auto: the newest checkpoints in --checkpoint, if there are any; never: a new "
        "model; or the path of another run's checkpoints",
    )
    resume_changed: Real[bool] = Field(
        False, description="Resume from a checkpoint even if the code, its arguments or a task's data changed"
    )

    # the network
    peer: Addressed[int | None] = Field(None, ge=0, lt=MAX_PEERS, description="Id of this peer: 0, 1, 2 and so on")
    listen: OfPeer[str] = Field(
        "127.0.0.1:0",
        description="HOST:PORT at which this peer accepts connections; port 0: any free port (default: the --address of this peer. "
        "For a script: it receives the connections to --announce, or else to the first address of --join)",
    )
    addresses: Addressed[tuple[str, ...]] = Field(
        (),
        description="HOST:PORT at which the others reach a peer. Repeat the option for the peers in the order of their ids. "
        "The last peers need none if they can connect to the others, as from behind NAT. One address without --peers and --peer opens a "
        "run that any number of hosts can join, by default with dpsgd and --preset wan",
    )
    secret_file: Real[Path | None] = Field(
        None,
        description="File with the secret of the cluster, which `grapevine secret` creates (default: the variable GRAPEVINE_SECRET; on "
        "a single host or in an open run, a file that Grapevine creates for you)",
    )
    certificates: Real[Path | None] = Field(
        None,
        description="Folder with your own certificates, which replace the secret: ca.crt, tls.crt and tls.key",
    )
    metrics_port: Real[int] = Field(
        0,
        ge=-1,
        le=65535,
        description="Port of the web page and of /metrics. If a command starts several peers, the first has this port, and the others"
        " have the next ones. 0: any free port, closed to other hosts; -1: none",
    )
    page: OfPeer[OfTask[str | None]] = Field(
        None,
        description="Address of the web page, as the log shows it. Set it if a proxy serves the page (default: that of --metrics-port)",
    )
    metrics_eval_every: Real[Evaluated[float]] = Field(
        0.0,
        ge=0,
        description="Seconds between two further validations of each peer's own replica, for its metrics and its page; 0: none",
    )
    preset: Literal["local", "lan", "wan"] = Field(
        "local",
        description="Network timeouts. local: all peers are on one host; lan: on a local network; "
        "wan: on a wide-area network (default: local if all addresses are loopback, else lan)",
    )
    min_peers: NoJoin[Real[int | None]] = Field(
        None,
        ge=1,
        le=MAX_PEERS,
        description="Start training when this many peers are connected. The others join later (default: all peers; after "
        "--start-timeout, more than half of them. For a script: the number of --local or --peers, or else 1)",
    )
    start_timeout: Real[float] = Field(
        60.0,
        gt=0,
        description="Seconds to wait at startup for all peers to connect; more if the model loads slowly. A script with shared-batch "
        "waits only for the host that begins the run. Unless you set it, a peer that you start by hand then keeps waiting"
        " for enough peers, for up to a day (default: 60; 600 with --partition own. For a script: with gossip 120, or 600"
        " with --min-peers or --partition own)",
    )
    log_level: Annotated[Literal["debug", "info", "warning", "error"], PER_HOST, Without((COMPARE,))] = Field(
        "warning", description="Minimum level of log messages (default: warning. For a script: error)"
    )
    log_format: Annotated[Literal["text", "json"], PER_HOST, Without((SIMULATE,))] = Field(
        "text",
        description="Format of the log. text: human-readable; json: one JSON object per line, on standard error",
    )
    tracing: Real[bool] = Field(
        False,
        description="Export each round, or a script's sharding plans and leaders, as OpenTelemetry spans. The OTEL_* variables set "
        "the receiver. Needs grapevine-train[tracing]",
    )

    _choice_values: dict[str, Options] = PrivateAttr(default_factory=dict)
    _misplaced: dict[str, object] = PrivateAttr(default_factory=dict)
    _origins: Origins = PrivateAttr(default_factory=Origins)
    _is_seed_inherited: bool = PrivateAttr(default=False)
    _own_batch_size: int = PrivateAttr(default=0)

    @field_validator("algorithm")
    @classmethod
    def _algorithm(cls, value: str) -> str:
        if value not in METHODS and not is_class_spec(value):
            raise PydanticCustomError("literal_error", "no such algorithm")
        return value

    @field_validator("run")
    @classmethod
    def _run(cls, value: str) -> str:
        return unicodedata.normalize("NFC", value)  # macOS saves ö as two characters, but peers compare the text

    @field_validator("report", "save", "checkpoint", "resume", "secret_file", "certificates", "scenario", mode="before")
    @classmethod
    def _home(cls, value: object) -> object:
        """Replace ~ by the home folder. A shell does not do this in files, or after the = of an option."""
        return os.path.expanduser(value) if isinstance(value, str | Path) else value

    @field_validator("device")
    @classmethod
    def _device(cls, value: str) -> str:
        if not re.fullmatch(r"cpu|(?!cpu)[a-z]+(:(0|[1-9][0-9]?))?", value):
            raise ValueError("write cpu, or a device of torch, such as cuda, cuda:1, mps or xpu")
        return value

    @field_validator("listen")
    @classmethod
    def _listen(cls, value: str) -> str:
        if not host_of(value):
            raise ValueError("write HOST:PORT; 0.0.0.0 means all addresses of this host, and port 0 any free port")
        return value

    @field_validator("wire_dtype")
    @classmethod
    def _wire_dtype(cls, value: str | None) -> str | None:
        return None if value is None else str(WireDtype.parse(value))  # one spelling, because peers compare the text

    @field_validator("straggler", "addresses", mode="before")
    @classmethod
    def _split(cls, value: object) -> object:
        return split_list(value)

    @field_validator(*OPTION_TABLES, mode="before")
    @classmethod
    def _option_table(cls, value: object) -> object:
        return tuple(f"{name}={text}" for name, text in sorted(option_texts(value).items()))

    @model_validator(mode="wrap")
    @classmethod
    def _with_choice_options(cls, values: Any, handler: ModelWrapValidatorHandler[Config]) -> Config:
        """First validate the options that every run has, then those of the chosen algorithm, topology, closing policy and partition. The
        defaults of an algorithm or optimizer do not count as set by the user."""
        if not isinstance(values, Mapping):
            return handler(values)
        algorithm, reason = select_for_task(values)
        defaults = {"algorithm": algorithm, **METHODS.get(algorithm, Options).shared_defaults(values)}
        defaults["weighting"] = default_weighting(algorithm, values)
        if not is_own_task(values.get("task")):
            defaults.setdefault("chunks", CHUNKS)
        if values.get("partition") == "own" and values.get("min_peers") is None:
            defaults["start_timeout"] = SITES_START_SECONDS
        if rate := ADAPTIVE_RATES.get(str(values.get("optimizer"))):
            defaults["lr"] = rate
        if values.get("early_stopping_patience") is not None:
            defaults["monitor"] = "loss"
        if mode := default_monitor_mode(values.get("monitor", defaults.get("monitor"))):
            defaults["monitor_mode"] = mode
        made = handler({**defaults, **{name: value for name, value in values.items() if name not in CHOICE_OPTIONS}})
        made.model_fields_set.difference_update(defaults.keys() - values.keys())
        left = {name: value for name, value in values.items() if name in CHOICE_OPTIONS}
        for choice, table in CHOICES.items():
            if choice == "topology" and isinstance(made.method, DPSGDOptions) and made.has_default_graph:
                # This default depends on validated values, so it is written past the frozen model.
                made.__dict__["topology"] = default_graph(
                    made.peers, made.wire_dtype, made.method, values, is_iid=made.is_iid
                )
            kind = table.get(getattr(made, choice), PlugInOptions if choice == "algorithm" else Options)
            made._choice_values[choice] = kind.model_validate(
                {name: left.pop(name) for name in kind.model_fields if name in left}
            )
        made._misplaced.update(left)
        made._origins = Origins(dict.fromkeys(values, "given"), reason)
        return made

    @model_serializer(mode="wrap")
    def _flat(self, handler: SerializerFunctionWrapHandler, info: SerializationInfo) -> dict[str, Any]:
        values: dict[str, Any] = handler(self)
        for options in self._choice_values.values():
            values |= options.model_dump(mode=info.mode, exclude_unset=info.exclude_unset)
        return values | self._misplaced

    @model_validator(mode="after")
    def _together(self) -> Config:
        if self.task_options and not is_own_task(self.task):
            raise ValueError(
                f"task_options: {self.task} is built in, and has no options; add --task with your own task"
            )
        if self.min_peers is not None and self.min_peers > self.peers:
            raise ValueError(f"min_peers: the run has only {peers_text(self.peers)}, not {self.min_peers}")
        if self.checkpoint is None and self.checkpoint_every != type(self).model_fields["checkpoint_every"].default:
            raise ValueError("checkpoint_every: this option needs --checkpoint FOLDER")
        return self

    @model_validator(mode="after")
    def _with_validations(self) -> Config:
        if self.monitor is None and (self.monitor_mode or self.early_stopping_patience):
            raise ValueError(
                f"{'monitor_mode' if self.monitor_mode else 'early_stopping_patience'}: this option needs --monitor METRIC"
            )
        if self.monitor is not None and self.monitor_mode is None:
            raise ValueError(
                f"monitor: add --monitor-mode min if a lower {self.monitor} is better, or --monitor-mode max"
            )
        if self.early_stopping_threshold and self.early_stopping_patience is None:
            raise ValueError("early_stopping_threshold: this option needs --early-stopping-patience")
        if self.monitor is not None and self.eval_steps == 0:
            raise ValueError("eval_steps: 0 turns off the validations that --monitor and early stopping need")
        return self

    @property
    def method(self) -> Options:
        """The options of the chosen algorithm."""
        return self._choice_values["algorithm"]

    @property
    def has_default_graph(self) -> bool:
        """Whether Grapevine chooses the graph (default_graph.py)."""
        return self.algorithm == "dpsgd" and "topology" not in self.model_fields_set

    @property
    def is_open(self) -> bool:
        """Whether the run begins with one peer that others can reach, so that `peers` says nothing about its size."""
        return self.peers == 1 and bool(self.addresses)

    @property
    def has_private_randomness(self) -> bool:
        """Whether partners must be unable to predict a task's random numbers: the data is private, and the local user set no seed."""
        return self.partition == "own" and (self._is_seed_inherited or "seed" not in self.model_fields_set)

    def with_inherited_seed(self) -> Config:
        """Return a copy whose seed does not count as the local user's choice, because it is a default or comes from another peer."""
        made = self.model_copy()
        made._is_seed_inherited = self.partition == "own" and "seed" in self.model_fields_set
        return made

    def with_own_batch_size(self, size: int) -> Config:
        """Return the run's options for a host that joins with this `--batch-size`. Raise ConfigError if it would outweigh the others.

        `batch_size` stays that of the run, and is the only one that other peers get."""
        if size > self.batch_size:
            needs: dict[str, bool] = {
                "algorithm": self.algorithm in ("dpsgd", "matcha", "ring-all-reduce"),
                "partition": self.is_iid,
                "local_steps": self.local_steps == 1,
                "weighting": self.weighting != "peers",
            }
            for name in (name for name, is_met in needs.items() if not is_met):
                raise ConfigError(
                    f"--batch-size: a host can't exceed the run's batch of {self.batch_size} samples, because "
                    f"{stated(name, getattr(self, name))}; leave it out, or lower it to save memory"
                )
        made = self.model_copy()
        made._own_batch_size = 0 if size == self.batch_size else size
        return made

    @property
    def own_batch_size(self) -> int:
        """The `--batch-size` of `grapevine join`, or 0 if it is that of the run (training/chunks/own_batch.py)."""
        return self._own_batch_size

    @property
    def pass_samples(self) -> int:
        """The batch size for checks and evaluations, which fits into this host's memory."""
        return min(self.batch_size, self._own_batch_size or self.batch_size)

    @property
    def own_chunks(self) -> int:
        """The number of whole chunks in this host's batch, at least 1."""
        return max((self._own_batch_size or self.batch_size) * self.batch_chunks // self.batch_size, 1)

    @property
    def origins(self) -> Origins:
        """Where the options come from, and why the algorithm is selected."""
        return self._origins

    def with_origins(self, origins: Origins) -> Config:
        made = self.model_copy()
        made._origins = origins
        return made

    def options_of(self, choice: str) -> dict[str, Any]:
        """Return the options that exist only with the chosen value of `choice`: "topology", "closing" or "partition"."""
        return self._choice_values[choice].model_dump()

    def options_in_effect(self) -> set[str]:
        """Return the names of all options that exist with the chosen algorithm, topology, closing policy and partition."""
        return {name for part in (self, *self._choice_values.values()) for name in type(part).model_fields}

    def ignored(self) -> dict[str, str]:
        """Return a reason such as "--algorithm is relay" for each option that is set, but does not exist with the chosen values."""
        choices = {name: CHOICE_OPTIONS[name].choice for name in self._misplaced}
        return {name: stated(choice, getattr(self, choice)) for name, choice in choices.items()}

    def misplaced(self, strict: Collection[str] = ()) -> dict[str, str]:
        """Return an error message for each option that the user set, but that the chosen algorithm, topology, policy or partition ignores.

        Args:
            strict: The options for which even the default value is an error.
        """
        messages = {}
        for name, value in self._misplaced.items():
            if name not in strict and CHOICE_OPTIONS[name].is_default(value):
                continue
            choice, having = CHOICE_OPTIONS[name].choice, joined(CHOICE_OPTIONS[name].fields, "or")
            messages[name] = (
                f"{flag(name)}: {getattr(self, choice)} does not have this option; it is for {flag(choice)} {having}"
            )
        for choice, built_in in (("algorithm", METHODS), ("topology", (*TOPOLOGIES, *VARYING))):
            if getattr(self, name := f"{choice}_options") and (value := getattr(self, choice)) in built_in:
                messages[name] = (
                    f"{flag(name)}: {value} is built in, and this option is for {flag(choice)} module:Class"
                )
        return messages

    @property
    def is_lr_given(self) -> bool:
        """Whether the user or the task's `defaults` set `lr`. Otherwise it is the default for `optimizer`."""
        return "lr" in self.model_fields_set

    @property
    def is_iid(self) -> bool:
        """Whether one peer's samples can replace those of another."""
        return has_iid_data(self.partition, shares_batches=self.method.shares_batches)

    @property
    def waits_for_sites(self) -> bool:
        """Whether a task's rounds wait for the batch of each private site. Unlike `--closing barrier`, exchanges still overlap."""
        is_default = self.closing == "first" and "closing" not in self.model_fields_set
        return is_default and self.partition == "own" and self.task != SCRIPT

    @property
    def batch_chunks(self) -> int:
        """The number of chunks in a batch. Without --chunks, one pass usually computes all of them."""
        # With fewer than CHUNKS chunks, a straggler could not contribute to every round. Equal chunks need only one shape.
        usual = next((count for count in range(CHUNKS, 2 * CHUNKS) if self.batch_size % count == 0), CHUNKS)
        return min(self.chunks or usual, self.batch_size)

    @property
    def chunk_samples(self) -> int:
        """The samples in a chunk. If the batch does not divide evenly, some chunks have one more."""
        return self.batch_size // self.batch_chunks

    @property
    def step_samples(self) -> int:
        """The batch size of one optimizer step: the global batch size with shared-batch, otherwise that of one peer."""
        is_larger = isinstance(self.method, SharedBatchOptions) and self.method.whole_batches
        return self.batch_size * (self.peers if is_larger else 1)

    @property
    def compression(self) -> float:
        """The ratio of `--compress`, or 0."""
        method = self.method
        return method.compress_ratio if isinstance(method, Compressing) and method.compress else 0.0

    @property
    def num_computing(self) -> int:
        """The number of peers that compute gradients."""
        return self.peers - (self.method.idle_peer is not None)

    @property
    def local_steps(self) -> int:
        """The number of optimizer steps that a peer makes between two exchanges."""
        return self.method.local_steps if isinstance(self.method, LocalStepsOptions) else 1

    @property
    def round_chunks(self) -> int:
        """The micro-batches per peer in a full round, including all local steps. With shared-batch, a shard is one micro-batch."""
        return 1 if self.method.shares_batches else self.local_steps * max(self.batch_chunks, self.own_chunks)


@dataclass(frozen=True, slots=True)
class ChoiceOption:
    """An option that applies only to some values of another option, such as --base-k for `--topology base`.

    Attributes:
        choice: The name of the other option.
        fields: The declaration of this option for each of these values.
    """

    choice: str
    fields: dict[str, FieldInfo] = field(default_factory=dict)

    def is_default(self, value: object) -> bool:
        """Return whether `value` is one of the defaults of this option. Files from `grapevine init` contain them, so they are no error with
        an algorithm that does not have the option."""
        return any(str(value).lower() == str(declared.default).lower() for declared in self.fields.values())


def _choice_options() -> dict[str, ChoiceOption]:
    found: dict[str, ChoiceOption] = {}
    for choice, table in CHOICES.items():
        for value, kind in table.items():
            for name, declared in kind.model_fields.items():
                found.setdefault(name, ChoiceOption(choice)).fields[value] = declared
    return found


def _fields_of(kind: Any, marker: Without) -> dict[str, FieldInfo]:
    """Return the options of a named tuple, which are its fields with a help text in their type."""
    found = {}
    for name, hint in typing.get_type_hints(kind, include_extras=True).items():
        if typing.get_origin(hint) is Annotated:
            found[name] = FieldInfo.from_annotated_attribute(hint, kind._field_defaults[name])
            found[name].description = hint.__metadata__[0]
            found[name].metadata.append(marker)
    return found


#: All options that exist only with some values of another option, by name.
CHOICE_OPTIONS = _choice_options()
#: The names of the options of a `Config`.
OPTIONS = (*Config.model_fields, *CHOICE_OPTIONS)
OF_REQUEST = _fields_of(ClusterRequest, ONLY_SCRIPTS)
#: The declarations of all options. If several algorithms have an option, this is that of the first.
DECLARED = Config.model_fields | {name: next(iter(each.fields.values())) for name, each in CHOICE_OPTIONS.items()}
DECLARED |= OF_REQUEST | _fields_of(Launch, ONLY_RUN)
#: Options that may differ between hosts. `grapevine join` gets all other options from the cluster.
HOST_OPTIONS = frozenset(name for name, each in DECLARED.items() if PER_HOST in each.metadata)


def declared(name: str) -> FieldInfo:
    return DECLARED[name]


def why_not(name: str, interface: str) -> str | None:
    """Return why an interface lacks an option, or None if it has the option."""
    marks = declared(name).metadata
    if interface == JOIN and PER_HOST not in marks and OWN_VALUE not in marks:
        return "the cluster sets this option"
    return next((each.reason for each in marks if isinstance(each, Without) and interface in each.interfaces), None)


def options_in(interface: str) -> list[str]:
    """Return the names of the options that an interface has."""
    return [name for name in DECLARED if why_not(name, interface) is None]


def check_option(name: str, interface: str) -> None:
    """Raise ConfigError unless the interface has this option."""
    if name not in DECLARED:
        raise ConfigError(f"unknown option {name!r}; {suggest(name, options_in(interface))}")
    if reason := why_not(name, interface):
        raise ConfigError(f"{flag(name)}: {reason}; leave it out")


def parsed(name: str, value: object) -> Any:
    """Return the value of a single option in its declared type. Raise ConfigError."""
    try:
        return TypeAdapter(declared(name).rebuild_annotation()).validate_python(value)
    except ValidationError as error:
        raise ConfigError(_message(error, name)) from None


def joined(names: Iterable[str], last_word: str = "and") -> str:
    """Join names to a phrase such as "a, b and c", with `last_word` as the conjunction."""
    *rest, last = names
    return f"{', '.join(rest)} {last_word} {last}" if rest else last


def peers_text(count: int) -> str:
    """Return "1 peer", "2 peers" and so on."""
    return f"{count} peer{'s' * (count != 1)}"


def choices(name: str) -> tuple[str, ...]:
    """Return the valid values of an option. The result is empty if the option does not have a fixed set of values."""
    if name == "algorithm":
        return tuple(METHODS)
    annotation = declared(name).annotation
    members = [annotation, *typing.get_args(annotation)]
    return next((typing.get_args(member) for member in members if typing.get_origin(member) is Literal), ())


def flag(name: str) -> str:
    """Return the flag of an option on the command line, as in "--batch-size"."""
    return FLAGS.get(name, "--" + name.replace("_", "-"))


def validated(values: Mapping[str, object]) -> Config:
    """Return the config with these values. Raise ConfigError, which describes the first error."""
    try:
        return Config.model_validate(values)
    except ValidationError as error:
        raise ConfigError(_message(error)) from None


def message_of(error: Mapping[str, Any]) -> str:
    """Convert a pydantic validation error to a message for the user."""
    return str(error["msg"]).removeprefix("Value error, ").replace("a valid tuple", "a list")


def _message(error: ValidationError, *option: str) -> str:
    first: Mapping[str, Any] = error.errors()[0]
    where = option or first["loc"]
    message = message_of(first)
    if not where:
        name, _, rest = message.partition(": ")
        return f"{flag(name)}: {rest}"
    name = str(where[0])
    given = first["input"]
    if first["type"] == "extra_forbidden":
        return f"unknown option {name!r}; {suggest(name, OPTIONS)}"
    if first["type"] == "literal_error":
        return f"{flag(name)}: unknown {name} {given!r}; {suggest(str(given), choices(name))}"
    shown = "" if f"not {given!r}" in message else f", not {given!r}"
    return f"{flag(name)}: {message[0].lower()}{message[1:]}{shown}"


#: `alike` leaves out these options, because two peers compare them separately when they connect. The topology may be a file, so they
#: compare a hash of the schedule instead. The options of a plug-in are compared after their conversion.
_CHECKED_ELSEWHERE = {"run", "peers", "topology", *OPTION_TABLES}


def is_alike(name: str) -> bool:
    """Return whether an option must be equal on all peers."""
    return ALIKE in declared(name).metadata


def options_of_run(given: Mapping[str, object]) -> dict[str, object]:
    """Return only the options that are the same for the whole run, without host-specific options, such as --listen."""
    return {name: value for name, value in given.items() if name not in HOST_OPTIONS}


def alike(config: Config) -> dict[str, object]:
    """Return the options that must be equal on all peers, by name. Peers with different values refuse each other."""
    values = config.model_dump()
    return {name: value for name, value in values.items() if is_alike(name) and name not in _CHECKED_ELSEWHERE}
