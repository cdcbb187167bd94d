"""The two ends of a compressed link may be an earlier release and the present code."""

import os
import subprocess
import sys

import pytest

from tests.released.history import unpack_release

pytestmark = [pytest.mark.system, pytest.mark.slow]

NODES = """
import pickle, sys
import numpy as np
from flwr.app import ArrayRecord, RecordDict
from hierfl.flower.compression.node_end import NodeEnd
states = [RecordDict(), RecordDict()]
while request := pickle.load(sys.stdin.buffer):
    index, content = request
    end = NodeEnd(states[index])
    model = end.decode_request(content)["arrays"]["0"].numpy()
    goal = np.random.default_rng(index).normal(size=model.shape)
    reply = RecordDict({"arrays": ArrayRecord([model + (goal - model) / 10])})
    pickle.dump(end.encode_reply(reply, may_round=True), sys.stdout.buffer)
    sys.stdout.flush()
"""

SERVER = """
import pickle, subprocess, sys
import numpy as np
from flwr.app import ArrayRecord, Message, RecordDict
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.link.flower_compat import ensure_task_identity
ensure_task_identity(1)
nodes = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
server = ServerEnd()
model = plain = np.random.default_rng(9).normal(size=(60, 50))
goal = np.mean([np.random.default_rng(index).normal(size=(60, 50)) for index in (0, 1)], axis=0)
for _ in range(20):
    content = RecordDict({"arrays": ArrayRecord([model])})
    messages = [Message(content, index + 1, "train") for index in (0, 1)]
    model = 0
    for index, request in enumerate(server.encode_requests(messages)):
        pickle.dump((index, request.message.content), nodes.stdin)
        nodes.stdin.flush()
        reply = Message(pickle.load(nodes.stdout), reply_to=request.message)
        assert server.decode_reply(reply, request)
        model = model + reply.content["arrays"]["0"].numpy() / 2
    plain = plain + (goal - plain) / 10
nodes.communicate(pickle.dumps(None))
print((model - plain).std() / plain.std(), server.up.bits_per_coordinate)
"""


TEXT_NODE = """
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

TEXT_SERVER = """
import pickle, subprocess, sys
from flwr.app import Array, ArrayRecord, Message, RecordDict
from hierfl.flower.compression.grid import CompressedGrid
from hierfl.flower.compression.server_end import ServerEnd
from hierfl.link.flower_compat import ensure_task_identity
ensure_task_identity(1)
node = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
class Pipe:
    count = 0
    def send_and_receive(self, messages, timeout):
        Pipe.count += 1
        pickle.dump(messages[0], node.stdin)
        node.stdin.flush()
        return [pickle.load(node.stdout)]
grid = CompressedGrid(Pipe(), ServerEnd())
content = RecordDict({"arrays": ArrayRecord({"0": Array("", (), "json", b"[leaf]" * 1000)})})
for _ in range(3):
    content = grid.send_and_receive([Message(content, 1, "train")])[0].content
node.communicate(pickle.dumps(None))
print(content["arrays"]["0"].data.count(b"[leaf]"), Pipe.count)
"""


@pytest.fixture
def run_ends(tmp_path, tmp_path_factory):
    def run(server, nodes, earlier, commit):
        """Return the numbers that the server prints, and its log."""
        pythons = {"server": sys.executable, "nodes": sys.executable}
        pythons[earlier] = str(unpack_release(commit, tmp_path_factory).python)
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
        command = [pythons["server"], "-c", server, pythons["nodes"], "-c", nodes]
        result = subprocess.run(
            command,
            cwd=tmp_path,
            env=environment,
            timeout=120,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return *map(float, result.stdout.split()), result.stderr

    return run


@pytest.mark.parametrize("earlier", ["server", "nodes"])
@pytest.mark.slow(cases=2)
def test_a_training_is_compressed_and_ends_near_the_plain_one(earlier, run_ends):
    distance, bits, _ = run_ends(SERVER, NODES, earlier, "73caa65e")
    assert distance < 0.05 and bits < 3


def test_nodes_that_do_not_know_the_bound_get_fine_steps_and_are_named(run_ends):
    server = SERVER.replace("server_end", "bounded_end").replace("ServerEnd", "BoundedServerEnd")
    distance, bits, log = run_ends(server, NODES, "nodes", "d4f9bb24")
    assert distance < 0.002 and bits < 12
    assert log.count("has hierfl 0.7.0 or earlier") == 1


@pytest.mark.parametrize(("earlier", "messages"), [("server", 3), ("nodes", 4)])
@pytest.mark.slow(cases=2)
def test_text_arrives_although_one_end_cannot_inflate_it(earlier, messages, run_ends):
    assert run_ends(TEXT_SERVER, TEXT_NODE, earlier, "d4f9bb24")[:2] == (1003, messages)
