"""Build the config of a run from the command line, the environment, the config file and defaults.

If several of them set an option, the first one in this list counts: command line, environment variables, config file, defaults of the task,
defaults of the options. A command builds the config once and passes it on. No other code reads options from the environment.
"""

import errno
import logging
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from grapevine.options.config import (
    ADAPTIVE_RATES,
    CHOICE_OPTIONS,
    DECLARED,
    OPTIONS,
    Config,
    default_monitor_mode,
    flag,
    parsed,
    split_list,
    validated,
)
from grapevine.options.plan import OPEN, TYPED, Origins
from grapevine.options.plug_ins import OPTION_TABLES, overridden
from grapevine.options.selection import Selection
from grapevine.security.keyring import is_loopback
from grapevine.security.secret import VARIABLE
from grapevine.system.address import host_of
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import check_sizes
from grapevine.system.text_file import parse_toml, read_text
from grapevine_topology.suggestion import suggest

ENV_PREFIX = "GRAPEVINE_"
#: The folder with the datasets of the built-in tasks. It is no option, because a task is constructed without the config.
DATA_VARIABLE = "GRAPEVINE_DATA"
#: Environment variables that launchers such as torchrun set, and that also set options of Grapevine. Variables that begin with ENV_PREFIX
#: have precedence over them.
ENV_ALIASES = {"peer": "RANK", "peers": "WORLD_SIZE"}
#: If the name of a Kubernetes Service begins with "grapevine", Kubernetes sets environment variables with such names and values in every
#: pod. They look like options of Grapevine, but must be ignored.
KUBERNETES_NAME = re.compile(r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$")
KUBERNETES_URL = re.compile(r"(tcp|udp|sctp)://\S+:\d+$")
#: An open run begins with one peer. Its algorithm can grow, and its hosts are distant.
OPEN_DEFAULTS = {"algorithm": "dpsgd", "preset": "wan"}
Placed = Callable[[Mapping[str, object]], Mapping[str, object]]
log = logging.getLogger("grapevine.run")


def load(
    command_line: Mapping[str, object],
    environment: Mapping[str, str],
    file: Path | None = None,
    of_task: Callable[[str, Mapping[str, object]], tuple[str, Mapping[str, object]]] = lambda task, given: (task, {}),
    seen: Callable[[Mapping[str, object]], None] = lambda given: None,
    select: Callable[[Config], Selection] | None = None,
    kept_graph: Callable[[Config], str | None] = lambda config: None,
    *,
    placed: Placed | None = None,
    may_open: bool = False,
    declared_by: Callable[[str], Collection[str]] = lambda task: (),
    joined_task: str | None = None,
) -> Config:
    """Build the config of a run from the user's options and the defaults. Raise ConfigError if an option is invalid.

    All sources are merged before validation, because the user's batch size may be valid only with the task's number of micro-batches.

    Args:
        command_line: Only the options that the user typed.
        file: The config file, or None.
        of_task: Returns the full name of a task and the defaults that it sets, given its name and the user's options.
        seen: Called with all options that the user set, before validation.
        select: Returns the final algorithm, given the config with the one that the options alone select.
        kept_graph: Returns the graph that a resumed run keeps instead of the default, or None.
        placed: Returns the options that a launcher such as Slurm sets, given those of the user.
        may_open: Whether one address without peer ids opens a run, which then gets OPEN_DEFAULTS.
        declared_by: Returns the names of the options of a task. It is only called for an error message.
        joined_task: The --task of `grapevine join`. Its defaults are not read, because they may depend on the options of the run.
    """

    def names_of_task(in_file: Mapping[str, object]) -> Collection[str]:
        named = command_line.get("task") or joined_task or environment.get(ENV_PREFIX + "TASK") or in_file.get("task")
        return declared_by(str(named))

    in_file = from_file(file, names_of_task=names_of_task) if file else {}
    in_environment = _from_environment(environment, lambda: names_of_task(in_file))
    given = overridden(in_file, in_environment, command_line)
    seen(given)
    check_sizes(given)
    given |= placed(given) if placed else {}
    of_file = [name for name in in_file if in_file[name] is given.get(name)]
    with naming_file(file, of_file):  # before the task, whose import takes seconds
        for name in given:
            if name in OPTIONS and any(hasattr(each, "le") for each in DECLARED[name].metadata):
                parsed(name, given[name])
    task = given.get("task", Config.model_fields["task"].default)
    is_read = isinstance(task, str) and ("task" in given or not joined_task)
    full_name, own_defaults = of_task(str(task), given) if is_read else (given.get("task", joined_task), {})
    if full_name != task:
        given["task"] = full_name
    defaults = _suitable(own_defaults, given)
    opened = _opening(defaults, given) if may_open else {}
    values = overridden(defaults, opened, given)
    try:
        with naming_file(file, of_file):
            config = validated(values)
    except ConfigError as error:
        option = next((name for name in values if str(error).startswith(f"{flag(name)}: ")), None)
        if option is not None and option not in given:
            raise ConfigError(f"defaults of task {full_name}: {error}") from None
        raise
    if may_open and default_preset(config.addresses) != "local":
        values.setdefault("preset", "lan")
    for name, message in config.misplaced().items():
        if name not in given:
            del values[name]
            if (CHOICE_OPTIONS[name].choice if name in CHOICE_OPTIONS else name.removesuffix("_options")) not in given:
                log.warning("one of the defaults of task %s has no effect: %s", full_name, message)
    places = {"task": defaults, OPEN: opened, "file": in_file, "environment": in_environment, TYPED: command_line}
    sources = {name: source for source, names in places.items() for name in names if name in values}
    config = validated(values)
    algorithm, reason = select(config) if select else (config.algorithm, config.origins.selection)
    if algorithm != config.algorithm:  # it then counts as set, so a host that joins gets it too
        config = validated({**values, "algorithm": algorithm})
    config = config.with_origins(Origins(sources, reason))
    if graph := kept_graph(config):  # without the algorithm, a graph could select another one
        config = validated({**values, "algorithm": algorithm, "topology": graph}).with_origins(config.origins)
    return config if "seed" in given else config.with_inherited_seed()


@contextmanager
def naming_file(file: Path | None, names: Collection[str]) -> Iterator[None]:
    """Put the path of the config file before an error about one of these options."""
    try:
        yield
    except ConfigError as error:
        if any(str(error).startswith(f"{flag(name)}: ") for name in names):
            raise ConfigError(f"{file}: {error}") from None
        raise


def default_preset(addresses: Collection[str]) -> str:
    """Return the default of --preset for peers with these addresses."""
    return "local" if all(is_loopback(host_of(each)) for each in addresses if each) else "lan"


def _opening(of_task: Mapping[str, object], given: Mapping[str, object]) -> dict[str, object]:
    """Return the options that make a run open, or none if the others place this peer in a cluster of a fixed size."""
    values = {**of_task, **given}
    addresses = split_list(values.get("addresses"))
    is_placed = "peer" in values or "peers" in given or str(of_task.get("peers")) == "1"
    if is_placed or not isinstance(addresses, tuple | list) or len(addresses) != 1:
        return {}
    if "min_peers" in given:
        raise ConfigError("--min-peers: an open run trains at once; leave it out, or set --peers and --peer")
    if (partition := values.get("partition", "iid")) not in ("iid", "iid-fixed"):
        raise ConfigError(f"--partition: {partition} needs a fixed number of peers; set --peers and --peer")
    return {"peers": 1, "min_peers": None} | {name: each for name, each in OPEN_DEFAULTS.items() if name not in values}


def _suitable(of_task: Mapping[str, object], given: Mapping[str, object]) -> dict[str, object]:
    """Return the defaults of a task without those that belong to an optimizer or a metric that the user has replaced."""
    defaults = dict(of_task)
    # A task that names no optimizer keeps its rate, which may be meant for the one on the command line.
    if defaults.get("optimizer") in ("sgd", "momentum") and str(given.get("optimizer")) in ADAPTIVE_RATES:
        defaults.pop("lr", None)
    if default_monitor_mode(given.get("monitor")) and given["monitor"] != defaults.get("monitor"):
        defaults.pop("monitor_mode", None)
    return defaults


def from_file(
    path: Path,
    further: Collection[str] = (),
    names_of_task: Callable[[Mapping[str, object]], Collection[str]] = lambda values: (),
) -> dict[str, object]:
    """Return the unvalidated options in a config file, which may also contain the keys in `further`. Raise ConfigError.

    Args:
        names_of_task: Returns the names of the task's own options, given the content of the file. It is only called for an unknown key.
    """
    from grapevine.options.scenario import Scenario  # slow to import, and most commands have no file

    try:
        values = parse_toml(read_text(path))
        check_sizes(values)
    except OSError as error:
        advice = "" if error.errno == errno.EILSEQ else "; `grapevine init` writes a new config file"
        raise ConfigError(f"{path}: {error.strerror}{advice}") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None
    for name, value in values.items():
        if name not in (*OPTIONS, *further) and name.replace("-", "_") in names_of_task(values):
            raise ConfigError(
                f"{path}: {name!r} is an option of the task; move it to the end of the file, below a line [task_options]"
            )
        if isinstance(value, dict) and name == "env":
            raise ConfigError(f'{path}: env must be a list, as in env = ["NAME=VALUE"]')
        if f"{name.replace('-', '_').removesuffix('s')}s" in OPTION_TABLES and name not in OPTION_TABLES:
            raise ConfigError(f"{path}: unknown option {name!r}; {suggest(name, OPTION_TABLES)}")
        if isinstance(value, dict) and name not in (*Scenario.model_fields, *OPTION_TABLES):
            raise ConfigError(f"{path}: the options must not be in a table; delete the line with [{name}]")
        if name in OPTIONS or name in further:
            continue
        if name in DECLARED:
            raise ConfigError(f"{path}: {name!r} is an option of `grapevine run`; use that command, or leave it out")
        if name in Scenario.model_fields:
            raise ConfigError(f"{path}: {name!r} belongs in the file of a scenario; set scenario to its path")
        raise ConfigError(f"{path}: unknown option {name!r}; {suggest(name, (*OPTIONS, *further))}")
    return values


def _from_environment(
    environment: Mapping[str, str], names_of_task: Callable[[], Collection[str]]
) -> dict[str, object]:
    known = {ENV_PREFIX + name.upper(): name for name in OPTIONS}
    environment = {name: text for name, text in environment.items() if not _is_from_kubernetes(name, text)}
    for name in environment:
        # The secret is no option, because reports and logs contain all options.
        if name.startswith(ENV_PREFIX) and name not in known and name not in (VARIABLE, DATA_VARIABLE):
            own = name.removeprefix(ENV_PREFIX).lower()
            hint = f"set {ENV_PREFIX}TASK_OPTIONS={own}=VALUE" if own in names_of_task() else suggest(name, known)
            raise ConfigError(f"environment: unknown variable {name}; {hint}")
    values: dict[str, object] = {
        field: environment[alias] for field, alias in ENV_ALIASES.items() if alias in environment
    }
    values.update({known[name]: text for name, text in environment.items() if name in known})
    return values


def _is_from_kubernetes(name: str, text: str) -> bool:
    """Return whether Kubernetes has set this environment variable, and not the user.

    For instance, if there is a Kubernetes Service with the name "grapevine-metrics", Kubernetes sets GRAPEVINE_METRICS_PORT to a URL. The
    same variable also sets the option --metrics-port."""
    return name.startswith(ENV_PREFIX) and bool(KUBERNETES_URL.match(text) or KUBERNETES_NAME.search(name))
