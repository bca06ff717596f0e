"""Writes the table of patches into docs/reference/limits.md. Run it with `make api`."""

from __future__ import annotations

from pathlib import Path
from types import CellType

from grapevine.scripts.runtime.global_hooks import HOOKS
from grapevine.scripts.runtime.patch_targets import GROUPS, Targets

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"
BEGIN = "<!-- Written by `make api` from scripts/runtime/patch_targets.py and scripts/runtime/global_hooks.py. -->"
END = "<!-- End of the generated table. -->"


def describe(targets: Targets) -> str:
    if targets.owner is CellType:
        return "closure variables"
    owner = targets.owner.rpartition(":")[2] if isinstance(targets.owner, str) else targets.owner.__name__
    names = targets.names.split()
    return f"`{owner}.{names[0]}`" if len(names) == 1 else f"of `{owner}`: `{'`, `'.join(names)}`"


def page() -> str:
    """Return the page with the current table."""
    rows: dict[str, list[str]] = {}
    for group in GROUPS:
        rows.setdefault(group.used_with, []).append(f"{'; '.join(map(describe, group.targets))} | {group.reason}")
    for hook in HOOKS:
        rows.setdefault(hook.used_with, []).append(f"a hook {hook.label} | {hook.reason}")
    lines = ["| with | what | why |", "|---|---|---|"]
    for used_with, (first, *others) in rows.items():
        lines += [f"| {used_with} | {first} |", *(f"| | {row} |" for row in others)]
    text = PAGE.read_text()
    return "\n".join([text[: text.index(BEGIN)] + BEGIN, "", *lines, "", text[text.index(END) :]])


if __name__ == "__main__":
    PAGE.write_text(page())
