"""Prints the public names with their arguments, for earlier releases and for unreleased.txt.

For a release: `python tests/released/documented.py > tests/released/COMMIT/names.txt`. The first
two releases have the lines that this program adds in a file of their own, documented.txt.
"""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from types import ModuleType

import names

import hierfl


def list_reference_names() -> Iterator[str]:
    """Yield the targets of the reference, and the definitions in those that are modules."""
    page = (Path(hierfl.__file__).parents[1] / "docs/reference/api.md").read_text(encoding="utf-8")
    for target in re.findall(r"(?m)^::: (\S+)", page):
        yield target
        module = pkgutil.resolve_name(target)
        if isinstance(module, ModuleType):
            for name, value in vars(module).items():
                if not name.startswith("_") and getattr(value, "__module__", None) == target:
                    yield f"{target}.{name}"


if __name__ == "__main__":
    offered = list(chain(names.named(), list_reference_names(), names.read_names("unreleased.txt")))
    names.named = lambda: iter(offered)
    # The test passes every argument by name, too, and this method takes its own by position only.
    lines = {re.sub(r"(Outbox\.put_nowait) .*", r"\1", line) for line in names.lines()}
    public = names.read_public_names()
    print(*sorted(line for line in lines if line.split()[0] in public), sep="\n")
