"""Functions as users write them for `algorithm.selection`, right and wrong ones."""

from __future__ import annotations

import numpy as np

seen = []


def highest_loss(*, devices, count, **others):
    seen.append(devices)
    ranked = sorted(devices, key=lambda device: -np.inf if device.loss is None else -device.loss)
    return [device.name for device in ranked[:count]]


def draw_share(*, devices, count, rng, **others):
    order = np.argsort(rng.bit_generator.random_raw(len(devices)))
    return [devices[position].name for position in order[:count]]


def choose_nobody(**arguments):
    return []


def choose_stranger(**arguments):
    return ["z"]


def choose_twice(**arguments):
    return ["a", "a"]


def choose_all(*, devices, **others):
    return [device.name for device in devices]
