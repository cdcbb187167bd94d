"""Keeps the result of each run in a file, so that a long benchmark goes on where it was stopped."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hierfl.process.replace_file import replace_file

Result = dict[str, Any]


def load_or_measure(file: Path, measure: Callable[[], Result]) -> Result:
    """Return the result in a JSON file; if there is no such file, measure and write it first."""
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        start = time.monotonic()
        replace_file(file, json.dumps(measure()).encode())
        print(f"{file}: {time.monotonic() - start:.0f} s", file=sys.stderr)
    return dict(json.loads(file.read_bytes()))
