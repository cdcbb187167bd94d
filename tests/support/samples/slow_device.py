"""A topology with late ballots, and a task whose device `slow` takes six times as long."""

TOPOLOGY = """
task: "sleeping:SleepingTask"
algorithm: {name: ef-lion, rounds: 12}
quorum: {devices: 0.6, late: count}
edges: [{name: east, devices: [fast-1, fast-2, slow]}]
"""

SLEEPING_TASK = """
import os
import time
from hierfl import Classification

class SleepingTask(Classification):
    def load(self, node):
        self.seconds = 0.3 if node.name == "slow" else 0.05
        return super().load(node)

    def loss(self, model, batch):
        if model.training and "HIERFL_TEST_SLEEPS" in os.environ:
            time.sleep(self.seconds)
        return super().loss(model, batch)
"""

ALWAYS_SLEEPING_TASK = SLEEPING_TASK.replace(' and "HIERFL_TEST_SLEEPS" in os.environ', "")
"""For nodes that do not get the test's environment."""
