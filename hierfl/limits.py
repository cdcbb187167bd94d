"""The size limits of hierfl's inputs. docs/reference/limits.md has the same numbers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from hierfl.errors import DataError

MIN_MASKED_BALLOTS = 3
"""The minimum number of ballots in a secure sum; with two, each device could infer the other's."""

MAX_COLUMNS = 100_000
"""The maximum number of columns of a CSV file."""

MAX_LINE_CHARS = 4_000_000
"""The maximum number of characters in a line of a table or text file, without the line break."""

MAX_GZIP_RATIO = 200
"""The maximum size of a table in gzip when unpacked, as a multiple of the packed size."""

MIN_LIMITED_GZIP_BYTES = 64_000_000
"""The unpacked size up to which `MAX_GZIP_RATIO` does not apply."""

MAX_JSON_DEPTH = 20
"""The maximum number of objects and lists within each other in a line of JSON."""

MAX_SPARSE_COLUMNS = 2000
"""The maximum number of keys in JSON Lines, or of a long table's sensors; each row has all."""

MAX_TABLE_CELLS = 1_000_000_000
"""The maximum number of cells of a Parquet file, and of a long table on its grid of times."""

MAX_GRID_ROWS_PER_READING = 10
"""The maximum number of rows on a long table's grid of times, for each reading."""

MIN_LIMITED_GRID_ROWS = 1_000_000
"""The number of rows up to which `MAX_GRID_ROWS_PER_READING` does not apply."""

MAX_WORKBOOK_BYTES = 1_000_000_000
"""The maximum size of an Excel workbook when unpacked."""

MAX_WORKBOOK_CELLS = 25_000_000
"""The maximum number of cells from A1 to the last value, in the sheet that is read."""

MAX_PIXELS = 120_000_000
"""The maximum number of pixels of an image file."""

MAX_CLIP_HOURS = 24
"""The maximum duration of a sound file, since a small compressed file can be very long."""

MIN_SAMPLE_RATE = 100
"""The minimum number of samples per second of a sound file."""

MAX_SAMPLE_RATE = 1_000_000
"""The maximum number of samples per second of a sound file."""

MAX_EDGE_DEVICES = 9999
"""The maximum number of an edge's devices, if the topology gives a count instead of names."""

MAX_DEVICES = 1_000_000
"""The maximum number of devices in a topology."""

MAX_BOARD_PARAMETERS = 400_000
"""The maximum number of parameters of a model on boards; their signs must fit into one frame."""

MAX_BOARD_WIDTH = 2000
"""The maximum number of inputs, hidden units and outputs of a model on boards, all together."""

MAX_BOARD_CLASSES = 50
"""The maximum number of classes of a federation with boards."""

MAX_METER_BYTES = 1_000_000
"""The maximum number of bytes that a measuring command may print in one call."""

MAX_OUTPUT_BYTES = 16_000_000
"""The maximum bytes on each of stdout and stderr for any other command that hierfl reads."""


def is_lack_of_memory(error: BaseException) -> bool:
    """Return whether an error is a failed allocation of Python, or of PyTorch on any device."""
    if isinstance(error, RuntimeError):
        signs = ("DefaultCPUAllocator", "out of memory", "OutOfMemoryError", "ALLOC_FAILED")
        return any(sign in repr(error) for sign in signs)
    return isinstance(error, MemoryError)


@contextmanager
def report_memory_error(source: object) -> Iterator[None]:
    """Turn an out-of-memory error into a DataError that names the file or folder being read.

    Raises:
        DataError: in place of a MemoryError, or of PyTorch's RuntimeError for a failed allocation.
    """
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not is_lack_of_memory(error):
            raise
        raise DataError(
            f"{source}: there is not enough memory to read it; use less data or more memory"
        ) from None
