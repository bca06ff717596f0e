"""Read the topology files that numpy, networkx, pandas and spreadsheets write. `from_table` interprets their numbers."""

import ast
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from grapevine.options.config import Config, joined
from grapevine.options.latency_file import split_header, without_names
from grapevine.options.plug_ins import option_texts
from grapevine.system.exit_codes import ConfigError
from grapevine.system.text_file import TableRow, check_rows, numbers, parse_table, read_bytes, read_lines, read_text
from grapevine_topology import TOPOLOGIES, Topology, TopologyError, build
from grapevine_topology.directed import DirectedSchedule
from grapevine_topology.graph import Matrix
from grapevine_topology.tables import FORMATS, from_table, is_matrix

#: A line of `networkx.write_edgelist` with data: the two ids, the delimiter, and a Python dict.
_WITH_DATA: Final = re.compile(r"([^{]*[^{\s,;|])([\s,;|]+)(\{.*\})\s*")
#: The position in (i, j, weight) for each known name of a column.
_COLUMNS: Final = {
    **dict.fromkeys(("source", "src", "from", "sender", "u", "i"), 0),
    **dict.fromkeys(("target", "dst", "to", "receiver", "v", "j"), 1),
    **dict.fromkeys(("weight", "w"), 2),
}


def static_graph(
    config: Config, num_peers: int | None, *, needs_direction: bool = False
) -> Topology | DirectedSchedule:
    """Return the graph of a built-in static topology or a file. Raise TopologyError or ConfigError.

    Args:
        num_peers: The expected number of peers. With None, a file may have any number.
        needs_direction: Whether an asymmetric edge list needs a format, because the algorithm supports both kinds of graph.
    """
    name = config.topology
    if name not in TOPOLOGIES and os.path.isfile(name):
        format = _format(config.topology_options)
        try:
            table = _read(Path(name), has_format=format is not None, needs_direction=needs_direction)
        except OSError as error:
            raise TopologyError(f"{name}: {error.strerror}") from None
        if table is not None:
            graph = from_table(name, table, format, needs_direction=needs_direction)
            if num_peers not in (None, found := graph.num_peers):
                raise TopologyError(f"{name}: the file has {found} peers, not {num_peers}; use --peers {found}")
            return graph
    return build(name, num_peers, seed=config.seed, **config.options_of("topology"))


def _format(options: Sequence[str]) -> str | None:
    texts = {name: text.strip() for name, text in option_texts(options).items()}
    for name, value in texts.items():
        if name != "format" or value not in FORMATS:
            raise ConfigError(f"--topology-option: a file has only format={joined(FORMATS, 'or')}, not {name}={value}")
    return texts.get("format")


def _read(path: Path, *, has_format: bool, needs_direction: bool) -> Matrix | None:
    """Return the numbers in a file. Return None for a JSON list of undirected edges or matchings, which `build` reads."""
    is_npy = read_bytes(path).startswith(np.lib.format.MAGIC_PREFIX)
    text = "" if is_npy else read_text(path)
    if not is_npy and path.suffix != ".json" and not text.lstrip().startswith(("[", "{")):
        return _read_text(path)
    check_rows(path, text.count("[") - 1)
    if is_npy or has_format:
        return _read_array(path, is_npy=is_npy)
    try:
        table = _read_array(path, is_npy=False)
    except TopologyError:
        return None
    has_fractions = bool((table != table.round()).any())  # otherwise, rows of two or three numbers are edges
    return table if needs_direction or (is_matrix(table) and (has_fractions or len(table) > 3)) else None


def _read_array(path: Path, *, is_npy: bool) -> Matrix:
    try:
        # Mapping the file checks its size, before a damaged header can allocate memory.
        array = np.load(path, "r", allow_pickle=False) if is_npy else np.array(json.loads(path.read_bytes()))
    except Exception as error:  # numpy's header parser raises many types
        raise TopologyError(f"{path}: expected a dense array of numbers: {error}") from None
    if array.ndim != 2 or not array.size or array.dtype.kind not in "biuf":
        raise TopologyError(f"{path}: expected a 2-D array of real numbers, not {array.dtype} {list(array.shape)}")
    check_rows(path, len(array))
    return np.array(array, dtype=np.float64)


def _read_text(path: Path) -> Matrix:
    rows = parse_table([(number, _without_data(path, number, line)) for number, line in read_lines(path)])
    if rows and rows[0].cells == [str(len({cell for row in rows[1:] for cell in row.cells[:2]}))]:
        del rows[0]  # the number of peers, above their edges
    rows = _without_labels(path, rows)
    values = numbers([cell for row in rows for cell in row.cells])
    for (line, cell), value in zip(((line, cell) for line, cells in rows for cell in cells), values, strict=True):
        if value is None:
            raise TopologyError(f"{path}, line {line}: expected a weight or a peer id (0, 1, 2, ...), not {cell!r:.40}")
    for line, cells in rows:
        if len(cells) != len(rows[0].cells):
            raise TopologyError(
                f"{path}, line {line}: {len(cells)} numbers, but line {rows[0].line} has {len(rows[0].cells)}; "
                "write a square matrix, or one edge per line with a weight for all edges or for none"
            )
    return np.array(values, dtype=np.float64).reshape(len(rows), -1)


def _without_data(path: Path, number: int, line: str) -> str:
    """Replace the dict of an edge's attributes by its weight, and remove a trailing comment. The dict is parsed, never evaluated."""
    if not (found := _WITH_DATA.fullmatch(line)):
        return re.sub(r"\s#\s.*", "", line)
    try:
        data = ast.parse(found[3], mode="eval").body
    except SyntaxError, ValueError, RecursionError, MemoryError:
        data = None
    if not isinstance(data, ast.Dict):
        raise TopologyError(f"{path}, line {number}: invalid edge data; write it as in 0 1 {{'weight': 0.25}}")
    for key, value in zip(data.keys, data.values, strict=True):
        if isinstance(key, ast.Constant) and str(key.value).lower() == "weight":
            return found[1] + found[2] + re.sub(r"^np\.(?:float|u?int)\d+\((.*)\)$", r"\1", ast.unparse(value))
    return found[1]


def _without_labels(path: Path, rows: list[TableRow]) -> list[TableRow]:
    """Remove titles, and the names of rows and columns. Named columns are put into the standard order."""
    titles, body = split_header(rows, len(rows))
    if not body:
        raise TopologyError(
            f"{path}: found no numbers; write a matrix, or edges between the peer ids 0, 1, 2, ... "
            "(see networkx.convert_node_labels_to_integers)"
        )
    width = max(len(row.cells) for row in body)
    for line, cells in titles:
        roles = [_COLUMNS.get(cell.lower()) for cell in cells]
        if len(cells) != width or not {0, 1} <= set(roles):
            continue
        for cell, role in zip(cells, roles, strict=True):
            if cell and (role is None or roles.count(role) > 1):  # pandas gives its index column no name
                raise TopologyError(f"{path}, line {line}: unexpected column {cell!r}; use source, target and weight")
        order = [roles.index(role) for role in range(3) if role in roles]
        if any(len(row.cells) != width for row in body):
            return body  # the caller reports the line
        return [TableRow(row.line, [row.cells[k] for k in order]) for row in body]
    # Rows of up to three numbers may be edges, whose ids must not be taken for labels.
    if width > 3 or None in numbers([cell for row in body for cell in row.cells]):
        for size in (width, width - 1, len(body)):
            above, matrix = split_header(rows, size)
            if len(matrix) == size > 1:
                matrix = without_names(path, above, matrix, size)
                if all(len(row.cells) == size and row.cells[0] for row in matrix):
                    return matrix
    if titles and width <= 3 and len(body) != width == len(titles[-1].cells) and all(titles[-1].cells[1:]):
        raise TopologyError(
            f"{path}, line {titles[-1].line}: unknown columns; name them source, target and weight, or begin the line with #"
        )
    return body
