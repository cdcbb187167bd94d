"""The tree of the accuracy tables: 4 edges with 5 devices each, on Fashion-MNIST, batch size 32."""

from __future__ import annotations

import json

EDGES = "abcd"
DEVICES = 5
SETS = [
    "algorithm.batch_size=32",
    f"edges={json.dumps([{'name': edge, 'devices': DEVICES} for edge in EDGES])}",
]
