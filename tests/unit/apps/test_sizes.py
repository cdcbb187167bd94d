"""What the payload of an app's messages would be as float32."""

from __future__ import annotations

from collections.abc import Iterable
from io import BytesIO
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from hierfl.apps.sizes import compute_float32_payload
from hierfl.flower import OneBit, onebit
from hierfl.flower.compression.payloads import COMPRESSED_STYPE
from hierfl.link.flower_compat import count_payload_bytes
from hierfl.link.memory_grid import MemoryGrid
from tests.unit.apps.memory_trees import flat

N = 1000


def older(array: np.ndarray) -> Array:
    """Return an array as Flower's older interface sends it."""
    file = BytesIO()
    np.save(file, array)
    return Array(dtype="", shape=(), stype="numpy.ndarray", data=file.getvalue())


@pytest.mark.parametrize(
    ("array", "more"),
    [
        (Array(np.zeros(N, np.float32)), 0),
        (Array(np.zeros(N, np.float64)), -4 * N),
        (Array(np.zeros(N, np.float16)), 2 * N),
        (Array(np.zeros(N, np.uint8)), 0),
        (Array(np.zeros(N, np.int64)), 0),
        (older(np.zeros(N, np.float32)), 0),
        (older(np.zeros(N)), -4 * N),
        (Array(dtype="", shape=(), stype="own", data=b"trees"), 0),
        (Array("float64", (N,), COMPRESSED_STYPE, b"12"), 4 * N - 2),
    ],
    ids=[
        "float32",
        "float64",
        "float16",
        "bytes",
        "integers",
        "older",
        "older64",
        "own",
        "rounded",
    ],
)
def test_only_floats_of_another_size_differ(array: Array, more: int) -> None:
    config = ConfigRecord({"model": b"text", "parts": [b"a", b"bc"], "lr": 0.1})
    content = RecordDict({"arrays": ArrayRecord({"w": array}), "config": config})
    assert compute_float32_payload(content) == count_payload_bytes(content) + more


def test_a_compressed_model_counts_as_a_whole_one() -> None:
    sizes = []

    class Seen(MemoryGrid):
        def send_and_receive(self, messages: Iterable[Message], **options: Any) -> list[Message]:
            asked = [*messages]
            replies = super().send_and_receive(asked, **options)
            if replies:
                sizes.append(
                    [compute_float32_payload(message.content) for message in (asked[0], replies[0])]
                )
            return replies

    arrays = ArrayRecord([np.zeros(N, np.float32)])
    grid = Seen(flat(2, [onebit()]).children)
    OneBit(FedAvg(fraction_evaluate=0.0), codec="sign").start(grid, arrays, 3)
    (first, up), *later = sizes
    assert up == 4 * N and 4 * N <= first < 4 * N + 200  # the whole model, with NumPy's header
    assert later == [[4 * N, 4 * N]] * 2
