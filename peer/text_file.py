"""Read text files and TOML files of users, whatever editor or system has saved them.

This module imports only the standard library, because docker/join.py uses it before it imports anything else.
"""

from __future__ import annotations

import codecs
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final

#: The byte-order marks with which Notepad, PowerShell and Excel begin a file, and the encoding that each one stands for.
_MARKS: Final = (
    (codecs.BOM_UTF8, "UTF-8"),
    (codecs.BOM_UTF16_LE, "UTF-16-LE"),
    (codecs.BOM_UTF16_BE, "UTF-16-BE"),
)
#: A path such as "D:\runs" or ".\new", in which TOML would read \r and \n as line ends.
_WINDOWS_PATH: Final = re.compile(r"""^[^#'\n]*"([A-Za-z]:|\.\.?|~)\\(?!\\)""", re.MULTILINE)


class NotText(ValueError):
    """The file is no text file, or has another encoding. The message is a part of a sentence that begins with the path of the file."""


def read_text(path: Path, errors: str = "strict") -> str:
    """Return the text of a file, as `decoded` does. Raise OSError or NotText."""
    return decoded(path.read_bytes(), errors)


def decoded(data: bytes, errors: str = "strict") -> str:
    """Return the text in the bytes of a file, without a byte-order mark, and with the line end \\n. The encoding is UTF-8, unless a
    byte-order mark says otherwise. Raise NotText.

    errors: "strict", or "replace" to replace characters of other encodings, if they do not matter."""
    mark, encoding = next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", "UTF-8"))
    data = data.removeprefix(mark)
    if errors == "strict" and encoding == "UTF-8" and b"\0" in data:
        raise NotText("not a text file")
    try:
        text = data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise NotText(f"line {line} is not valid {encoding}; save the file with the encoding UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Return the values in the text of a TOML file. Raise ValueError if it is invalid. The message says what is wrong and where. It names
    a character there that is not ASCII, because text from web pages can have spaces and quotes that only look like the right ones."""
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
