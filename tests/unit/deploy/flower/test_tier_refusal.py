"""Which apps the edge tier refuses, and what Flower's strategies make of a refusal."""

from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from hierfl.deploy.flower import edge_tier
from hierfl.deploy.flower.tier_settings import EdgeTierSettings
from hierfl.errors import ConfigError
from hierfl.flower.strategy_checks import check_sources_for_per_node_dp
from hierfl.link.flower_compat import ensure_task_identity, import_older_module, older_records
from tests.unit.deploy.flower.tier_app import CLIENT, write

WRAPPER = "DifferentialPrivacyServerSideFixedClipping"
IMPORT = f"from flwr.serverapp.strategy import {WRAPPER}"


def check_sources(folder: Path, *sources: str) -> None:
    for number, source in enumerate(sources):
        (folder / f"m{number}.py").write_text(source)
    check_sources_for_per_node_dp(sorted(folder.glob("*.py")))


@pytest.mark.parametrize(
    "line", ["", "def f(s: P) -> P: ...", "s: P | None = None", "isinstance(s, (P, int))"]
)
def test_the_line_that_uses_a_wrapper_is_refused_not_those_that_name_it(line, tmp_path):
    source = f"{IMPORT} as P\n{line}\n"
    check_sources(tmp_path, source)
    with pytest.raises(ConfigError, match=r"m0\.py, line 3"):
        check_sources(tmp_path, source + "P(s)")


@pytest.mark.parametrize(
    "source",
    [
        "from m0 import P as Q\nQ(s)",
        "import m0\nclass Mine(m0.P): ...",
        "from m0 import P\nkinds = {'private': P}",
        f"from flwr.serverapp.strategy import *\n{WRAPPER}(s)",
    ],
)
def test_an_indirect_use_of_a_wrapper_is_refused(source, tmp_path):
    with pytest.raises(ConfigError, match=rf"m1\.py, line 2: {WRAPPER}"):
        check_sources(tmp_path, f"{IMPORT} as P", source)


METHOD = "def aggregate_train(self, number, replies):\n  "
LOOP = "def main(grid):\n  replies = list(grid.send_and_receive(messages))\n  "


def check_app(folder: Path, source: str, settings: str = "") -> None:
    folder.mkdir(exist_ok=True)
    app = write(folder, f"{CLIENT}\n{settings}")
    (app / "more.py").write_text(source)
    edge_tier._check_app(app, EdgeTierSettings.from_pyproject(app))


@pytest.mark.parametrize(
    ("source", "line"),
    [
        (METHOD + "return median(replies)", 2),
        (METHOD + "return super().aggregate_train(number, [*filter(is_sound, replies)])", 2),
        (METHOD + "kept = list(replies)\n  kept.pop()", 3),
        ("def aggregate_fit(self, *given):\n  return median(given[1])", 2),
        (LOOP + "model = median([reply.content for reply in replies])", 3),
        ("def main(grid):\n  for reply in grid.pull_messages(ids): ...", 2),
    ],
)
def test_an_own_aggregation_gets_means_only_if_the_user_asks_for_them(source, line, tmp_path):
    with pytest.raises(ConfigError, match=rf"more\.py, line {line}: this code reads"):
        check_app(tmp_path / "default", source)
    check_app(tmp_path / "asked", source, "edge-rounds = 1")


@pytest.mark.parametrize(
    "source",
    [
        METHOD + "model = super().aggregate_train(number, replies=replies)\n  save(model)",
        METHOD + "replies = list(replies)\n  if not replies: print(len(replies))",
        "def aggregate_fit(self, *args, **kwargs):\n  return inner.aggregate_fit(*args, **kwargs)",
        LOOP + "model, metrics = strategy.aggregate_train(number, replies)",
    ],
)
def test_code_that_hands_the_replies_to_a_strategy_is_accepted(source, tmp_path):
    check_app(tmp_path, source)


@pytest.fixture(
    params=[
        ("", f"{IMPORT}\n{WRAPPER}()", "noise would be too small. Use Diff"),
        ("", "strategy.FedMedian()", "FedMedian gets each edge's mean"),
        ("", "s.aggregate_fit = median", "line 1: this code reads.*edge-rounds = 1"),
        ("edge-rounds = '二'", "", "edge-rounds should be 1 or more"),
        ("edge-strategy = 'nowhere:Median'", "", "edge-strategy.*nowhere"),
    ]
)
def reason(request, tmp_path, monkeypatch):
    """Give the edge an app that it refuses; return a pattern for the reason."""
    line, source, pattern = request.param
    app = write(tmp_path, f"{CLIENT}\n{line}")
    (app / "more.py").write_text(source)
    monkeypatch.setattr(edge_tier, "find_app_folder", lambda: app)
    ensure_task_identity(1)
    return f"refuses this app.*{pattern}"


@pytest.fixture
def context():
    return Context(1, 1, {"superlink": "east"}, RecordDict(), {})


def test_a_strategy_of_the_message_api_gets_the_reason_and_then_fails(reason, context):
    content = RecordDict({"arrays": ArrayRecord([np.ones(2)]), "config": ConfigRecord()})
    first, second = (edge_tier.client(Message(content, 1, "train"), context) for _ in range(2))
    assert "refuses this app" in first.error.reason
    with pytest.raises(ValueError, match=reason):
        FedAvg().aggregate_train(2, [second])


def test_an_older_strategy_fails_with_the_reason(reason, context):
    common = import_older_module("common")
    instruction = common.FitIns(common.ndarrays_to_parameters([np.ones(2)]), {})
    content = older_records.fitins_to_recorddict(instruction, True)
    reply = edge_tier.client(Message(content, 1, "train"), context)
    result = older_records.recorddict_to_fitres(reply.content, False)
    with pytest.raises(ValueError, match=reason):
        import_older_module("server.strategy").FedAvg().aggregate_fit(1, [(None, result)], [])
