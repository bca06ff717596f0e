"""Writes docs/reference/api.md from the Google-style docstrings of the public API: `make api`.

Unlike Sphinx's autodoc, this produces Markdown that is also readable in the repository."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeAliasType, get_origin

PAGE: Final = Path(__file__).resolve().parents[2] / "docs" / "reference" / "api.md"
HEADER: Final = """\
# Python API

<!-- Written by `make api`. Change the docstrings, or the lists in bench/pages/api_page.py. -->

`grapevine run` needs none of this API. Use it to distribute [one loop of a program](#training-loops), to connect
[torchrun groups](#sites), to define a [task](#tasks), or to try your own [algorithm](#algorithms) or [topology](#topologies).
The examples for training loops and sites continue the example of `join`."""
#: The title, the module and the names of each section. No names means the module's `__all__`, with the base classes first.
SECTIONS: Final = (
    ("Training loops", "grapevine", ("join", "part", "clock", "register_state", "Cluster", "ClusterError")),
    ("Sites", "grapevine", ("Gossip",)),
    ("Callbacks", "grapevine.callbacks", ()),
    ("Tasks", "grapevine", ("Task", "option", "hook", "Progress", "fit", "FitResult", "FitError")),
    ("Algorithms", "grapevine.algorithms", ()),
    ("Topologies", "grapevine.topology", ("Topology", "TopologyError")),
)
#: The members to show for classes that also have internal ones. Other classes show all public members that have a docstring.
MEMBERS: Final = {
    "Algorithm": ("round", "make_schedule", "edges", "restore_edges", "contribution_scale"),
    "PeerState": ("end_round",),
    "Accumulated": (),
    "Topology": ("make_edges", "make_rounds"),
    "Cluster": (
        "peer",
        "num_others",
        "is_connected",
        "steps",
        "gain",
        "step",
        "load_cluster_model",
        "summary",
        "close",
    ),
}
SECTION: Final = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Examples?):\n((?:(?:    .*)?\n)+)", re.MULTILINE)
COMMENTED_ATTRIBUTE: Final = re.compile(r"((?:^    #: .*\n)+)    ([a-z]\w*)", re.MULTILINE)
SIGNATURE_COLUMNS: Final = 80


def reference() -> str:
    """Return the text of docs/reference/api.md."""
    blocks = [HEADER]
    for title, module_name, names in SECTIONS:
        module = import_module(module_name)
        blocks.append(f"## {title}")
        if not names:
            blocks.append(markdown(inspect.getdoc(module) or ""))
        for name in names or sorted(module.__all__, key=lambda each: not each.endswith("Algorithm")):
            blocks += [f"### `{module_name}.{name}`", *_entry(name, getattr(module, name))]
    return "\n\n".join(blocks) + "\n"


def _class_of(alias: Any) -> Any:
    """Return the class behind a generic alias, also through `type` statements."""
    origin = get_origin(alias)
    return _class_of(origin.__value__) if isinstance(origin, TypeAliasType) else origin


def _entry(name: str, value: Any) -> Iterator[str]:
    """Yield the Markdown blocks for a type alias, a function, or a class and its members."""
    if get_origin(value) is not None:
        yield f"A type alias for annotations: a `{_class_of(value).__name__}`."
        return
    source = inspect.getsource(value)
    node = ast.parse(source).body[0]
    assert isinstance(node, ast.FunctionDef | ast.ClassDef)
    yield from _describe(node)
    if isinstance(node, ast.ClassDef):
        if commented := COMMENTED_ATTRIBUTE.findall(source):
            yield "**Attributes**"
            yield "\n".join(f"- `{field}`: {' '.join(text.replace('#:', '').split())}" for text, field in commented)
        members = {
            each.name: each for each in node.body if isinstance(each, ast.FunctionDef) and ast.get_docstring(each)
        }
        for member in MEMBERS.get(name, [each for each in members if not each.startswith("_")]):
            yield f"#### `{name}.{member}`"
            yield from _describe(members[member])


def _describe(node: ast.FunctionDef | ast.ClassDef) -> tuple[str, str]:
    docstring = ast.get_docstring(node)
    assert docstring, f"{node.name} is public, so it needs a docstring"
    return f"```python\n{_signature(node)}\n```", markdown(docstring)


def _signature(node: ast.FunctionDef | ast.ClassDef) -> str:
    """Return a declaration as written in the source, which does not depend on the versions of Python and torch."""
    if isinstance(node, ast.ClassDef):
        header = f"class {node.name}({', '.join(map(ast.unparse, node.bases))})".removesuffix("()")
        fields = [ast.unparse(each) for each in node.body if isinstance(each, ast.AnnAssign)]
        public = "".join(f"\n    {field}" for field in fields if not field.startswith("_"))
        return f"{header}:{public}" if public else header
    decorators = "".join(f"@{ast.unparse(each)}\n" for each in node.decorator_list)
    parameters = ast.unparse(node.args).replace("=", " = ")
    returns = f" -> {ast.unparse(node.returns)}" if node.returns else ""
    if len(f"def {node.name}({parameters}){returns}") > SIGNATURE_COLUMNS:
        parameters = "\n    " + re.sub(r", (?=\*|\w+:)", ",\n    ", parameters) + ",\n"
    return f"{decorators}def {node.name}({parameters}){returns}"


def markdown(docstring: str) -> str:
    """Convert a Google-style docstring to Markdown. Paths of documentation pages become links."""
    text = SECTION.sub(_section, docstring + "\n").strip()
    return re.sub(r"\bdocs/((?:[\w-]+/)?([\w-]+\.md))", r"[\2](../\1)", text)


def _section(match: re.Match[str]) -> str:
    title, body = match[1], textwrap.dedent(match[2]).strip()
    if title in ("Args", "Attributes", "Raises"):
        body = re.sub(r"^(\S[^:\n]*):", r"- `\1`:", body, flags=re.MULTILINE)
    elif title.startswith("Example") and "```" not in body:
        caption, _, code = body.rpartition("::\n\n")  # a literal block of reStructuredText
        body = (f"{caption}:\n\n" if caption else "") + f"```python\n{textwrap.dedent(code)}\n```"
    return f"**{title}**\n\n{body}\n\n"


if __name__ == "__main__":
    PAGE.write_text(reference())
