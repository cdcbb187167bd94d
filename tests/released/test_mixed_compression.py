"""On Flower's own runtime no greeting compares the releases, so the compression's ends do."""

import os
import subprocess
import sys

import pytest

from tests.released.history import unpack_release

pytestmark = [pytest.mark.system, pytest.mark.slow]

NODE = """
import pickle, sys
from flwr.app import Array, ArrayRecord, Context, Message, RecordDict
from hierfl.flower import onebit
from hierfl.link.flower_compat import ensure_task_identity
ensure_task_identity(1)
context = Context(1, 1, {}, RecordDict(), {})
def grow(message, context):
    array = Array("", (), "json", message.content["arrays"]["0"].data + b"[leaf]")
    return Message(RecordDict({"arrays": ArrayRecord({"0": array})}), reply_to=message)
while message := pickle.load(sys.stdin.buffer):
    pickle.dump(onebit()(message, context, grow), sys.stdout.buffer)
    sys.stdout.flush()
"""

SERVER = """
import pickle, subprocess, sys
from flwr.app import Array, ArrayRecord, Message, RecordDict
from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.link.flower_compat import ensure_task_identity
ensure_task_identity(1)
node = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
class Pipe:
    def send_and_receive(self, messages, timeout):
        pickle.dump(messages[0], node.stdin)
        node.stdin.flush()
        return [pickle.load(node.stdout)]
grid = CompressedGrid(Pipe(), ServerEnd())
content = RecordDict({"arrays": ArrayRecord({"0": Array("", (), "json", b"[leaf]" * 1000)})})
for _ in range(3):
    content = grid.send_and_receive([Message(content, 1, "train")])[0].content
node.communicate(pickle.dumps(None))
"""


def run_ends(earlier_end, commit, tmp_path_factory):
    """Run a server and a node, of which one is of an earlier release."""
    pythons = {"server": sys.executable, "node": sys.executable}
    pythons[earlier_end] = str(unpack_release(commit, tmp_path_factory).python)
    return subprocess.run(
        [pythons["server"], "-c", SERVER, pythons["node"], "-c", NODE],
        cwd=tmp_path_factory.mktemp("ends"),
        env={key: value for key, value in os.environ.items() if key != "PYTHONPATH"},
        timeout=120,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("earlier_end", "commit", "place"),
    [
        ("node", "0a630696", "node 1"),
        ("node", "d4f9bb24", "node 1"),
        ("server", "d4f9bb24", "the server"),
    ],
)
def test_an_end_that_would_be_misread_is_named(earlier_end, commit, place, tmp_path_factory):
    result = run_ends(earlier_end, commit, tmp_path_factory)
    assert result.returncode and f"Upgrade hierfl at {place}" in result.stderr, result.stderr
