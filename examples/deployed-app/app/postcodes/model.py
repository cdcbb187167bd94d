"""The model: 64 pixels in, a score for each digit out."""

from torch import nn


def build_model():
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
