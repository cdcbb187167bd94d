"""Reads a `Config` from a YAML file and `--set key=value` options."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError

from hierfl.config.addresses import is_address
from hierfl.config.conflicts import ConflictError
from hierfl.config.error_report import convert_validation_error
from hierfl.config.kept_settings import inherit_reader_settings
from hierfl.config.paths import register_config_folder, resolve_config_paths
from hierfl.config.privacy_choice import require_choice_for_addresses
from hierfl.config.schema import Config
from hierfl.config.stored_config import locate_last_description
from hierfl.config.yaml_dialect import TopologyLoader, simplify_yaml_error, suggest_yaml_fix
from hierfl.encoding import detect_unicode_encoding
from hierfl.errors import ConfigError
from hierfl.migrate.run_config import migrate_config
from hierfl.redaction import SECRET_KEYS, hide_option_secrets, hide_url_details, hide_value_secrets
from hierfl.version import __version__

_DEFAULT_EDGES_YAML = """
edges:
  - {name: east, address: "127.0.0.1:0", devices: [east-0, east-1, east-2]}
  - {name: west, address: "127.0.0.1:0", devices: 3}
"""


MAX_TOPOLOGY_CHARS = 1 << 22
"""The maximum length of a topology in characters; enough for 100,000 devices."""

_NO_BREAK_SPACES_HINT = (
    "There are no-break spaces, as in text from web pages: replace them with spaces."
)


def load_config(path: Path | None, sets: Sequence[str] = ()) -> Config:
    """Return the configuration of a file, or the default federation, with some keys replaced.

    Args:
        path: a YAML file; None: the default federation, 2 edges with 3 devices on this machine.
        sets: strings `key=value`. The key is dotted (`data.partition.kind`, `edges.0.address` or
            `edges.east.address`), the value is YAML.

    Raises:
        ConfigError: if the file cannot be read, or keys or values are wrong; it names all of them.
    """
    tree = read_raw_config(path)
    return make_config(tree, path, apply_set_options(tree, sets))


def read_raw_config(path: Path | None) -> dict[str, Any]:
    """Return the keys of a file, or of the default federation, as plain data; see `load_config`.

    A file that hierfl has stored comes back in today's format.

    Raises:
        ConfigError: if the file cannot be read, or names no edges.
        IncompatibleReleaseError: if the file has a later format.
    """
    if path is None:
        return dict(parse_yaml(_DEFAULT_EDGES_YAML, "the defaults"))
    tree = read_yaml_mapping(path, _DEFAULT_EDGES_YAML)
    tree = migrate_config(tree, str(path), locate_last_description(path.parent))
    if "edges" not in tree:
        close = difflib.get_close_matches("edges", map(str, tree), n=1, cutoff=0.8)
        hint = (
            f"Did you mean edges by {close[0]}?" if close else f"For example:{_DEFAULT_EDGES_YAML}"
        )
        raise ConfigError("edges", f"{path} names no edges", hint)
    return tree


def apply_set_options(tree: dict[str, Any], sets: Sequence[str]) -> dict[str, str]:
    """Apply `key=value` texts to a raw configuration in place; return the texts by dotted key.

    Raises:
        ConfigError: if a text is not `key=value`, or its key leads to no place in the tree.
    """
    return {_apply_set_option(tree, text): text for text in sets}


def make_config(
    tree: dict[str, Any], source: Path | str | None = None, given: Mapping[str, str] | None = None
) -> Config:
    """Validate a raw configuration, resolve its paths, and return it as a `Config`.

    Args:
        tree: mappings, lists and scalars, as YAML reads them.
        source: the file that the configuration was read from, where relative paths begin; or a name
            for errors.
        given: keys that were set with an option -> the option's text.

    Raises:
        ConfigError: if keys or values are wrong; it names all of them.
        IncompatibleReleaseError: if only a later release can read the configuration.
    """
    name = None if source is None else str(source)
    file = source if isinstance(source, Path) else None
    tree = migrate_config(tree, name or "the configuration")
    is_stored = tree.pop("format", None) is not None
    release = tree.pop("release", __version__)
    try:
        config = Config.model_validate(tree)
    except ValidationError as error:
        problem = convert_validation_error(error, name, dict(given or {}), Config)
        if isinstance(problem, ConflictError):  # the user's modules can have more conflicts
            register_config_folder(problem.setup.config, file, given or {})
        if release != __version__:
            problem.hint = f"{problem.hint or ''}\nhierfl {release} has written it.".strip()
        raise problem from None
    require_choice_for_addresses(config, given or {})
    config = resolve_config_paths(config, file, given or {})
    if config.start_from is None or is_stored:
        return config
    # The initial model's columns and classes depend on how its data were read.
    return inherit_reader_settings(config, config.start_from.parent)


def read_config(text: str, sets: Sequence[str] = ()) -> Config:
    """Return the configuration that `Config.to_yaml` has written.

    Args:
        text: the configuration, YAML.
        sets: see `load_config`.

    Raises:
        ConfigError: if the text is not a configuration, or a key that was set is wrong.
    """
    tree = _require_mapping(parse_yaml(text, "the configuration"), "")
    tree = migrate_config(tree, "the configuration")
    return make_config(tree, None, apply_set_options(tree, sets))


def read_yaml_mapping(path: Path, minimal_example: str) -> dict[str, Any]:
    """Return the mapping in a YAML file.

    Args:
        path: the file.
        minimal_example: a minimal example, shown if the file is empty.

    Raises:
        ConfigError: if the file cannot be read, or is not a mapping.
    """
    try:
        data = path.read_bytes()  # once: it can be a pipe
        text = data.decode(detect_unicode_encoding(data))
    except FileNotFoundError:
        raise ConfigError(str(path), "there is no such file") from None
    except UnicodeDecodeError as error:
        line = data[: error.start].count(b"\n") + 1
        hint = "Save the file as UTF-8 in your editor."
        raise ConfigError(f"{path}:{line}", "is not UTF-8 text", hint) from None
    except OSError as error:
        raise ConfigError(str(path), f"cannot be read: {error.strerror}") from None
    tree = parse_yaml(text, str(path))
    if tree is None:
        raise ConfigError(str(path), "the file is empty", f"It needs at least:{minimal_example}")
    return _require_mapping(tree, str(path))


def _require_mapping(tree: object, source: str) -> dict[str, Any]:
    if not isinstance(tree, dict):
        raise ConfigError(
            source, f"expected a mapping of keys to values, got a {type(tree).__name__}"
        )
    return tree


def _apply_set_option(tree: dict[str, Any], text: str) -> str:
    """Set one `key=value` in the raw tree; return the key, with edges by index.

    Unknown keys are found later, when the whole tree is validated.
    """
    key, equals, value = text.partition("=")
    steps = key.split(".")
    if not equals or not all(steps):
        raise ConfigError(
            _format_set_option(text), "expected key=value, for example algorithm.rounds=5"
        )
    path: list[str] = []
    container: Any = tree
    for step in steps[:-1]:
        slot = _resolve_key_or_index(container, step, path, text)
        # A section can be missing, null, or a switch for its defaults, such as `adapt: true`.
        if isinstance(container, dict) and isinstance(container.get(slot), bool | None):
            container[slot] = {}
        container = container[slot]
        path.append(str(slot))
    slot = _resolve_key_or_index(container, steps[-1], path, text)
    container[slot] = _parse_option_value(value, text)
    return ".".join((*path, str(slot)))


def _format_set_option(text: str) -> str:
    return f"--set {hide_option_secrets(text)}"


def _parse_option_value(value: str, text: str) -> Any:
    if is_address(value):
        return value  # YAML would read [::1]:4700 as a list
    try:
        parsed = parse_yaml(value, "")
    except ConfigError as error:
        hint = "The value is read as YAML. Putting it in quotes may help."
        if hide_option_secrets(text) != text:
            raise ConfigError(_format_set_option(text), "is not valid YAML", hint) from None
        hint = error.hint or hint
        raise ConfigError(_format_set_option(text), f"{value!r}: {error.message}", hint) from None
    if parsed is None or isinstance(parsed, str):
        # YAML reads "trip #1" as "trip" and a comment.
        return value if re.fullmatch(rf"{re.escape(parsed or '')}\s*#.*", value) else parsed
    return parsed


def _resolve_key_or_index(container: Any, step: str, path: list[str], text: str) -> Any:
    """Return the key of a mapping or the index of a list that `step` names."""
    parent_key = ".".join(path)
    if isinstance(container, dict):
        return step
    if not isinstance(container, list):
        raise ConfigError(
            _format_set_option(text),
            f"{parent_key} is {hide_value_secrets(parent_key, container)!r} and has no keys",
        )
    if step.isdecimal() and int(step) < len(container):
        return int(step)
    names = [section.get("name") if isinstance(section, dict) else None for section in container]
    if step in names:
        return names.index(step)
    known = [name for name in names if isinstance(name, str)]
    close = difflib.get_close_matches(step, known, n=1)
    listed = f", named {', '.join(known)}" if known else ""
    raise ConfigError(
        _format_set_option(text),
        f"{parent_key} has no {step!r}, only {len(container)} entries{listed}",
        f"Did you mean {close[0]}?" if close else None,
    )


def _hide_hint_secrets(hint: str, lines: Sequence[str]) -> str:
    """Return a hint that may quote these lines of a topology, without secrets."""
    names = "|".join(key.rpartition(".")[2] for key in SECRET_KEYS)
    if re.search(rf"\b({names}):", "\n".join(lines)):
        return hint.partition(": ")[0]  # the advice, without the corrected text
    return hide_url_details(hint)


def parse_yaml(text: str, source: str) -> Any:
    """Parse a text in the YAML dialect of topologies; see `hierfl.config.yaml_dialect`.

    Args:
        text: the text.
        source: the text's file or key, for error messages.

    Raises:
        ConfigError: if the text is not valid.
    """
    if len(text) > MAX_TOPOLOGY_CHARS:
        raise ConfigError(
            source, f"has {len(text):,} characters; {MAX_TOPOLOGY_CHARS:,} is the limit"
        )
    try:
        return yaml.load(text, Loader=TopologyLoader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f":{mark.line + 1}:{mark.column + 1}" if mark else ""
        is_limit = isinstance(error, yaml.constructor.ConstructorError)
        hint = suggest_yaml_fix(text, mark) if mark and not is_limit else None
        if hint and mark:
            hint = _hide_hint_secrets(
                hint, text.splitlines()[max(mark.line - 1, 0) : mark.line + 1]
            )
        if "\xa0" in text:
            hint = _NO_BREAK_SPACES_HINT
        raise ConfigError(
            f"{source}{where}", simplify_yaml_error(error.problem or ""), hint
        ) from None
    except yaml.reader.ReaderError as error:
        found = f"it has the character {chr(error.character)!r} at {error.position}"
        raise ConfigError(source, f"is not valid YAML: {found}") from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise ConfigError(source, f"is not valid YAML: {error}") from None
