"""Generates synthetic example data for the devices of a new project."""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO, StringIO

import numpy as np
import numpy.typing as npt

ROWS_PER_DEVICE = 240
IMAGES_PER_DEVICE = 60
IMAGE_SIDE_PIXELS = 16
SENTENCES_PER_DEVICE = 400

Generator = np.random.Generator


def generate_sample_files(task: str, device: str) -> Mapping[str, bytes]:
    """Return file name -> content for a device's folder; the data differs between devices.

    Args:
        task: the task for which the data is made.
        device: the device's name, which seeds the random generator.
    """
    rng = np.random.default_rng([1, *device.encode()])
    match task:
        case "classification":
            return {
                "rows.csv": _format_csv("x1,x2,x3,x4,label", _generate_classification_rows(rng))
            }
        case "regression":
            return {"rows.csv": _format_csv("x1,x2,x3,x4,y", _generate_regression_rows(rng))}
        case "reconstruction":
            return {"rows.csv": _format_csv("x1,x2,x3,x4,x5,x6", _generate_correlated_rows(rng))}
        case "segmentation":
            return {"images.npz": _generate_images(rng)}
        case _:
            return {"text.txt": _generate_text(rng)}


def _format_csv(header: str, table: npt.NDArray[np.float64]) -> bytes:
    text = StringIO()
    np.savetxt(text, table, fmt="%.4g", delimiter=",", header=header, comments="")
    return text.getvalue().encode()


def _generate_classification_rows(rng: Generator) -> npt.NDArray[np.float64]:
    """Return samples of three classes, whose proportions differ between devices."""
    centers = np.array([[2.0, 0, 0, 1], [0, 2, 1, 0], [-1, -1, 2, -1]])
    label = rng.choice(3, ROWS_PER_DEVICE, p=rng.dirichlet([1.0] * 3))
    # Every device gets each class at least once.
    label[:3] = range(3)
    return np.column_stack([centers[label] + rng.normal(size=(ROWS_PER_DEVICE, 4)), label])


def _generate_regression_rows(rng: Generator) -> npt.NDArray[np.float64]:
    inputs = rng.normal(rng.normal(size=4), 1.0, (ROWS_PER_DEVICE, 4))
    value = np.tanh(inputs[:, 0]) + 0.5 * inputs[:, 1] * (inputs[:, 2] > 0)
    return np.column_stack([inputs, value + 0.05 * rng.normal(size=ROWS_PER_DEVICE)])


def _generate_correlated_rows(rng: Generator) -> npt.NDArray[np.float64]:
    """Return six columns that are functions of two latent variables, plus noise."""
    first, second = rng.normal(rng.normal(size=2), 1.0, (ROWS_PER_DEVICE, 2)).T
    table = np.stack(
        [first, second, first + second, first - second, np.tanh(first), first * 2 - second], 1
    )
    return np.asarray(table + 0.05 * rng.normal(size=table.shape))


def _generate_images(rng: Generator) -> bytes:
    """Return images with a bright rectangle (class 1) on dark noise (class 0)."""
    labels = np.zeros((IMAGES_PER_DEVICE, IMAGE_SIDE_PIXELS, IMAGE_SIDE_PIXELS), np.int64)
    for label in labels:
        top, left = rng.integers(0, IMAGE_SIDE_PIXELS - 6, 2)
        height, width = rng.integers(4, 9, 2)
        label[top : top + height, left : left + width] = 1
    pixels = rng.normal(60 + 110 * labels, 40).clip(0, 255).astype(np.uint8)
    file = BytesIO()
    np.savez(file, x=pixels[:, None], y=labels)
    return file.getvalue()


def _generate_text(rng: Generator) -> bytes:
    """Return sentences from a small vocabulary, whose word frequencies differ between devices."""
    words = (
        ("The red", "A small", "This old", "No green"),
        ("fox", "boat", "house", "tree"),
        ("sees", "likes", "follows", "forgets"),
        ("the river.", "a friend.", "the road.", "every stone."),
    )
    columns = [
        rng.choice(choice, SENTENCES_PER_DEVICE, p=rng.dirichlet([0.7] * len(choice)))
        for choice in words
    ]
    lines = map(" ".join, zip(*columns, strict=True))
    return ("\n".join(lines) + "\n").encode()
