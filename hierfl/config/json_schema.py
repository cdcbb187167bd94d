"""Builds the JSON schema of topology files from the classes of the configuration."""

from __future__ import annotations

import re
from typing import Any

from hierfl.config.schema import Config
from hierfl.limits import MAX_EDGE_DEVICES

LIMIT_KEYWORDS = {
    "ge": "minimum",
    "gt": "exclusiveMinimum",
    "le": "maximum",
    "lt": "exclusiveMaximum",
}
"""JSON schema's keywords for pydantic's limits, which it does not convert for custom types."""


def build_json_schema() -> dict[str, Any]:
    """Return the schema (draft 2020-12) of the files that `load_config` accepts."""
    schema: dict[str, Any] = _rename_limit_keywords(Config.model_json_schema())
    definitions = schema["$defs"]
    keys = schema["properties"]
    for kind in (schema, *definitions.values()):
        _move_attribute_descriptions(kind)
    # pydantic does not see the shorthands that validators expand, so they are added by hand.
    definitions["Dataset"] = _allow_also_type("string", definitions["Dataset"])
    devices = definitions["Edge"]["properties"]["devices"]
    definitions["Edge"]["properties"]["devices"] = {
        "description": devices.pop("description"),
        "anyOf": [
            {"type": "integer", "minimum": 1, "maximum": MAX_EDGE_DEVICES},
            {"const": "any"},
            devices,
        ],
    }
    keys["model"]["anyOf"] = [{"type": "string"}, {"type": "object"}]
    definitions["Cloud"]["properties"]["strategy"]["anyOf"] = [
        *keys["model"]["anyOf"],
        {"type": "null"},
    ]
    name = definitions["Algorithm"]["properties"]["name"]
    definitions["Algorithm"]["properties"]["name"] = {
        "description": name["description"],
        "anyOf": [{"type": "string", "minLength": 1}, {"type": "null"}],
    }
    keys["app"] = _allow_also_type("string", keys["app"])
    keys["format"] = {
        "type": "integer",
        "minimum": 1,
        "description": "In files that hierfl writes: the version of the file format.",
    }
    keys["release"] = {
        "type": "string",
        "description": "In files that hierfl writes: the version of hierfl that began the run.",
    }
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


def _move_attribute_descriptions(kind: dict[str, Any]) -> None:
    """Move the "Attributes" of a section's docstring into the descriptions of its keys."""
    words, _, attributes = kind.get("description", "").partition("\n\nAttributes:\n")
    for key, text in re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", attributes, re.MULTILINE):
        kind["properties"][key]["description"] = " ".join((text[0].upper() + text[1:]).split())
    kind["description"] = words


def _allow_also_type(kind: str, schema: dict[str, Any]) -> dict[str, Any]:
    return {"anyOf": [{"type": kind}, schema]}


def _rename_limit_keywords(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            LIMIT_KEYWORDS.get(key, key)
            if isinstance(inner, int | float)
            else key: _rename_limit_keywords(inner)
            for key, inner in value.items()
        }
    return [_rename_limit_keywords(inner) for inner in value] if isinstance(value, list) else value
