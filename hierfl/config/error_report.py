"""Turns pydantic's errors into one error that names each wrong key."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from datetime import date
from functools import reduce
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

from hierfl.config.yaml_dialect import quote_yaml_string
from hierfl.errors import ConfigError
from hierfl.migrate.key_names import RENAMED_KEYS
from hierfl.redaction import hide_option_secrets, hide_value_secrets, is_secret_key

ErrorLocation = Sequence[int | str]
SectionClasses = list[type[BaseModel]]


_MESSAGES_BY_ERROR_TYPE = {
    "missing": "this key is required",
    "tuple_type": "should be a list",
    "dict_type": "should be a mapping of keys to values",
    "model_type": "should be a mapping of keys to values",
    "bool_type": "should be true or false",
    "bool_parsing": "should be true or false",
    "int_type": "should be an integer",
    "int_parsing": "should be an integer",
    "int_parsing_size": "should be an integer",
    "int_from_float": "should be an integer",
    "float_type": "should be a number",
    "float_parsing": "should be a number",
    "finite_number": "should be a finite number",
    "path_type": "should be the path of a file or a folder",
    "string_type": "should be a string; put it in quotes if YAML reads it as something else",
    "string_unicode": "should be text",
    "string_too_short": "should not be empty",
    "string_pattern_mismatch": "should be a name: 1 to 63 letters a to z, digits, '_', '.' and '-',"
    " beginning with a letter or a digit",
    "union_tag_not_found": "should have the key kind: own, iid, dirichlet, shards or disjoint",
}

CONFLICT_ERROR_TYPE = "conflict"
"""The type of the validation error whose context has the `ConfigError` about all conflicts."""

_STRING_ERROR_TYPES = {"path_type", "string_type"}

_URL_KEYS = ("proxy", "metrics.otlp")


def convert_validation_error(
    error: ValidationError,
    file: str | None,
    sets: Mapping[str, str],
    root: type[BaseModel],
) -> ConfigError:
    """Return one error that lists all problems, each with the path of its key.

    Args:
        error: pydantic's error.
        file: the file that was read, or None.
        sets: the keys set with `--set`, each with the option's text, to name the option.
        root: the model of the whole configuration.
    """
    details = error.errors(include_url=False)
    if details[0]["type"] == CONFLICT_ERROR_TYPE:
        conflict: ConfigError = details[0]["ctx"]["error"]
        conflict.hint = (f"This is in {file}.\n" if file else "") + str(conflict.hint)
        return conflict
    problems = [_describe_problem(detail, root) for detail in details]
    given = [_find_set_option(path, sets) for path, _ in problems]
    if len(problems) == 1:
        path, message = problems[0]
        origin = given[0] or (file and f"in {file}")
        return ConfigError(path, message, origin and f"This is {origin}.")
    lines = [f"{len(problems)} keys are wrong"]
    for (path, message), option in zip(problems, given, strict=True):
        lines.append(f"  {path}: {message}" + (f" ({option})" if option else ""))
    return ConfigError(file or "", "\n".join(lines))


def _find_set_option(path: str, sets: Mapping[str, str]) -> str | None:
    """Return the option that set the key at `path`, a part of it, or a mapping that holds it."""
    for key, text in sets.items():
        if f"{path}.".startswith(f"{key}.") or f"{key}.".startswith(f"{path}."):
            return f"given with --set {hide_option_secrets(text)}"
    return None


def _describe_problem(detail: Any, root: type[BaseModel]) -> tuple[str, str]:
    """Return the dotted key and a readable message for one of pydantic's error details."""
    location = detail["loc"]
    kind = detail["type"]
    path = ".".join(str(step) for step in _drop_union_tags(location, root))
    if kind in ("extra_forbidden", "invalid_key"):
        return path, _describe_unknown_key(location, root)
    if kind == "union_tag_invalid":
        context = detail["ctx"]
        return f"{path}.kind", f"should be {context['expected_tags']}, got {context['tag']!r}"
    if kind == "model_attributes_type":
        return path, _describe_expected_mapping(detail["input"], _resolve_location(location, root))
    given = detail["input"]
    if (
        kind in _STRING_ERROR_TYPES
        and isinstance(given, dict)
        and given
        and not any(given.values())
        and not is_secret_key(path)
    ):
        return (
            path,
            f"put it in quotes: {quote_yaml_string('{' + ', '.join(map(str, given)) + '}')}",
        )
    message = _MESSAGES_BY_ERROR_TYPE.get(kind) or detail["msg"].removeprefix("Input ")
    if path in _URL_KEYS and isinstance(given, str) and "@" in given:
        # urllib's message would quote a part of the password, which it takes for the port.
        message = "should be a URL; in its password, write / as %2F, ? as %3F and # as %23"
    if path and kind != "missing":
        message += f", got {_format_value(hide_value_secrets(path, given))}"
    return path, message


def _resolve_location(location: ErrorLocation, root: type[BaseModel]) -> SectionClasses:
    return reduce(_resolve_step, location, [root])


def _describe_expected_mapping(value: object, models: SectionClasses) -> str:
    """Return the message for a plain value in a place that needs a mapping."""
    kinds = [_get_union_tag(model) for model in models if "kind" in model.model_fields]
    if value in kinds:
        return f"should be a mapping; did you mean {{kind: {value}}}?"
    what = "should be a mapping of keys to values"
    named = f" with the key kind: {', '.join(kinds)}" if kinds else ""
    return f"{what}{named}, got {_format_value(value)}"


def _format_value(value: object) -> str:
    if value is None:
        return "nothing"
    if isinstance(value, int) and abs(value) >= 1 << 63:
        return "a number that is larger"
    text = str(value) if isinstance(value, date) else repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _drop_union_tags(location: ErrorLocation, root: type[BaseModel]) -> Iterator[str]:
    """Drop the tags that pydantic adds to a path, such as the kind of a partition."""
    return (
        str(step)
        for i, step in enumerate(location)
        if len(_resolve_location(location[:i], root)) <= 1
    )


def _describe_unknown_key(location: ErrorLocation, root: type[BaseModel]) -> str:
    """Return the message for an unknown key, with the nearest known one."""
    *parents, name = (str(step) for step in location)
    if name.isdecimal():
        return "there is no such key; a comma in a number begins one: write 0.5 or 1000"
    models = _resolve_location(parents, root)
    siblings = _resolve_location(parents[:-1], root) if parents else []
    owners = [m for m in siblings if m not in models and name in m.model_fields]
    if owners and len(siblings) > 1:
        return f"belongs to kind: {_get_union_tag(owners[0])}, not to kind: {parents[-1]}"
    known = list(dict.fromkeys(key for model in models for key in model.model_fields))
    section = [*_drop_union_tags(location[:-1], root)]
    if present_key := RENAMED_KEYS.get(".".join([*section, name])):
        return f"there is no such key; did you mean {present_key}?"
    close = [
        ".".join([*section, near]) for near in difflib.get_close_matches(name, known, n=1)
    ] or find_keys_by_name(name, root)
    hint = f"did you mean {close[0]}?" if close else f"the keys here are {', '.join(known)}"
    return f"there is no such key; {hint}"


def find_keys_by_name(name: str, root: type[BaseModel]) -> list[str]:
    """Return the dotted keys below `root` whose last part is `name`."""
    return [key for key in _list_dotted_keys([root]) if key.rpartition(".")[2] == name]


def _resolve_step(models: SectionClasses, step: int | str) -> SectionClasses:
    """Return the models that `step` (a key, an index or a union's tag) leads to."""
    if isinstance(step, int) or step.isdigit():
        return models
    fields = [model.model_fields[step] for model in models if step in model.model_fields]
    if fields:
        return [model for field in fields for model in _find_section_classes(field.annotation)]
    if any("kind" in model.model_fields for model in models):
        return [model for model in models if _get_union_tag(model) == step]
    return models  # a name chosen by the user


def _get_union_tag(model: type[BaseModel]) -> str:
    return str(get_args(model.model_fields["kind"].annotation)[0])


def _find_section_classes(annotation: Any) -> SectionClasses:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return [annotation]
    return [model for argument in get_args(annotation) for model in _find_section_classes(argument)]


def _list_dotted_keys(models: SectionClasses, prefix: str = "") -> list[str]:
    """Return all dotted keys; an edge's or a host's keys begin with `edges.0`, `hosts.0`."""
    found: dict[str, None] = {}
    for model in models:
        for key, field in model.model_fields.items():
            inner = _find_section_classes(field.annotation)
            step = f"{key}.0" if key in ("edges", "hosts") else key
            found[prefix + key] = None
            if model not in inner:  # edges have edges
                found.update(dict.fromkeys(_list_dotted_keys(inner, f"{prefix}{step}.")))
    return list(found)
