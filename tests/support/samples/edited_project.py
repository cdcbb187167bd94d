"""A user's network and tables, which tests change between two commands."""

from __future__ import annotations

from pathlib import Path

MISMATCH = "the stored run does not fit the present code or data"

NETWORK = """
import itertools, threading
from torch import nn

calls = itertools.count()

def count_gradient(gradient):
    if next(calls) > MAX_GRADIENTS:
        threading.Event().wait()

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.LazyLinear(16)
        self.last = nn.LazyLinear(10)

    def forward(self, inputs):
        outputs = self.last(self.first(inputs.flatten(1)).relu())
        if self.training and outputs.requires_grad:
            outputs.register_hook(count_gradient)
        return outputs
"""


def write_network(folder: Path, width: int = 16, max_gradients: int = 10**6) -> None:
    """Write nets.py with `Net`; a device hangs after `max_gradients`, and so holds up its run."""
    text = NETWORK.replace("(16)", f"({width})").replace("MAX_GRADIENTS", str(max_gradients))
    (folder / "nets.py").write_text(text)


def write_table(
    folder: Path, columns: str = "xy", classes: tuple[str, ...] = ("off", "on")
) -> None:
    """Write rows.csv, with a column for each letter, and the target `state`."""
    rows = [[*columns, "state"]]
    for row in range(60):
        number = row % len(classes)
        rows.append(
            [*(str(number + row * ord(column) % 61 / 99) for column in columns), classes[number]]
        )
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "rows.csv").write_text("".join(",".join(row) + "\n" for row in rows))


def read_files(folder: Path) -> dict[str, bytes]:
    """Return all files below a folder but its locks, by relative path."""
    files = (file for file in folder.rglob("*") if file.is_file() and ".lock" not in file.name)
    return {str(file.relative_to(folder)): file.read_bytes() for file in files}
