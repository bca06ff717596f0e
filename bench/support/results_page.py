"""The pages into which benchmarks write their tables: the results for users, the full comparisons, and the studies behind the defaults."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs" / "reference" / "results.md", ROOT / "bench" / "comparisons.md", ROOT / "bench" / "README.md"


def insert(name: str, text: str) -> None:
    """Replace the text between `<!-- NAME -->` and `<!-- end of NAME -->`, on the page that has these markers."""
    for page in PAGES:
        before, start, rest = page.read_text().partition(f"<!-- {name} -->\n")
        _, end, after = rest.partition(f"<!-- end of {name} -->")
        if start and end:
            page.write_text(f"{before}{start}\n{text}\n\n{end}{after}")
            return
    raise SystemExit(f"no page has a place for the table: <!-- {name} --> and <!-- end of {name} -->")
