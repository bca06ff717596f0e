"""Hashes the definitions that a task uses, so that peers and checkpoints show different code without containing any.

A definition is a member of the task, or a name in one of the user's modules that a member uses, directly or not. Its hash covers the
syntax tree. So comments, docstrings, annotations, formatting, `print`, logging, `lazy`, unused code and the version of Python do not count.
Strings have hashes of their own, so that a path can match any other string.
"""

import ast
import hashlib
import inspect
import linecache
import re
import sys
import warnings
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import resolve_name
from pathlib import Path
from types import FunctionType
from typing import Any, Final, NamedTuple

from grapevine.options.problem import PATH, Sketch
from grapevine.system.user_code import ANNOTATE, file_of_module, globals_of, is_user_code, origin_of
from grapevine.training.task import Task
from grapevine_topology.declared_option import DeclaredOption

#: With these limits, the hashes fit into a control message. Further definitions and strings share the last hash.
MAX_DEFINITIONS: Final = 96
MAX_STRINGS: Final = 12
#: A larger file holds data.
MAX_PARSED_BYTES: Final = 1 << 20

_DATA_METHODS: Final = ("train_data", "test_data", "shard_stream", "targets")
_OF_FORWARD: Final = ("forward", "training_step")
#: These attributes change no result, or they become options, which have their own rules.
_SETTINGS: Final = ("name", "defaults", "repeatable", "eval_batch_size")
#: The keys of `Task.loader` that decide what a batch contains.
_OF_BATCHES: Final = ("collate_fn", "sampler", "batch_sampler")
_PATH: Final = re.compile(
    r"^(/|~|\.\.?[/\\]|\.\.?$|[a-z]:\\|\\\\)|^\S+/\S*$"
    r"|\.(pth?|bin|safetensors|ckpt|np[yz]|[ct]sv|jsonl?|txt|ya?ml|toml|h5|parquet|pkl|db|log|gz|zip|tar)$",
    re.IGNORECASE,
)
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_IMPORTS: Final = (ast.Import, ast.ImportFrom)

#: The file of a definition, or "" for a member of the task, and its name.
type _Name = tuple[str, str]


class _Piece(NamedTuple):
    """One of the statements that define a name.

    Attributes:
        is_of_constructor: Whether it can use the local variables of the task's constructor.
    """

    node: ast.AST
    file: str
    is_of_constructor: bool = False


class CodeSketches(NamedTuple):
    """See `Problem`."""

    code: tuple[Sketch, ...] = ()
    loading: tuple[Sketch, ...] = ()


def code_sketches(task: type, layers: Iterable[type] = (), *, is_private: bool = False) -> CodeSketches:
    """Return the hashes of a task's code. There are none for a built-in task, or if Python has no source for it.

    Args:
        layers: The classes of the model's modules, which the task may have found through a registry.
        is_private: Whether to leave out the loading of the data, and all strings and numbers. A partner could otherwise guess one, and
            confirm it with the hash.
    """
    program = _Program(task, with_loader=not is_private)
    if not program.members:
        return CodeSketches()
    of_data = [("", name) for name in _DATA_METHODS]
    loading = program.used_by(of_data)
    members = [("", name) for name in program.members if ("", name) not in loading or name in vars(Task)]
    code = program.used_by([*members, *program.names_of(layers)], without=of_data)
    # No other definition refers to a hook, so only this list shows that one side lacks it.
    names = " ".join(sorted(name for file, name in code if not file))
    listed = Sketch(0, (_hash(names),), 0.0, f"the task's methods and attributes in {Path(program.file).name}")
    return CodeSketches(
        (*program.sketches(code, is_private), listed),
        () if is_private else program.sketches(loading - code, is_private),
    )


def forward_sketches(layers: Iterable[type]) -> tuple[Sketch, ...]:
    """Return a hash of each method with which the user's modules compute. It leaves out strings and numbers, such as devices."""
    sketches = []
    for kind in sorted({base for each in {*layers} for base in each.__mro__}, key=lambda each: each.__name__):
        names = [("", name) for name in _OF_FORWARD if name in vars(kind)]
        if names and not kind.__module__.startswith("torch.") and is_user_code(_file_of(kind)):
            for each in _Program(kind, with_loader=False).sketches(names, is_private=True):
                name = f"{kind.__name__}.{each.name}"
                sketches.append(each._replace(key=_hash(f"{kind.__name__} {each.key}", 4), name=name))
    return tuple(sketches[:MAX_DEFINITIONS])


class _Program:
    """The definitions of a task. It reads a module when a definition first refers to it.

    Attributes:
        file: The file or the notebook cell of the task.
        members: The task's methods and attributes in all of its classes, and the variables of its constructor.
    """

    def __init__(self, task: type, *, with_loader: bool) -> None:
        self.file, self.members = _file_of(task), defaultdict[str, list[_Piece]](list)
        self._package = task.__module__.partition(".")[0]
        depth = 0 if self._package == "grapevine" else task.__module__.count(".")
        self._folders = [*Path(self.file).absolute().parents[depth:][:1], Path.cwd()]
        self._trees: dict[str, ast.Module] = {}
        self._names: dict[str, defaultdict[str, list[_Piece]]] = {}
        self._globals: dict[str, Mapping[str, Any]] = {}
        self._classes: set[ast.AST] = set()
        for kind in task.__mro__:
            if kind not in Task.__mro__ and self._is_own(kind.__module__, file := _file_of(kind)):
                self._add_class(kind, file)
        options = [
            name for name in self.members if isinstance(inspect.getattr_static(task, name, None), DeclaredOption)
        ]
        for name in (*_SETTINGS, *options):
            self.members.pop(name, None)
        loader = self.members.pop("loader", [])
        if with_loader and (
            batches := [each._replace(node=node) for each in loader for node in _of_batches(each.node)]
        ):
            self.members["loader"] = batches

    def _is_own(self, module: str, file: str) -> bool:
        """Return whether a module belongs to the task's package, or is the user's and in the task's folder or the current one."""
        if not file or origin_of(file) in ("grapevine", "python"):
            return False
        is_near = any(map(Path(file).absolute().is_relative_to, self._folders))
        return module.partition(".")[0] == self._package or (is_near and is_user_code(file))

    def _add_class(self, kind: type, file: str) -> None:
        functions = [each for each in _functions_of(kind) if each.__code__.co_filename == file]
        line = functions[0].__code__.co_firstlineno if functions else 0
        found = [
            node
            for node in ast.walk(self._tree(file))
            if isinstance(node, ast.ClassDef) and node.name == kind.__name__ and (not line or _contains(node, line))
        ]
        if not found:
            return
        self._classes.add(node := found[-1])
        self._globals[file] = functions[0].__globals__ if functions else {}
        for outer in ast.walk(self._tree(file)):
            if isinstance(outer, _FUNCTIONS) and _contains(outer, node.lineno):
                _index(outer.body, file, self._names_in(file))
        for statement in _statements(node.body):
            if isinstance(statement, ast.FunctionDef) and statement.name == "__init__":
                self._add_constructor(statement, file)
            else:
                for name in _bound(statement):
                    self.members[name].append(_Piece(statement, file))

    def _add_constructor(self, constructor: ast.FunctionDef, file: str) -> None:
        """Add each statement by itself, because a constructor often both loads the data and sets hyperparameters."""
        if constructor.args.defaults or constructor.args.kw_defaults:
            self.members["__init__"].append(_Piece(constructor.args, file))
        for statement in constructor.body:
            if not _is_ignored(statement):
                names = {name for each in _statements([statement]) for name in _bound(each, of_self=True)}
                for name in names - {"self"} or ["__init__"]:
                    self.members[name].append(_Piece(statement, file, is_of_constructor=True))

    def _tree(self, file: str) -> ast.Module:
        if file not in self._trees:
            self._trees[file] = _parse(file)
        return self._trees[file]

    def _names_in(self, file: str) -> defaultdict[str, list[_Piece]]:
        if file not in self._names:
            _index(self._tree(file).body, file, self._names.setdefault(file, defaultdict(list)))
        return self._names[file]

    def _pieces(self, name: _Name) -> list[_Piece]:
        pieces = (self._names_in(name[0]) if name[0] else self.members).get(name[1], [])
        return [each for each in pieces if each.node not in self._classes]

    def names_of(self, values: Iterable[object]) -> Iterator[_Name]:
        """Yield the definitions of those values that are the user's classes or functions."""
        for value in values:
            if isinstance(value, type | FunctionType) and self._is_own(value.__module__ or "", file := _file_of(value)):
                if functions := [each for each in _functions_of(value) if each.__code__.co_filename == file]:
                    self._globals.setdefault(file, functions[0].__globals__)
                yield file, value.__name__

    def used_by(self, roots: Iterable[_Name], without: Iterable[_Name] = ()) -> set[_Name]:
        """Return these definitions and all that they use."""
        pending, seen, found = [*roots], {*without}, set[_Name]()
        while pending:
            if (name := pending.pop()) not in seen:
                seen.add(name)
                for piece in self._pieces(name):
                    found.add(name)
                    pending += self._references(piece)
        return found

    def _references(self, piece: _Piece) -> Iterator[_Name]:
        nodes = [*_walk(piece.node)]
        attributes = [each for each in nodes if isinstance(each, ast.Attribute)]
        yield from (("", each.attr) for each in attributes if _may_be_task(each.value))
        imports = [each for each in nodes if isinstance(each, _IMPORTS)]
        for name in _free_names(piece.node):
            if piece.is_of_constructor and name in self.members:
                yield "", name
                continue
            value = self._globals.get(piece.file, {}).get(name)
            if type(value) in (int, float) and not Path(piece.file).is_file():  # another cell may have assigned it
                self._names_in(piece.file).setdefault(name, [_Piece(ast.Constant(value), piece.file)])
            yield piece.file, name
            pieces = self._names_in(piece.file).get(name, [])
            imports += [each.node for each in pieces if isinstance(each.node, _IMPORTS)]
            if not pieces:  # it is from another cell of a notebook, or from `import *`
                yield from self.names_of([value])
                for each in self._names_in(piece.file).get("*", []):
                    yield from ((file, name) for file in self._imported(each.node, piece.file, ()))
        names = {each.attr for each in attributes}
        for node in imports:
            wanted = names | {alias.name for alias in node.names}
            yield from ((file, name) for file in self._imported(node, piece.file, wanted) for name in wanted)

    def _imported(self, node: ast.AST, file: str, attributes: Iterable[str]) -> Iterator[str]:
        """Yield the files of the user's modules that an import refers to, and of their submodules with these names."""
        pending = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                package = self._globals.get(file, {}).get("__package__")
                pending.append(resolve_name("." * node.level + (node.module or ""), package))
        while pending:
            scope = _globals_of(name := pending.pop())
            if self._is_own(name, found := scope.get("__file__") or ""):
                self._globals.setdefault(found, scope)
                yield found
            if scope:
                pending += [f"{name}.{each}" for each in attributes]

    def sketches(self, names: Iterable[_Name], is_private: bool) -> tuple[Sketch, ...]:
        """Return one sketch for each definition, those of the task's members first."""
        by_key = defaultdict[str, list[_Piece]](list)
        shown = {}
        for file, name in sorted(names, key=lambda each: (each[1], each[0])):
            # `import torch.nn` defines `torch` as `import torch` does.
            if not (pieces := [each for each in self._pieces((file, name)) if not _is_plain_import(each.node)]):
                continue
            by_key[key := f"{self._portable(file)}:{name}"] += pieces
            call = "()" if isinstance(pieces[0].node, _FUNCTIONS) else ""
            shown[key] = f"{name}{call} in {Path(pieces[0].file).name}"
        keys = sorted(by_key)
        if len(keys) > MAX_DEFINITIONS:
            rest = keys[MAX_DEFINITIONS - 1 :]
            keys[MAX_DEFINITIONS - 1 :] = [key := " ".join(rest)]
            by_key[key] = [piece for each in rest for piece in by_key[each]]
            shown[key] = f"{shown[rest[0]]} or one of {len(rest) - 1} other definitions"
        return tuple(Sketch(_hash(key, 4), _values(by_key[key], is_private), 0.0, shown[key]) for key in keys)

    def _portable(self, file: str) -> str:
        """Return a name for a file that depends neither on its folder nor on the number of a notebook's cell."""
        if not file:
            return ""
        is_module = file != self.file and self._globals.get(file, {}).get("__file__") == file
        return str(self._globals[file].get("__name__")) if is_module else "__main__"


def _globals_of(name: str) -> Mapping[str, Any]:
    """Return the variables of a module. If it is not loaded yet, as after `lazy import`, return only those that say where it is."""
    if name in sys.modules:
        return globals_of(sys.modules[name])
    package, _, last = name.rpartition(".")
    folders = _globals_of(package).get("__path__") if package else sys.path
    if not folders or (spec := PathFinder.find_spec(last, folders)) is None:
        return {}
    inner = spec.submodule_search_locations
    return {"__name__": name, "__package__": name if inner else package, "__file__": spec.origin, "__path__": inner}


def _functions_of(value: object) -> list[FunctionType]:
    members = [each for name, each in vars(value).items() if name != ANNOTATE] if isinstance(value, type) else [value]
    unwrapped = (inspect.unwrap(each) for each in members if isinstance(each, FunctionType))
    return [each for each in unwrapped if isinstance(each, FunctionType)]


def _file_of(value: type | FunctionType) -> str:
    """Return the file that defines a class or a function. What `grapevine.fit` has passed on is in no module of its own."""
    file = file_of_module(sys.modules.get(value.__module__)) or ""
    if file and origin_of(file) != "grapevine":
        return file
    return next((each.__code__.co_filename for each in _functions_of(value)), "")


def _parse(file: str) -> ast.Module:
    """Return the syntax tree of a file or a notebook's cell, or an empty one."""
    with suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        if not Path(file).is_file():
            return ast.parse("".join(linecache.getlines(file)))
        if Path(file).stat().st_size <= MAX_PARSED_BYTES:
            return ast.parse(Path(file).read_bytes())
    return ast.Module([], [])


def _contains(node: ast.stmt, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or 0)


def _statements(body: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield the statements of one scope, with those inside `if`, `with`, `try` and loops in place of these."""
    for node in body:
        if hasattr(node, "body") and not isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            yield from _statements(
                each for each in ast.iter_child_nodes(node) if isinstance(each, ast.stmt | ast.ExceptHandler)
            )
        else:
            yield node


def _index(body: Iterable[ast.AST], file: str, names: defaultdict[str, list[_Piece]]) -> None:
    """Add the statements of a scope to the names that they define or change, except for what happens to the result of the training."""
    statements = [*_statements(body)]
    of_grapevine = {name for name, pieces in names.items() if pieces and _imports_grapevine(pieces[0].node)}
    of_grapevine.update(name for each in statements if _imports_grapevine(each) for name in _bound(each))
    fits = [each for each in statements if _calls_fit(each, of_grapevine)]
    later = statements[statements.index(fits[-1]) :] if fits else []
    skipped = {*fits, *(each for each in later if isinstance(each, ast.Expr | ast.Assign))}
    for node in statements:
        if node in skipped or _is_ignored(node):
            continue
        if isinstance(node, _IMPORTS):
            for alias in node.names:
                single = (
                    ast.Import([alias])
                    if isinstance(node, ast.Import)
                    else ast.ImportFrom(node.module, [alias], node.level)
                )
                (name,) = _bound(single)
                names[name].append(_Piece(single, file))
        else:
            is_definition = isinstance(node, (*_FUNCTIONS, ast.ClassDef))
            for name in _bound(node):
                # A statement such as `torch.set_num_threads(2)` or `grapevine.fit(...)` does not define its module.
                is_imported = name not in names or isinstance(names[name][0].node, _IMPORTS)
                if is_definition or name in _stored(node) or not is_imported:
                    names[name].append(_Piece(node, file))


def _imports_grapevine(node: ast.AST) -> bool:
    if isinstance(node, ast.Import):
        return any(alias.name == "grapevine" for alias in node.names)
    return isinstance(node, ast.ImportFrom) and node.module == "grapevine"


def _calls_fit(statement: ast.AST, of_grapevine: Collection[str]) -> bool:
    """Return whether a simple statement calls `grapevine.fit`, given the names that are imported from Grapevine."""
    for node in ast.walk(statement) if isinstance(statement, ast.Expr | ast.Assign) else ():
        match node:
            case ast.Call(func=ast.Name(id="fit" as name) | ast.Attribute(value=ast.Name(id=name), attr="fit")):
                if name in of_grapevine:
                    return True
    return False


def _is_plain_import(node: ast.AST) -> bool:
    return isinstance(node, ast.Import) and node.names[0].asname is None


def _stored(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}


def _bound(node: ast.AST, *, of_self: bool = False) -> set[str]:
    """Return the names that a simple statement defines or changes. With `of_self`, `self.x` counts as `x`."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return {node.name}
        case ast.Import() | ast.ImportFrom():
            return {alias.asname or alias.name.partition(".")[0] for alias in node.names}
        case ast.Assign():
            pending = [*node.targets]
        case ast.AugAssign() | ast.AnnAssign(value=ast.AST()):
            pending = [node.target]
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=changed))):
            pending = [changed]
        case _:
            return set()
    names = set()
    while pending:
        match pending.pop():
            case ast.Attribute(value=ast.Name(id="self"), attr=name) if of_self:
                names.add(name)
            case ast.Name(id=name):
                names.add(name)
            case ast.Attribute(value=inner) | ast.Subscript(value=inner) | ast.Starred(value=inner):
                pending.append(inner)
            case ast.Tuple(elts=items) | ast.List(elts=items):
                pending += items
    return names


def _free_names(node: ast.AST) -> set[str]:
    """Return the variables that code reads from outside of its functions and comprehensions."""
    if isinstance(node, ast.Name):
        return {node.id} if isinstance(node.ctx, ast.Load) else set()
    names = set[str]().union(*(_free_names(each) for _, each in _children(node)))
    if isinstance(node, (*_FUNCTIONS, ast.Lambda)):
        inner = [*ast.walk(node)]
        shared = {name for each in inner if isinstance(each, ast.Global) for name in each.names}
        names -= ({each.arg for each in inner if isinstance(each, ast.arg)} | _stored(node)) - shared
        names |= _free_names(node.args)
    elif hasattr(node, "generators"):
        names -= _stored(node)
    return names


def _may_be_task(node: ast.AST) -> bool:
    """Return whether an expression can be the task or its class, as `self`, `super()` and `Job` can."""
    name = node.func if isinstance(node, ast.Call) else node
    return isinstance(name, ast.Name) and (name.id in ("self", "cls", "task", "super", "type") or name.id.istitle())


def _of_batches(loader: ast.AST) -> Iterator[ast.AST]:
    for node in ast.walk(loader):
        if isinstance(node, ast.keyword) and node.arg in _OF_BATCHES:
            yield node.value
        elif isinstance(node, ast.Dict):
            pairs = zip(node.keys, node.values, strict=True)
            yield from (value for key, value in pairs if isinstance(key, ast.Constant) and key.value in _OF_BATCHES)


def _is_ignored(node: ast.AST) -> bool:
    match node:
        case ast.Pass() | ast.Expr(value=ast.Constant() | ast.Call(func=ast.Name(id="print"))):
            return True
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="debug" | "info" | "warning"))):
            return name.strip("_").lower() in ("log", "logger", "logging")
        case ast.If() if all(map(_is_ignored, (*node.body, *node.orelse))):
            return not any(isinstance(each, ast.Call | ast.NamedExpr) for each in ast.walk(node.test))
    return False


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but only for the nodes that have a meaning."""
    nodes = [node]
    for each in nodes:
        nodes += (child for _, child in _children(each))
        yield each


def _children(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the nodes inside a node that have a meaning, each with the name of its field."""
    for field, value in ast.iter_fields(node):
        for each in value if isinstance(value, list) else [value]:
            # Some versions of Python add empty strings to an f-string.
            is_filler = isinstance(node, ast.JoinedStr) and isinstance(each, ast.Constant) and not each.value
            if isinstance(each, ast.AST) and not (field in ("annotation", "returns") or is_filler or _is_ignored(each)):
                yield field, each


def _values(pieces: Sequence[_Piece], is_private: bool) -> tuple[float, ...]:
    """Return the hash of some code without its strings, and then those of the strings."""
    words: list[str] = []
    strings: list[str] = []
    stack: list[str | ast.AST] = [each.node for each in reversed(pieces)]
    while stack:
        match node := stack.pop():
            case str():
                words.append(node)
            case ast.Constant(value=value) if is_private and not isinstance(value, bool | None):
                words.append("literal")
            case ast.Constant(value=str() as text):
                words.append("string")
                strings.append(text)
            case ast.Constant():
                words.append(ascii(node.value))
            case ast.AnnAssign(value=ast.expr() as assigned):
                stack.append(ast.Assign([node.target], assigned))
            case ast.List() | ast.Tuple() | ast.UnaryOp() if is_private and _is_literal(node):
                words.append("literal")  # its length and its signs are data too
            case _:
                fields = (pair for pair in ast.iter_fields(node) if pair[0] != "is_lazy")
                plain = [(field, each) for field, each in fields if isinstance(each, str | int)]
                words += type(node).__name__, ascii(plain)
                stack += ")", *(part for child in _children(node) for part in child)
    values = [PATH if _PATH.search(text) else _hash(text) for text in strings]
    if len(values) > MAX_STRINGS:
        values[MAX_STRINGS - 1 :] = [_hash(repr(values[MAX_STRINGS - 1 :]))]
    return _hash(" ".join(words)), *values


def _is_literal(node: ast.AST) -> bool:
    return all(
        isinstance(each, ast.Constant | ast.List | ast.Tuple | ast.UnaryOp | ast.USub | ast.Load)
        for each in ast.walk(node)
    )


def _hash(text: str, size: int = 3) -> int:
    """Return a hash of `size` bytes. float32 represents three bytes exactly."""
    return int.from_bytes(hashlib.blake2s(text.encode(errors="backslashreplace"), digest_size=size).digest())
