"""In this folder, `OneBit` without arguments has the codec "sign", and so the flat format."""

import logging

import pytest

from hierfl.flower import strategy
from hierfl.flower.compression.formats import make_compressor


@pytest.fixture(autouse=True)
def _flat_format(monkeypatch):
    def make_flat_compressor(codec, downlink, **options):
        return make_compressor(codec or "sign", downlink)

    monkeypatch.setattr(strategy, "make_compressor", make_flat_compressor)


@pytest.fixture(autouse=True)
def _quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Flower logs ten lines a round."""
    monkeypatch.setattr(logging.getLogger("flwr"), "disabled", True)
