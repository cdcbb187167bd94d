"""Predictors that answer with a value of their input, and so show what they were given."""

from hierfl.learning.inference.base_predictor import BasePredictor


class Last(BasePredictor):
    """Answers with the last value of its input."""

    def score_array(self, inputs):
        return {"prediction": inputs.reshape(len(inputs), -1)[:, -1]}

    def score_unnamed_inputs(self, inputs):
        raise NotImplementedError


class First(BasePredictor):
    """Says the oldest of three values."""

    def score_array(self, inputs):
        return {"prediction": inputs[:, 0, 0]}

    def score_unnamed_inputs(self, inputs):
        raise NotImplementedError


class FirstValuePredictor(BasePredictor):
    """Shows where each window begins."""

    def score_array(self, inputs):
        return {"first": inputs[:, 0, 0]}

    def score_unnamed_inputs(self, inputs):
        raise NotImplementedError
