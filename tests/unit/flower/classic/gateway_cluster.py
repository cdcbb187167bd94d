"""An edge's grid that accepts Flower's classic clients, which a test plays."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
from flwr import common as fl
from flwr.app import Message
from flwr.compat.common import recorddict_compat as compat

from hierfl.flower.scripts.open_grid import OpenGrid
from tests.support.waiting.events import wait_until
from tests.unit.flower.classic.edge_tree import LIMIT_S, open_join_call

WEIGHTS = np.random.default_rng(0).normal(size=20_000).astype("f4")


class Cluster(ExitStack):
    """An open grid with room for two children, and the calls that a test makes to it."""

    def __init__(self, **options):
        super().__init__()
        self.grid = OpenGrid("127.0.0.1:0", 2)
        self.pool = self.enter_context(ThreadPoolExecutor())
        self.address = self.enter_context(self.grid.link).open(**options)

    def call(self):
        """Return a new call, and the function that writes to it."""
        call, results = open_join_call(self, self.address)
        return call, results.put

    def join(self):
        count = len(self.grid.get_node_ids())
        call = self.call()
        wait_until(lambda: len(self.grid.get_node_ids()) > count)
        return call

    def train(self, grid=None):
        """Return the future replies of all clients."""
        instruction = fl.FitIns(fl.ndarrays_to_parameters([WEIGHTS]), {})
        content = compat.fitins_to_recorddict(instruction, True)
        messages = [Message(content, node, "train") for node in self.grid.get_node_ids()]
        return self.pool.submit((grid or self.grid).send_and_receive, messages, timeout=LIMIT_S)
