"""The two ends of a compressed link may be release 0.6.0 and the present code."""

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


@pytest.mark.parametrize("earlier", ["server", "nodes"])
@pytest.mark.slow(cases=2)
def test_a_training_is_compressed_and_ends_near_the_plain_one(earlier, tmp_path, tmp_path_factory):
    pythons = {"server": sys.executable, "nodes": sys.executable}
    pythons[earlier] = str(unpack_release("73caa65e", tmp_path_factory).python)
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    command = [pythons["server"], "-c", SERVER, pythons["nodes"], "-c", NODES]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=120)
    distance, bits = map(float, output.split())
    assert distance < 0.05 and bits < 3
