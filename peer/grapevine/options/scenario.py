"""Read and validate scenarios, which describe emulated devices, an emulated network and failures.

A scenario is a TOML file. The commands `up`, `simulate` and `compare` take the same files:

    description = "..."
    straggler = ["0=4x"]            # slow peers, written as for --straggler, which can add others
    chunk_seconds = "10ms"          # how long a peer of normal speed needs for a chunk; --chunk-seconds has precedence

    [network]
    latency = "40ms"                # one-way latency between any two peers
    jitter = "2ms"                  # random delay of each message in addition; this is the mean of its exponential distribution
    bandwidth = "100Mbit/s"         # how fast a peer can send; all its messages share this
    loss = 0.001                    # share of lost packets; grapevine/sim/network.py computes how this delays TCP
    matrix = "latency.csv"          # table with the latencies from peer i (row) to peer j (column), instead of one latency for all
    matrix_unit = "ms"              # unit of the numbers in this table: us, ms or s (default: s)
    cores = 2                       # all peers run on one host with this number of cores
    message_seconds = "0.8ms"       # processor time of one core for each vector that is sent

    [mixing]                        # nanoseconds per element that gossip needs; the defaults are those of a CPU core (sim/mixing_time.py)
    encode_fp32 = 0.4
    mix_fp32 = 2.5
    encode_quantized = 0.9          # any other format than fp32 counts as quantized
    mix_quantized = 1.4
    on_accelerator = true           # the passes leave the CPU to the mixing

    [[crash]]                       # the process of a peer is killed
    peer = 3
    at = "20s"

    [[partition]]                   # the network separates these peers from the others
    peers = [0, 1]
    at = "20s"
    until = "40s"

    [[fault]]                       # a peer computes wrong gradients; only the models of the other peers are evaluated
    peer = 1
    at = "5s"                       # default: from the start
    until = "10s"                   # default: until the end
    gradient_scale = 100            # with SGD, this is a wrong learning rate; a negative factor ascends the loss
    input_scale = 255               # inputs that are not normalized
    wrong_labels = true             # each class label is off by one

Invalid files raise ConfigError, whose message names the file and the line.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator

from grapevine.options.config import OPTIONS, message_of, split_list
from grapevine.options.latency_file import LONGEST, read_latencies, warn_once
from grapevine.system.exit_codes import ConfigError
from grapevine.system.text_file import parse_toml, read_text
from grapevine_topology.suggestion import suggest

_UNITS = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "": 1.0}
_RATES = {"kbit/s": 125.0, "Mbit/s": 125e3, "Gbit/s": 125e6, "kB/s": 1e3, "MB/s": 1e6, "GB/s": 1e9}
#: A bandwidth without a unit that is at most this number is probably not meant in bytes per second.
SLOWEST = 10_000


def seconds(value: object) -> object:
    """Convert a duration to seconds. It is a number of seconds, or a string with the unit us, ms, s or m, such as "40ms"."""
    if isinstance(value, str):
        found = re.fullmatch(r"\s*(-?\d+\.?\d*|-?\.\d+)\s*(us|ms|s|m|)\s*", value, re.ASCII)
        if not found:
            raise ValueError(f"{value!r} is not a time; write for instance 40ms or 20s")
        return float(found[1]) * _UNITS[found[2]]
    return value


def rate(value: object) -> object:
    """Convert a bandwidth to bytes per second. It is a number in that unit, or a string such as "100Mbit/s"."""
    if isinstance(value, str):
        found = re.fullmatch(r"\s*(-?\d+\.?\d*)\s*(\S+)\s*", value, re.ASCII)
        if not found or found[2] not in _RATES:
            raise ValueError(f"{value!r} is not a data rate; write for instance 100Mbit/s or 12.5MB/s")
        return float(found[1]) * _RATES[found[2]]
    return value


Seconds = Annotated[float, BeforeValidator(seconds), Field(ge=0, allow_inf_nan=False)]
Rate = Annotated[float, BeforeValidator(rate), Field(gt=0)]
Nanoseconds = Annotated[float, Field(ge=0, allow_inf_nan=False)]


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Network(_Part):
    """The emulated network of a scenario. Times are in seconds, and the bandwidth is in bytes per second."""

    latency: Seconds = 0.0005
    jitter: Seconds = 0.0
    bandwidth: Rate = math.inf
    loss: Annotated[float, Field(ge=0, lt=1)] = 0.0
    matrix: str | None = None
    matrix_unit: Literal["us", "ms", "s"] | None = None
    cores: Annotated[int, Field(ge=0)] = 0
    message_seconds: Seconds = 0.0


class MixingCosts(_Part):
    """The nanoseconds per element in which a simulated peer encodes and mixes. None stands for the default."""

    encode_fp32: Nanoseconds | None = None
    mix_fp32: Nanoseconds | None = None
    encode_quantized: Nanoseconds | None = None
    mix_quantized: Nanoseconds | None = None
    on_accelerator: bool = False


class Crash(_Part):
    peer: int = Field(ge=0)
    at: Seconds


class _Interval(_Part):
    at: Seconds
    until: Seconds

    @model_validator(mode="after")
    def _order(self) -> Self:
        if self.until <= self.at:
            raise ValueError(f"until: {self.until:g} s is not after at, {self.at:g} s")
        return self


class Partition(_Interval):
    peers: tuple[int, ...] = Field(min_length=1)


class Fault(_Interval):
    peer: int = Field(ge=0)
    at: Seconds = 0.0
    until: Seconds = math.inf
    gradient_scale: float = Field(default=1.0, allow_inf_nan=False)
    input_scale: float = Field(default=1.0, allow_inf_nan=False)
    wrong_labels: bool = False

    @model_validator(mode="after")
    def _has_effect(self) -> Self:
        if self.gradient_scale == self.input_scale == 1 and not self.wrong_labels:
            raise ValueError("fault: it has no effect; set gradient_scale, input_scale or wrong_labels")
        return self


class Scenario(_Part):
    """The content of a scenario file. The docstring of this module describes the fields."""

    description: str = ""
    straggler: Annotated[tuple[str, ...], BeforeValidator(split_list)] = ()
    chunk_seconds: Seconds | None = None
    network: Network | None = None
    mixing: MixingCosts | None = None
    crash: tuple[Crash, ...] = ()
    partition: tuple[Partition, ...] = ()
    fault: tuple[Fault, ...] = ()

    @property
    def faulty_peers(self) -> set[int]:
        return {fault.peer for fault in self.fault}

    @property
    def only_simulated(self) -> str | None:
        """The name of a feature that only the simulator can emulate, as in "packet loss". None if there is none."""
        network = self.network or Network()
        simulated = {
            "a partition": bool(self.partition),
            "a faulty peer": bool(self.fault),
            "packet loss": bool(network.loss),
            "a matrix of latencies": network.matrix is not None,
            "a number of cores": bool(network.cores),
            "costs of the mixing": self.mixing is not None,
        }
        return next((name for name, is_used in simulated.items() if is_used), None)


@dataclass(frozen=True, slots=True)
class ScenarioFile:
    """The path and the text of a scenario file. Error messages contain the path and the line of an error."""

    file: Path
    text: str

    def error(self, path: tuple[int | str, ...], message: str) -> ConfigError:
        return ConfigError(f"{self.file}, line {self._line(path)}: {message}")

    def _line(self, path: tuple[int | str, ...]) -> int:
        """Return the number of the line that sets a field, or else that of its table's header, or 1.

        Args:
            path: The location of the field, such as ("crash", 1, "peer") for `peer` in the second `crash` table.
        """
        names = [part for part in path if isinstance(part, str)]
        which = next((part for part in path if isinstance(part, int)), 0)
        table, wanted, at, seen = "", names[0] if len(names) > 1 else "", 1, 0
        for number, line in enumerate(self.text.splitlines(), 1):
            if header := re.match(r"\s*\[\[?\s*([\w.-]+)\s*\]\]?", line):
                table = header[1]
                seen += table == names[0]
                at = number if table == names[0] and seen == which + 1 else at
            elif (
                table == wanted
                and seen in (0, which + 1)
                and names
                and re.match(rf"\s*{re.escape(names[-1])}\s*=", line)
            ) or re.match(rf"\s*{re.escape('.'.join(names))}\s*=", line):
                return number
        return at


def names() -> list[str]:
    """Return the names of the built-in scenarios."""
    return sorted(entry.name.removesuffix(".toml") for entry in _folder().iterdir() if entry.name.endswith(".toml"))


def load_scenario(name: str, num_peers: int) -> Scenario:
    """Read a built-in scenario, or one from a file. Raise ConfigError if it is invalid, or names a peer that does not exist."""
    source = _source(name)
    try:
        values = parse_toml(source.text)
    except ValueError as error:
        raise ConfigError(f"{source.file}: {error}") from None
    scenario = _validated(values, source)
    for field, value in values.get("network", {}).items():
        lacks_unit = re.fullmatch(r"[\d. ]+", str(value))
        if lacks_unit and field in ("latency", "jitter", "message_seconds") and float(value) >= LONGEST:
            warn_once(f'{source.file}: {field} = {value} means seconds; for milliseconds, write "{value}ms"')
        if lacks_unit and field == "bandwidth" and float(value) <= SLOWEST:
            warn_once(f'{source.file}: {field} = {value} means bytes per second; add a unit, as in "{value}Mbit/s"')
    for table in ("crash", "fault"):
        for which, entry in enumerate(getattr(scenario, table)):
            if entry.peer >= num_peers:
                raise source.error((table, which, "peer"), f"there is no peer {entry.peer} among {num_peers}")
    if len(scenario.faulty_peers) == num_peers:
        raise source.error(("fault", 0, "peer"), "all peers are faulty, but only healthy peers are evaluated")
    for which, part in enumerate(scenario.partition):
        strangers = [peer for peer in part.peers if not 0 <= peer < num_peers]
        if strangers:
            raise source.error(("partition", which, "peers"), f"there is no peer {strangers[0]} among {num_peers}")
    if scenario.network is not None and scenario.network.matrix is not None:
        latencies(scenario.network, num_peers, source)
    return scenario


def spec_error(name: str, spec: str, message: str) -> ConfigError:
    """Return the error, with file and line, for an invalid entry `spec` of the field `straggler` in the scenario with this name."""
    source = _source(name)
    written = spec.partition("=")[2].removeprefix(f"trace:{source.file.parent}/")
    lines = source.text.splitlines()
    line = next((n for n, text in enumerate(lines, 1) if written in text and not text.lstrip().startswith("#")), 1)
    return ConfigError(f"{source.file}, line {line}: {message}")


def _beside(folder: Path, spec: str) -> str:
    """Resolve the file in a `straggler` entry, if it has one, relative to the scenario's folder."""
    named = re.fullmatch(r"\s*([^=]*)=\s*trace:(.+)", spec)
    return f"{named[1]}=trace:{folder / named[2].strip()}" if named else spec


def files_of(name: str, scenario: Scenario) -> list[Path]:
    """Return the files of a scenario: the scenario file, and the file with the matrix of latencies if there is one."""
    network = scenario.network
    return [_source(name).file, *([Path(network.matrix)] if network is not None and network.matrix is not None else [])]


def latencies(network: Network, num_peers: int, source: ScenarioFile | None = None) -> NDArray[np.float64]:
    """Return the seconds from peer i (row) to peer j (column), from the file of the option `matrix`. Raise ConfigError."""
    assert network.matrix is not None
    path = Path(network.matrix)
    try:
        return read_latencies(path, num_peers, network.matrix_unit)
    except OSError as error:
        where = f"{source.file}, matrix: " if source else ""
        raise ConfigError(f"{where}{path}: {error.strerror}") from None


def _folder() -> Any:
    return resources.files("grapevine.options") / "scenarios"


def _source(name: str) -> ScenarioFile:
    if name in names():
        file = _folder() / f"{name}.toml"
        return ScenarioFile(Path(str(file)), file.read_text("utf-8"))
    path = Path(name)
    if not path.suffix and not path.exists():
        raise ConfigError(f"--scenario: unknown scenario {name!r}; {suggest(name, names())}, or name a TOML file")
    try:
        text = read_text(path)
    except OSError as error:
        raise ConfigError(f"--scenario: {path}: {error.strerror}") from None
    return ScenarioFile(path, text)


def _validated(values: Mapping[str, object], source: ScenarioFile) -> Scenario:
    try:
        scenario = Scenario.model_validate(values)
    except ValidationError as error:
        first = error.errors()[0]
        path = tuple(first["loc"])
        message = message_of(first)
        if first["type"] == "extra_forbidden":
            message = _unknown(path, first["input"])
        elif first["type"] == "tuple_type" and isinstance(first["input"], dict):
            message = f"write [[{path[0]}]] instead of [{path[0]}], because there can be several"
        elif first["type"] == "model_type" and isinstance(first["input"], list):
            message = f"write [{path[0]}] instead of [[{path[0]}]], because there can be only one"
        else:
            given = "" if first["type"] in ("value_error", "missing") else f", not {first['input']!r}"
            text = f"{message[0].lower()}{message[1:]}{given}"
            field = next((str(part) for part in reversed(path) if isinstance(part, str)), "")
            # Some errors concern a whole table, such as the one of `_Interval._order`. Their text begins with the name of the field.
            names_field = first["type"] == "value_error" and isinstance(path[-1], int)
            message = text if names_field else f"{field}: {text}"
            path = (*path, text.partition(":")[0]) if names_field else path
        raise source.error(path, message) from None
    specs = tuple(_beside(source.file.parent, spec) for spec in scenario.straggler)
    scenario, network = scenario.model_copy(update={"straggler": specs}), scenario.network
    if network is None or network.matrix is None:
        return scenario
    found = network.model_copy(update={"matrix": str(source.file.parent / network.matrix)})
    return scenario.model_copy(update={"network": found})


def _unknown(path: tuple[int | str, ...], value: object) -> str:
    """Return the error message for an unknown field at `path`."""
    name = str(path[-1])
    if len(path) == 1 and name in Network.model_fields:
        return f"{name!r} describes the network; write it below a line [network]"
    if isinstance(value, dict) and value.keys() & Scenario.model_fields.keys():
        return f"the fields of a scenario must not be in a table; delete the line [{name}]"
    if len(path) == 1 and name in OPTIONS:
        return f"{name!r} is an option of the run; set it in the config file or on the command line"
    tables: dict[str, type[_Part]] = {
        "network": Network,
        "mixing": MixingCosts,
        "crash": Crash,
        "partition": Partition,
        "fault": Fault,
    }
    table = tables.get(str(path[0]), Scenario) if len(path) > 1 else Scenario
    return f"unknown field {name!r}; {suggest(name, table.model_fields)}"
