"""Gives the noise of differential privacy a seed, which hierfl itself never does."""

import hashlib
from itertools import count
from pathlib import Path

from hierfl.numerics import secret_noise

PROCESS_FOLDER = Path(__file__).with_name("seeded_processes")
"""In PYTHONPATH, it seeds the noise of all processes that are started."""


def make_seeded_source(seed=0):
    """Return a replacement for `token_bytes` that yields the same secrets in each test."""
    calls = count()
    return lambda size: hashlib.shake_256(f"{seed} {next(calls)}".encode()).digest(size)


def seed_noise(monkeypatch, seed=0):
    """Seed the secrets that devices draw in this process."""
    monkeypatch.setattr(secret_noise, "token_bytes", make_seeded_source(seed))
