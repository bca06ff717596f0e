"""The page docs/reference/results.md, into which benchmarks write their tables."""

from __future__ import annotations

from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "results.md"


def insert(name: str, text: str) -> None:
    """Write `text` into the page, in place of the text between `<!-- NAME -->` and `<!-- end of NAME -->`."""
    before, start, rest = PAGE.read_text().partition(f"<!-- {name} -->\n")
    _, end, after = rest.partition(f"<!-- end of {name} -->")
    if not start or not end:
        raise SystemExit(f"{PAGE} has no place for the table: <!-- {name} --> and <!-- end of {name} -->")
    PAGE.write_text(f"{before}{start}\n{text}\n\n{end}{after}")
