"""A configuration of two devices that read their own files."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from hierfl.config import Config, make_config
from hierfl.datastats.facts import Facts
from hierfl.learning.data.samples import Batch, SampleSet
from hierfl.learning.training.node_data import NodeData, load_all_node_data, prepare_samples

Make = Callable[..., Config]
Write = Callable[[str, str], Path]


@pytest.fixture
def config(tmp_path: Path) -> Make:
    """A configuration of devices a and b that read their own folders of that name."""

    def make(dataset: object, task: str = "classification", **data: object) -> Config:
        tree = {
            "task": task,
            "model": data.pop("model", "linear"),
            "data": {
                "dataset": dataset,
                "root": str(tmp_path / "{name}"),
                "partition": {"kind": "own"},
                **data,
            },
            "edges": [{"name": "e", "devices": ["a", "b"]}],
        }
        return make_config(tree)

    return make


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def write(name: str, text: str) -> Path:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text).lstrip())
        return path

    return write


def load_all_of(config: Config, name: str) -> tuple[NodeData, Facts]:
    held, facts = load_all_node_data(config)
    return held[name], facts


def batch(config: Config, name: str) -> Batch:
    held, facts = load_all_node_data(config)
    node_data = held[name]
    return prepare_samples(config, node_data, node_data.require_train_samples(), facts).get_batch(
        slice(None)
    )


def values(samples: SampleSet | None) -> list[float]:
    """Return the first feature of all samples."""
    assert samples is not None
    return [float(row[0]) for row in samples.get_batch(slice(None))]
