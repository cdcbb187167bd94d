"""Flower's private names: where a new Flower moves one, this file fails first and says which."""

from __future__ import annotations

import ast
import importlib
import importlib.metadata
import tomllib
from pathlib import Path
from types import ModuleType

import flwr
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto.message_pb2 import Message as MessageProto
from hypothesis import given
from hypothesis import strategies as st
from packaging.requirements import Requirement

import hierfl
from hierfl.errors import ConfigError
from tests.link.random_records import (
    CONTENTS,
    typed,
)

ROOT = Path(hierfl.__file__).parents[1]


def imported() -> list[tuple[str, str]]:
    """Return (module, name) of all that hierfl.link.flower_compat imports from Flower."""
    tree = ast.parse((ROOT / "hierfl/link/flower_compat.py").read_text())
    return [
        (node.module, alias.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("flwr")
        for alias in node.names
    ]


def test_this_flower_is_one_that_the_package_allows() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (flwr,) = [r for r in map(Requirement, project["dependencies"]) if r.name == "flwr"]
    version = importlib.metadata.version("flwr")
    assert flwr.specifier.contains(version), f"flwr {version} is not in {flwr.specifier}"


@pytest.mark.some(16)
@pytest.mark.parametrize(("module", "name"), imported())
def test_flower_still_has_the_names_that_hierfl_imports(module: str, name: str) -> None:
    try:
        found = importlib.import_module(module)
    except ImportError:
        pytest.fail(f"Flower has moved the module {module}, from which {name} is imported")
    assert hasattr(found, name), f"Flower has moved {module}.{name}"


def test_only_what_needs_a_missing_name_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("flwr.supercore.exit.add_exit_handler")
    monkeypatch.delattr("flwr.server.strategy.Strategy")
    compat = ModuleType("compat")
    exec((ROOT / "hierfl/link/flower_compat.py").read_text(), vars(compat))
    assert compat.content_to_bytes(RecordDict({"config": ConfigRecord({"lr": 1})}))
    assert not isinstance(object(), int | compat.OlderStrategy)
    with pytest.raises(ConfigError, match=f"{flwr.__version__} .*add_exit_handler") as caught:
        compat.register_engine_exit_handler(print)
    assert compat.TESTED_REQUIREMENT in caught.value.hint


def test_private_modules_are_imported_only_here() -> None:
    assert {module for module, _ in imported()} > {"flwr.common.serde_utils"}


# The rest needs the module itself, which is imported only where the names are known to be there.


@pytest.fixture
def flower() -> ModuleType:
    module = importlib.import_module("hierfl.link.flower_compat")
    module.ensure_task_identity(1)
    return module


def test_flower_behaves_as_the_link_expects(flower: ModuleType) -> None:
    request = Message(RecordDict(), 7, "train", group_id="3.1")
    assert request.metadata.message_id == ""
    flower.set_message_id(request, "mine")
    assert request.metadata.message_id == "mine"
    reply = Message(RecordDict(), reply_to=request)
    assert reply.metadata.reply_to_message_id == "mine"
    assert (reply.metadata.src_node_id, reply.metadata.group_id) == (7, "3.1")
    error = flower.make_error_reply(request, "boom")
    assert error.has_error() and error.error.reason == "boom"
    assert flower.Run.create_empty(5).run_id == 5


INTS = st.integers(-(2**63), 2**64 - 1)


@pytest.mark.medium
@given(CONTENTS)
def test_the_bytes_are_those_of_flower(content: RecordDict) -> None:
    from hierfl.link import flower_compat

    flower_compat.ensure_task_identity(1)
    message = Message(content, 3, "query", group_id="1.2")
    data = flower_compat.message_to_bytes(message)
    assert data == message_to_proto(message).SerializeToString()
    again = message_from_proto(MessageProto.FromString(data))
    assert again.content == content
    assert again.metadata == message.metadata
    ours = flower_compat.message_from_bytes(data)
    assert typed(again.content) == typed(ours.content) and ours.metadata == message.metadata
