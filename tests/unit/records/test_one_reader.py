"""Only hierfl/records parses the JSON files of run folders and model folders."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PARSERS = {"load", "loads", "model_validate_json", "validate_json"}
FILE_READERS = {"read_bytes", "read_text", "open"}


def list_modules():
    files = [
        file
        for top in ("hierfl", "clients", "edge", "cloud", "deploy")
        for file in (ROOT / top).rglob("*.py")
    ]
    # Migrations are called by the reader, and may look at a second file.
    return [file for file in files if file.parent.name not in ("records", "migrate")]


def parses_files(source):
    """Return whether a module knows the files of a run, reads some file, and parses JSON."""
    if not any(word in source for word in ("RunFiles", "NodeFiles", 'with_suffix(".json")')):
        return False
    calls = [
        node.func
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
    ]
    parses = any(call.attr in PARSERS and "json" in ast.unparse(call) for call in calls)
    return parses and any(call.attr in FILE_READERS for call in calls)


def test_no_other_module_parses_the_files_of_a_run():
    found = {
        str(file.relative_to(ROOT)) for file in list_modules() if parses_files(file.read_text())
    }
    assert found == {
        "clients/micro/board_folder.py",  # a board's own settings
        "deploy/loadtest/node.py",  # the load test's own settings
        "hierfl/code_copy.py",  # the launcher's copy of the user's code
        "hierfl/runs/model_folder.py",  # facts that are in memory
    }


@pytest.mark.parametrize(
    "body",
    [
        "json.loads((run / RunFiles.SUMMARY).read_bytes())",
        "text = (run / RunFiles.SCOPE).read_text(); Scope.model_validate_json(text)",
        'json.load(weights.with_suffix(".json").open())',
        "parse(NodeFiles(run).step_record.read_bytes())\ndef parse(text): json.loads(text)",
    ],
)
def test_a_second_parser_is_found(body):
    assert parses_files(f"def read(run):\n    {body}")
