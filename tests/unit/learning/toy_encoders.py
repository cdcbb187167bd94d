"""Encoders that need no download, sample texts, and the configuration of a run with an encoder."""

from __future__ import annotations

import zlib
from typing import Any

import torch
from torch import nn

from hierfl import Data
from hierfl.config import make_config

SEEN: list[int] = []
"""An item for each sample that an encoder has seen."""


HELD: list[Data] = []


class Colors(nn.Module):
    """The highest value of 32 random mixtures of the colors of a picture."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Conv2d(3, 32, 1)

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        return self.layer(batch - batch.mean(1, keepdim=True)).amax((2, 3))


def _shrunk(picture: torch.Tensor) -> torch.Tensor:
    SEEN.append(1)
    return nn.functional.adaptive_avg_pool2d(picture.float().expand(3, -1, -1) / 64, 8)


def small() -> tuple[nn.Module, Any]:
    return Colors(), _shrunk


def other() -> tuple[nn.Module, Any]:
    torch.manual_seed(5)
    return small()


def words() -> tuple[nn.Module, Any]:
    """A bag of words."""

    def counts(text: str) -> torch.Tensor:
        SEEN.append(1)
        places = [zlib.crc32(word.encode()) % 32 for word in text.split()]
        return torch.bincount(torch.tensor(places, dtype=torch.int64), minlength=32).float()

    return nn.Identity(), counts


def held() -> Data:
    return HELD[-1]


SMALL, OTHER, WORDS = (f"{__name__}:{name}" for name in ("small", "other", "words"))
EDGES = [{"name": "e", "devices": ["a", "b"]}]
NOTES = {
    "loud": ["the pump is loud", "a loud motor", "so loud today", "loud, very loud"],
    "quiet": ["the pump is quiet", "a quiet motor", "so quiet today", "all is quiet"],
}
TEXTS, CLASSES = [*NOTES["loud"], *NOTES["quiet"]], [0] * 4 + [1] * 4


def config_of(dataset: Any, encoder: str | None = SMALL, top: Any = None, **keys: Any) -> Any:
    if isinstance(dataset, Data):
        HELD.append(dataset)
        dataset = f"{__name__}:held"
    else:
        keys = {"root": "{name}", "partition": {"kind": "own"}, **keys}
    data = {"dataset": dataset, "encoder": encoder, **keys}
    steps = {"rounds": 3, "edge_steps": 10, "lr": 0.01}
    tree = {"model": "linear", "data": data, "edges": EDGES, "algorithm": steps}
    return make_config({**tree, "runtime": "memory", **(top or {})})
