"""One function tells devices and the planner whether an algorithm replaces a method."""

from hierfl.algorithms.base import overrides_method
from hierfl.algorithms.hier_signsgd import HierSignSGD


class LearningVote(HierSignSGD):
    def learn(self, state, own, change, at):
        state["change"] = change


class InheritingVote(LearningVote):
    pass


def test_a_class_and_its_object_give_the_same_answer():
    for kind, expected in ((HierSignSGD, False), (LearningVote, True), (InheritingVote, True)):
        assert overrides_method(kind, "learn") is expected
        assert overrides_method(object.__new__(kind), "learn") is expected


def test_a_function_that_is_assigned_to_the_object_counts():
    algorithm = object.__new__(HierSignSGD)
    algorithm.learn = lambda state, own, change, at: None
    assert overrides_method(algorithm, "learn")
