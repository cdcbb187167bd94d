"""What the reference of the first two releases listed, beyond their names.txt, is kept."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from tests.released.kept_names import HERE, NOT_KEPT, is_kept


def test_the_documented_names_of_the_first_releases_are_kept() -> None:
    """In a new process: a former name warns only once, and other tests expect that warning."""
    files = HERE.glob("*/documented.txt")
    lines = sorted({line for file in files for line in file.read_text().splitlines()})
    lines = [line for line in lines if not line.startswith(NOT_KEPT)]
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        kept = process.map(is_kept, lines, chunksize=len(lines))
        lost = [line for line, holds in zip(lines, kept, strict=True) if not holds]
    assert lines and not lost, "\n".join(lost)
