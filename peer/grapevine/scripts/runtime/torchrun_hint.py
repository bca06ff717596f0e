"""Recognizes a script that has failed because it expects the variables of torchrun."""

import linecache
import re
import traceback
from typing import Final

TORCHRUN_HINT: Final = "this script seems to need the variables of torchrun; `grapevine run --torchrun` sets them"
SIGNS: Final = re.compile(
    r"\b((LOCAL_|GROUP_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|TORCHELASTIC_\w+)\b"
    r"|(?<![\w/\\-])torchrun(?![\w/\\-]|\.\w)|process group has not been initialized"
)
#: The exit code of argparse and click for a wrong command line.
USAGE: Final = 2


def needs_torchrun(error: BaseException) -> bool:
    """Return whether the message of an error, or the code that has raised it, names torchrun or its variables."""
    if isinstance(error, SystemExit) and error.code in (None, 0, USAGE):
        return False
    texts = []
    for each in filter(None, (error, error.__cause__ or error.__context__)):
        texts += traceback.format_exception_only(each)
        for frame in traceback.extract_tb(each.__traceback__)[-1:]:
            # Such errors come some lines after `os.environ.get`.
            is_late = isinstance(each, SystemExit | AssertionError) or "NoneType" in texts[-1]
            texts += linecache.getlines(frame.filename)[: frame.lineno][-5 if is_late else -1 :]
    return any(map(SIGNS.search, texts))
