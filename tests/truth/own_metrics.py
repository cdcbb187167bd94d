"""Tasks with metrics that are no sums. hierfl imports this module, as it does a user's."""

from __future__ import annotations

import torchmetrics
from sklearn.metrics import roc_auc_score
from torchmetrics import classification

import hierfl


class Summed(hierfl.Classification):
    auc = classification.BinaryAUROC(thresholds=21)  # all nodes of a process share this one

    def __init__(self):
        self.unused = classification.BinaryAUROC()
        self.counts = torchmetrics.MetricCollection(
            {
                "f1": classification.MulticlassF1Score(3),
                "recall": classification.MulticlassRecall(3, average=None),
            }
        )

    def loss(self, model, batch):
        self.counts.update(batch[1], batch[1])  # must not count in an evaluation
        return super().loss(model, batch)

    def metrics(self, model, batch):
        probabilities = model(batch[0]).softmax(1)
        self.auc.update(probabilities[:, 0], batch[1] == 0)
        self.counts.update(probabilities, batch[1])
        return {"examples": len(probabilities)}

    def compute(self, sums):
        return super().compute(sums) | {"gini": 2 * self.auc.compute() - 1}


class KeepsSamples(hierfl.Classification):
    def __init__(self):
        self.auc = classification.BinaryAUROC()

    def metrics(self, model, batch):
        self.auc.update(model(batch[0]).softmax(1)[:, 0], batch[1] == 0)
        return super().metrics(model, batch)


class Large(KeepsSamples):
    def __init__(self):
        self.auc = classification.BinaryAUROC(thresholds=3000)


class ReturnsSamples(hierfl.Classification):
    def metrics(self, model, batch):
        scores = model(batch[0]).softmax(1).T
        return {"examples": len(batch[1]), "auc_scores": scores, "labels": batch[1]}

    def compute(self, sums):
        return {"auc": roc_auc_score(sums["labels"] == 0, sums["auc_scores"][0])}


class ReturnsResults(hierfl.Classification):
    def __init__(self):
        self.ranking = classification.BinaryAUROC(thresholds=21)
        self.matrix = classification.BinaryConfusionMatrix()

    def metrics(self, model, batch):
        pair = model(batch[0]).softmax(1)[:, 0], batch[1] == 0
        self.matrix.update(*pair)
        return super().metrics(model, batch) | {"auc": self.ranking(*pair).item()}
