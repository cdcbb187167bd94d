"""With edges that relay, an app has the result that Flower's classes have without any hierfl."""

import json
import uuid
from copy import deepcopy
from pathlib import Path

import pytest
from flwr.app import Context, Error, Message, RecordDict

from hierfl.link.flower_compat import ensure_task_identity, set_message_id
from tests.support.apps import relayed_app
from tests.support.apps.flower_apps import OLDER, write_app
from tests.support.nodes.harness import hierfl, summary

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=None)]


class DirectGrid:
    """Calls the ClientApp in this thread."""

    def get_node_ids(self):
        return list(range(10, 16))

    def push_messages(self, messages):
        self.replies = []
        for message in sorted(messages, key=lambda sent: sent.metadata.dst_node_id):
            set_message_id(message, uuid.uuid4().hex)
            node = message.metadata.dst_node_id
            context = Context(1, node, {"partition-id": node - 10}, RecordDict(), {})
            try:
                self.replies.append(relayed_app.client(deepcopy(message), context))
            except ValueError:
                self.replies.append(Message(Error(2, "failed"), reply_to=message))
        return [reply.metadata.reply_to_message_id for reply in self.replies]

    def pull_messages(self, *ids, **named):
        return self.replies

    def send_and_receive(self, messages, timeout=None):
        return self.pull_messages(self.push_messages(messages))


REGION = """
app: {path: app}
edges:
- {name: alone}
- {name: south, devices: 2}
- {name: north, edges: [{name: east, devices: 2}, {name: west, devices: 1}]}
"""


@pytest.mark.parametrize(
    "command", ["flower run app --nodes 6 --edges 2 --processes 2", "run region.yaml"]
)
def test_each_strategy_has_flowers_result(command, tmp_path):
    write_app(tmp_path / "app", Path(relayed_app.__file__).read_text())
    (tmp_path / "region.yaml").write_text(REGION)
    done = hierfl(*command.split(), "--out", "run", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    results = json.loads((tmp_path / "results.json").read_text())
    ensure_task_identity(1)
    for name, expected in relayed_app.try_strategies(DirectGrid()).items():
        assert results[name] == pytest.approx(expected, rel=1e-9), name
    assert "the edges average" in done.stdout and "pass on each device's reply" in done.stdout
    assert len(summary(tmp_path / "run")["failures"]) == 3


@pytest.mark.parametrize("edge_rounds", [1, 2])
def test_the_older_interface_runs_with_edges(edge_rounds, tmp_path):
    write_app(tmp_path / "app", OLDER)
    command = f"flower run app --nodes 4 --edges 2 --edge-rounds {edge_rounds} --out run"
    done = hierfl(*command.split(), "--run-config", 'results="sums.json"', cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    expected = 3 * edge_rounds * 4 * 1.5
    assert json.loads((tmp_path / "sums.json").read_text())["3"] == expected
    found = summary(tmp_path / "run")
    assert found["loss"] == expected
    for direction in ("up", "down") if edge_rounds == 1 else ():
        assert found["bytes"][f"device_{direction}"] == 2 * found["bytes"][f"edge_{direction}"]


@pytest.mark.parametrize("options", ["", "--edge-rounds 2"])
@pytest.mark.parametrize("flag", ["--one-bit", "--compress"])
def test_compression_needs_no_change_of_the_app(flag, options, tmp_path):
    write_app(tmp_path / "app", OLDER.replace("zeros(4)", "zeros(10_000)"))
    command = f"flower run app --nodes 4 --edges 2 {flag} --out run {options}"
    done = hierfl(*command.split(), "--run-config", 'results="sums.json"', cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    found = summary(tmp_path / "run")
    assert found["loss"] == pytest.approx(90_000 if options else 45_000, rel=0.01)
    assert ("is coarse" in done.stdout) == (flag == "--one-bit")
    for link in ("device_up", "edge_up"):
        assert found["bytes"][link] < found["float32"][link] / 5
