"""A checkpoint without an outline gets one from the run's other files."""

from __future__ import annotations

from hierfl.migrate.model_outlines import rebuild_outline


def test_an_edge_tells_the_order_of_the_parameters():
    edges = [{}, {"layout": '[["weight",[2,3]],["bias",[2]]]'}]
    assert rebuild_outline({"classes": [0, 1]}, {"tensors": ["bias", "weight"]}, edges) == {
        "classes": [0, 1],
        "tensors": ["bias", "weight"],
        "trained parameters": ["weight", "bias"],
    }
