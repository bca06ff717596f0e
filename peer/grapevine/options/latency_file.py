"""Read the file with the latencies between all peers of a scenario.

It is a table with one row for each sender and one column for each receiver. Both can have names. If the columns have the same names as the
rows, their order does not matter. A word in all names, such as "to", is ignored.
"""

import logging
import math
import re
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from grapevine.system.exit_codes import ConfigError
from grapevine.system.text_file import TableRow, numbers, read_table

#: How many seconds a unit has.
UNITS: Final[Mapping[str, float]] = {"us": 1e-6, "ms": 1e-3, "s": 1.0}
#: A unit in a text: in brackets, after "in", or alone. The beginning of µs has several codes.
_UNIT: Final = re.compile(r"(?<=\bin )U\b|(?<=[(\[])U(?=[)\]])|^U$".replace("U", "[uµμm]?s"))
#: The latency between two places on Earth is shorter than this number of seconds, even over a satellite.
LONGEST: Final = 1.0
#: The latency from a peer to itself does not matter, so many tables have one of these instead.
NO_LATENCY: Final = ("", "-", "–", "nan")
log = logging.getLogger("grapevine.scenario")


def read_latencies(path: Path, num_peers: int, unit: str | None = None) -> NDArray[np.float64]:
    """Return the [n, n] latencies in seconds from peer i (row) to peer j (column). Raise OSError or ConfigError.

    Args:
        unit: A key of `UNITS`. If None, use the unit in the table's header, or else seconds.
    """
    names, rows = split_header(read_table(path), num_peers)
    rows = without_names(path, names, rows, num_peers)
    for i, row in enumerate(rows):
        row.cells[i : i + 1] = ["0" if cell.lower() in NO_LATENCY else cell for cell in row.cells[i : i + 1]]
    found = iter(numbers([cell for row in rows for cell in row.cells]))
    table = []
    for row in rows:
        values = [next(found) for _ in row.cells]
        for cell, value in zip(row.cells, values, strict=True):
            if value is None:
                raise ConfigError(f"{path}, line {row.line}: a latency such as 0.02 is expected, not {cell!r}")
            if not 0 <= value < math.inf:
                raise ConfigError(
                    f"{path}, line {row.line}: the latency {cell} is invalid; it must be finite and at least 0"
                )
        if len(values) != num_peers:
            raise ConfigError(f"{path}, line {row.line}: {len(values)} latencies for {num_peers} peers")
        table.append(values)
    if len(rows) != num_peers:
        line = rows[-1].line if rows else 1
        raise ConfigError(f"{path}, line {line}: {len(rows)} rows of latencies for {num_peers} peers")
    matrix, unit = np.array(table, np.float64), unit or _unit(names)
    if unit is None and matrix.max() > LONGEST:
        fix = 'if the latencies are in milliseconds, write matrix_unit = "ms" below [network], or else "s"'
        warn_once(f"{path}: a message takes up to {matrix.max():g} s; {fix}")
    return matrix * UNITS[unit or "s"]


@cache  # a process can read the same file several times
def warn_once(message: str) -> None:
    log.warning("%s", message)


def split_header(rows: list[TableRow], num_peers: int) -> tuple[list[TableRow], list[TableRow]]:
    """Return the rows above a square matrix, with titles and the names of the columns, and the rows of the matrix."""
    start = next((i for i, row in enumerate(rows) if row.cells[0].startswith("#") or _any_number(row.cells)), len(rows))
    if len(rows) - start == num_peers + 1 and _are_ids(rows[start].cells[-num_peers:]):
        cells = rows[start].cells
        start += len(cells) == num_peers or not _any_number(cells[:1])
    return rows[:start], rows[start:]


def without_names(path: Path, above: Sequence[TableRow], rows: Sequence[TableRow], num_peers: int) -> list[TableRow]:
    """Strip the row labels, and reorder the columns to match the rows, using the header rows `above`."""
    if rows and _any_number([row.cells[0] for row in rows]) and not _any_number([row.cells[-1] for row in rows]):
        # the names are in the last column
        above, rows = ([TableRow(line, [*cells[-1:], *cells[:-1]]) for line, cells in part] for part in (above, rows))
    names = [row.cells[0].lower() for row in rows]
    has_ids = _are_ids(names) and all(len(row.cells) == num_peers + 1 for row in rows)
    if _any_number(names) and not has_ids:
        return list(rows)
    for header in ([cell.lower() for cell in row.cells] for row in above):
        if not set(names) & set(header) and {*(short := _distinct(names))} == {*_distinct(header[-len(names) :])}:
            names, header = short, [*header[: -len(names)], *_distinct(header[-len(names) :])]
        if len(set(names)) < len(names) or not set(names) & set(header):
            continue
        if missing := next((row for row, name in zip(rows, names, strict=True) if name not in header), None):
            raise ConfigError(f"{path}, line {missing.line}: no column has the name of this row, {missing.cells[0]!r}")
        if wrong := next((row for row in rows if len(row.cells) - len(header) not in (0, 1)), None):
            raise ConfigError(f"{path}, line {wrong.line}: {len(wrong.cells)} cells for {len(header)} columns")
        places = [header.index(name) - len(header) for name in names]  # from the end: the column of names can have none
        return [TableRow(line, [cells[place] for place in places]) for line, cells in rows]
    return [TableRow(line, cells[1:]) for line, cells in rows]


def _distinct(names: Sequence[str]) -> list[str]:
    """Return the names without the words that all of them have, such as "to" in "to a" and "to b"."""
    words = [re.findall(r"[^\W_]+", name) for name in names]
    return [" ".join(word for word in each if not all(word in other for other in words)) for each in words]


def _any_number(cells: Sequence[str]) -> bool:
    return any(value is not None for value in numbers(cells))


def _are_ids(cells: Sequence[str]) -> bool:
    """Return whether the cells have the ids of the peers, counted from 0 or 1."""
    return numbers(cells) in ([*range(len(cells))], [*range(1, len(cells) + 1)])


def _unit(names: Sequence[TableRow]) -> str | None:
    """Return the unit that is written above the table, as in "Latency (ms)" or "Latency in ms", or in a row with the unit of each column.
    Return None if there is none."""
    for row in names:
        text = " ".join({cell: None for cell in row.cells if cell})
        if found := _UNIT.search(text):
            return found[0] if found[0] in UNITS else "us"
    return None
