"""The commands `hierfl list`, `hierfl schema` and `hierfl docs`: what there is to look up."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated

import typer

from hierfl.errors import ConfigError
from hierfl.home import SOURCE

Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]

FORMER_PAGES = {"accuracy": "results"}


class Kind(StrEnum):
    """What can be listed."""

    ALGORITHMS = "algorithms"
    CODECS = "codecs"
    DATASETS = "datasets"
    MODELS = "models"
    TASKS = "tasks"


def list_(
    kind: Annotated[Kind, typer.Argument(help="What to list.")], as_json: Json = False
) -> None:
    """List the built-in algorithms, codecs, datasets, models or tasks.

    Refer to your own as module:attribute.

    Example: hierfl list algorithms
    """
    descriptions = {name: _first_line(what) for name, what in _built_in(kind).items()}
    if as_json:
        print(json.dumps(descriptions, indent=2))
        return
    width = max(map(len, descriptions))
    for name, description in descriptions.items():
        print(f"{name:<{width}}  {description}")


def schema() -> None:
    """Print the JSON schema of the topology file, for completion and checks in editors.

    Example: hierfl schema > hierfl.schema.json
    """
    from hierfl.config.reference import json_schema

    print(json.dumps(json_schema(), indent=2))


def docs(
    page: Annotated[
        str | None, typer.Argument(help="The name of a page. Without it, list the pages.")
    ] = None,
) -> None:
    """Show a page of the documentation.

    Example: hierfl docs topology
    """
    pages = {
        file.stem: file.read_text(encoding="utf-8")
        for file in sorted((SOURCE / "docs").glob("*.md"))
    }
    if page is None:
        width = max(map(len, pages))
        for name, text in pages.items():
            print(f"{name:<{width}}  {text.splitlines()[0].lstrip('# ')}")
    elif (page := FORMER_PAGES.get(page, page)) in pages:
        typer.echo_via_pager(re.sub(r"(?m)^<!-- .* -->$", "", pages[page]))  # marks for tests
    else:
        raise ConfigError(page, "no such page", f"The pages are {', '.join(pages)}.")


def _built_in(kind: Kind) -> Mapping[str, object]:
    """Return objects with a docstring, or descriptions, by name."""
    match kind:
        case Kind.ALGORITHMS:
            from hierfl.algorithms import BUILT_IN as ALGORITHMS

            return ALGORITHMS
        case Kind.CODECS:
            from hierfl.codecs import CODECS

            return CODECS
        case Kind.DATASETS:
            return _datasets()
        case Kind.MODELS:
            from hierfl.learning.zoo import ZOO

            return ZOO
        case Kind.TASKS:
            from hierfl.learning.tasks import BUILT_IN as TASKS

            return TASKS


def _datasets() -> Mapping[str, object]:
    from hierfl.config.data_section import Csv, Images, Npz, TextFiles
    from hierfl.learning.sources import FORMS

    sets = {
        name: f"inputs {' x '.join(map(str, facts.shape or ()))}, {len(facts.labels)} classes"
        for name, facts in FORMS.items()
    }
    return {**sets, "csv": Csv, "npz": Npz, "images": Images, "text": TextFiles}


def _first_line(what: object) -> str:
    if isinstance(what, str):
        return what
    return (inspect.getdoc(what) or "").partition("\n")[0]
