"""A task for endless runs, which leaves the cores to the nodes that a test starts meanwhile."""

import time

from hierfl import Classification

STEP_S = 0.1


class PacedTask(Classification):
    def loss(self, model, batch):
        if model.training:
            time.sleep(STEP_S)
        return super().loss(model, batch)
