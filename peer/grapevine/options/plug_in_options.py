"""Convert the texts of --task-option, --algorithm-option and --topology-option to the types that an imported class declares."""

import json
import re
from annotationlib import Format, get_annotations
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, ClassVar, get_args, get_origin, get_type_hints

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError
from pydantic_core import to_jsonable_python

from grapevine.options.config import OPTIONS, message_of
from grapevine.options.plug_ins import option_texts
from grapevine.system.exit_codes import ConfigError
from grapevine_topology.declared_option import DeclaredOption
from grapevine_topology.suggestion import suggest


def declarations[T](plug_in: type, kind: type[T]) -> dict[str, T]:
    """Return the class attributes of this kind by name, including inherited ones."""
    members = {name: member for base in reversed(plug_in.__mro__) for name, member in vars(base).items()}
    return {name: member for name, member in members.items() if isinstance(member, kind)}


def option_values(flag: str, spec: str, plug_in: type, given: Sequence[str]) -> dict[str, object]:
    """Return the values of all options of a plug-in, including defaults. Raise ConfigError, whose message names `flag` and `spec`."""
    declared, texts = declarations(plug_in, DeclaredOption), option_texts(given)
    for name in sorted(texts.keys() - declared.keys()):
        hint = suggest(name, declared) if declared else f"declare it in the class, as in {name} = option(DEFAULT)"
        if name in OPTIONS:
            hint += f" (to set Grapevine's own {name} in a config file, write it above all tables)"
        raise ConfigError(f"{flag}: {spec} has no option {name!r}; {hint}")
    values, advice = {}, separator_advice(flag, texts, declared)
    for name, option in declared.items():
        described = f"{name} ({option.help})" if option.help else name
        if option.per_host and flag != "--task-option":
            raise ConfigError(f"{flag}: all peers need the same {name} of {spec}; remove per_host, which is for tasks")
        if name not in texts and option.default is ...:
            raise ConfigError(f"{flag}: {spec} needs {described}; {advice or f'add {flag} {name}=VALUE'}")
        bounded: Any = Annotated[type_of(plug_in, name, option), Field(**option.bounds)]
        adapter = TypeAdapter(bounded, config=ConfigDict(allow_inf_nan=False))
        try:
            values[name] = _parse(adapter, texts[name]) if name in texts else adapter.validate_python(option.default)
        except ValidationError as error:
            problem = message_of(error.errors()[0]).replace("a valid list", "a list").replace("a list", "a JSON list")
            problem += f"; {advice}" if advice else ""
            value = f"value {texts[name]!r}" if name in texts else f"default {option.default!r}"
            raise ConfigError(
                f"{flag}: invalid {value} for {described} of {spec}: {problem[0].lower()}{problem[1:]}"
            ) from None
    return values


def separator_advice(flag: str, texts: Mapping[str, str], declared: Collection[str]) -> str:
    """Return advice if the value of one option seems to contain another option, as in "a=1,b=2". Otherwise return ""."""
    for name, text in texts.items():
        for found in re.findall(r"[,;]\s*([\w-]+)\s*=", text):
            if (other := found.replace("-", "_")) in declared and other not in texts:
                return (
                    f"{other} is not set, because it is part of the value of {name}; "
                    f"separate options with ; in an environment variable, and repeat {flag} on the command line"
                )
    return ""


def canonical(values: Mapping[str, object]) -> dict[str, str]:
    """Return for each option a text that is equal on all hosts if the values are equal."""

    def plain(value: object) -> object:
        is_set = isinstance(value, set | frozenset)
        converted = to_jsonable_python(value, fallback=str)
        return sorted(converted, key=str) if is_set else converted

    return {name: json.dumps(value, sort_keys=True, default=plain) for name, value in values.items()}


def _parse(adapter: TypeAdapter[Any], text: str) -> object:
    """Read a text as JSON if that gives the right type, and otherwise as a plain word. Only text keeps white space at its ends."""
    with suppress(ValidationError):
        return adapter.validate_json(text, strict=True)
    with suppress(ValidationError):
        return adapter.validate_python(text)
    text = text.strip()
    return adapter.validate_json(text) if _is_collection(adapter, text) else adapter.validate_python(text)


def _is_collection(adapter: TypeAdapter[Any], text: str) -> bool:
    return text.startswith(("[", "{")) and adapter.core_schema["type"] in ("list", "tuple", "set", "frozenset", "dict")


def type_of(plug_in: type, name: str, option: DeclaredOption) -> Any:
    """Return the type of an option. Raise TypeError if it has none."""
    for base in plug_in.__mro__:
        if name in (annotations := get_annotations(base, format=Format.FORWARDREF)):
            # Resolve only this annotation, because others may use names that exist only for type checkers.
            only = type(name, (), {"__annotations__": {name: annotations[name]}, "__module__": base.__module__})
            hint = get_type_hints(only, include_extras=True)[name]
            return get_args(hint)[0] if get_origin(hint) is ClassVar else hint
    if option.default is None or option.default is ...:
        raise TypeError(f"{name} needs a type annotation, as in {name}: float | None = option(None)")
    return type(option.default)
