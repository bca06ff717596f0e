"""Writes docs/reference/patches.md. Run it with `make api`."""

from pathlib import Path
from types import CellType

from grapevine.scripts.runtime.global_hooks import HOOKS
from grapevine.scripts.runtime.patch_targets import GROUPS, Targets

PAGE = Path(__file__).parents[2] / "docs/reference/patches.md"
HEAD = """# Patches

<!-- Written by `make api` from scripts/runtime/patch_targets.py, scripts/runtime/global_hooks.py and bench/pages/patches_page.py. -->

Grapevine replaces these functions in the process of [your script](../scripts/own-script.md); `grapevine.join` does so only inside its
`with` block. It changes no installed file. A patched function keeps its signature, and can be pickled.
"""
TAIL = """Grapevine also uses:

- Gradient hooks on the trained parameters.
- Python's garbage collector, to find modules and schedulers. It does not see objects that `gc.freeze()` has frozen.
- With gossip, `sys.settrace` for the frame of the training loop, to notice its end. With `--partition own`, `sys.setprofile` until a
  module's constructor or the `step` of an optimizer wrapper returns.
- With `grapevine run`, its own handler of SIGINT, and `warnings.showwarning` to show a warning of several processes only once.
- During a fast-forward on a terminal, `write` of `sys.stdout` and `sys.stderr`, to keep the progress bar below the script's output.
- For the process group of a host's GPUs, the value 0 for `TORCH_NCCL_ASYNC_ERROR_HANDLING`, `TORCH_NCCL_ENABLE_MONITORING` and
  `TORCH_NCCL_DUMP_ON_TIMEOUT`, so that a lost peer does not end the others.

With `--local`, Grapevine also sets the number of threads. A large output of a sharded forward pass is a subclass of `Tensor`.
"""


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
    return "\n".join([HEAD, *lines, "", TAIL])


if __name__ == "__main__":
    PAGE.write_text(page())
