"""Read the text files, TOML files and tables of users. An unreadable file raises OSError, whose `strerror` has the cause and the remedy.

This module needs only the standard library, because docker/join.py uses it before it imports anything else.
"""

import csv
import errno
import io
import re
import tomllib
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from grapevine.system.limits import MAX_DEPTH, MAX_TOML_CHARACTERS, is_too_deep

#: Parsing needs up to 50 times a file's size in memory. A dense matrix of 1,000 peers from `numpy.savetxt` has 25 MB.
MAX_BYTES: Final = 32_000_000
MAX_ROWS: Final = 1_000_000
#: A cell of a table is a number or a name. Error messages quote it.
MAX_CELL: Final = 1000
#: A path such as "D:\runs" or ".\new", in which TOML would read \r and \n as line ends.
_WINDOWS_PATH: Final = re.compile(r"""^[^#'\n]*"([A-Za-z]:|\.\.?|~)\\(?!\\)""", re.MULTILINE)
#: The strings and comments of TOML. An unclosed string matches too, so that the search takes linear time.
_TOML_TEXTS: Final = re.compile(
    r'"""(?:[^\\]|\\.?)*?(?:"{3,5}|\Z)|"(?:[^"\\\n]|\\.)*+"?|' r"'''.*?(?:'{3,5}|\Z)|'[^'\n]*'?|#[^\n]*", re.DOTALL
)


def read_bytes(path: Path) -> bytes:
    """Read a file or a pipe. Raises OSError, also if it has more than MAX_BYTES."""
    with path.open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise OSError(errno.EFBIG, f"the file exceeds the limit of {MAX_BYTES // 10**6} MB", str(path))
    return data


def check_rows(path: Path, count: int) -> None:
    """Raise OSError if a file has more than MAX_ROWS."""
    if count > MAX_ROWS:
        raise OSError(errno.EFBIG, f"the file exceeds the limit of {MAX_ROWS:,} rows", str(path))


def read_text(path: Path) -> str:
    """Read a UTF-8 file, removing its byte-order mark and normalizing its newlines. Raises OSError."""
    try:
        text = io.TextIOWrapper(io.BytesIO(read_bytes(path)), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problem = f"line {line} is not valid UTF-8; save the file as plain text with the encoding UTF-8"
        raise OSError(errno.EILSEQ, problem, str(path)) from None
    if "\0" in text:
        raise OSError(errno.EILSEQ, "not a text file; save it as plain text with the encoding UTF-8", str(path))
    check_rows(path, text.count("\n"))
    return text


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document.

    Raises:
        ValueError: If it is invalid. The message gives the problem and its location. It also names a non-ASCII character there, because
            text pasted from web pages can contain look-alike spaces and quotes.
    """
    if len(text) > MAX_TOML_CHARACTERS:
        raise ValueError(f"a TOML file may have at most {MAX_TOML_CHARACTERS:,} characters")
    structure = _TOML_TEXTS.sub("", text)
    if is_too_deep(structure) or re.search(rf"(\.[^.,=\n]*+){{{MAX_DEPTH}}}", structure):  # a.b.c is nested too
        raise ValueError(f"a value may be nested at most {MAX_DEPTH} levels deep")
    if found := _WINDOWS_PATH.search(text):
        line = text.count("\n", 0, found.start()) + 1
        raise ValueError(f"line {line}: between double quotes, \\ begins a special character; write the path with /")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        message = str(error)
        if found := re.search(r"\(at line (\d+), column (\d+)\)$", message):
            character = text.split("\n")[int(found[1]) - 1][int(found[2]) - 1 :][:1]
            if not character.isascii():
                message += f": {unicodedata.name(character, 'invisible character')}"
        raise ValueError(f"not valid TOML: {message}") from None


# Tables of numbers. The cells of a row are separated by commas, semicolons, tabs, | or spaces, and can be in quotes. Numbers can have a
# decimal comma. Empty rows, and lines that begin with #, do not count.


#: A line with this prefix is not a comment. Its first cell has a spreadsheet error, such as #N/A, #DIV/0! or the German #NV.
_CELL_ERROR: Final = re.compile(r"#(NV|[^\sa-z,;|#]*[/!?][^\sa-z,;|#]*)([\s,;|]|$)")
_DECIMAL_COMMA: Final = re.compile(r"[+-]?\d*,\d+(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)
#: A number such as 1,234, which can be 1.234 or 1234.
_AMBIGUOUS: Final = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}", re.ASCII)


class TableRow(NamedTuple):
    """A row of a table.

    Attributes:
        line: The number of its line in the file.
        cells: Their text, without quotes and without spaces at the ends.
    """

    line: int
    cells: list[str]


def read_lines(path: Path) -> list[tuple[int, str]]:
    """Return a file's lines with their line numbers, skipping empty lines and comments. Raises OSError."""
    return [
        (number, line)
        for number, line in enumerate(read_text(path).split("\n"), 1)
        if (start := line.lstrip()) and (start[0] != "#" or _CELL_ERROR.match(start))
    ]


def read_table(path: Path) -> list[TableRow]:
    """Return the rows of a table, without empty rows and trailing empty columns. Raises OSError."""
    return parse_table(read_lines(path))


def parse_table(lines: Sequence[tuple[int, str]]) -> list[TableRow]:
    """Return the rows of a table, given the result of `read_lines`. Raises OSError."""
    separator = None
    if lines and (first := re.fullmatch(r'"?sep=(.)\W*', lines[0][1])):  # written for Excel
        separator = first[1]
        lines = lines[1:]
    separator = separator or _separator([line for _, line in lines])
    rows = [_row(number, line, separator) for number, line in lines]
    rows = [row for row in rows if any(row.cells)]
    width = max((i for row in rows for i, cell in enumerate(row.cells, 1) if cell), default=0)
    return [TableRow(row.line, row.cells[:width]) for row in rows]


def numbers(cells: Sequence[str]) -> list[float | None]:
    """Parse cells as numbers, with None for other text. A decimal comma is assumed if a cell can't be parsed otherwise."""
    has_commas = any(_DECIMAL_COMMA.fullmatch(cell) and not _AMBIGUOUS.fullmatch(cell) for cell in cells)
    return [_number(cell, "," if has_commas else ".") for cell in cells]


def _number(cell: str, point: str) -> float | None:
    try:
        return float(cell if point == "." else cell.replace(".", "no number").replace(",", "."))
    except ValueError:
        return None


def _separator(lines: Sequence[str]) -> str:
    """Return the character that separates the cells in most of these lines. A space stands for any number of spaces and tabs."""
    lines = [re.sub('"[^"]*"', "", line) for line in lines]
    for separator in "\t;|,":
        counts = [line.count(separator) for line in lines]
        if 2 * sum(count > 0 for count in counts) <= len(lines):
            continue
        aligned_by_tabs = separator == "\t" and len({*counts} - {0}) > 1
        decimal_commas = separator == "," and any(re.search(r"\d,\d+\s+\d|\d\s+\d+,\d", line) for line in lines)
        if not aligned_by_tabs and not decimal_commas:
            return separator
    return " "


def _row(number: int, line: str, separator: str) -> TableRow:
    with suppress(csv.Error):  # its own limit for a cell
        cells = [cell.strip() for cell in _cells(line, separator)]
        if max(map(len, cells), default=0) <= MAX_CELL:
            return TableRow(number, cells)
    raise OSError(
        errno.EFBIG, f"line {number} has a cell of more than {MAX_CELL} characters; check its separators and quotes"
    )


def _cells(line: str, separator: str) -> list[str]:
    if separator not in line or separator == " ":
        between = r"[,\s]+" if "." in line else r"\s+"  # with a decimal point, a comma separates cells
        return [cell.strip('"') for cell in re.split(between, line.strip(", \t"))]
    return next(csv.reader([line], delimiter=separator, skipinitialspace=True))
