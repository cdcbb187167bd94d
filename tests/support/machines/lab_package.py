"""The wheel and the constraints that `hierfl deploy` installs on the machines of a lab."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).parents[3]


def build_wheel(folder: Path) -> Path:
    folder /= "wheel"
    build = ["-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", str(folder), str(ROOT)]
    subprocess.run([sys.executable, *build], check=True)
    return next(folder.glob("*.whl"))


def pin_installed_torch(folder: Path) -> Path:
    """Write hierfl's constraints with this environment's PyTorch, the only one that the lab has."""
    pins = re.sub(r"(?m)^torch(vision)?==.*\n", "", (ROOT / "constraints.txt").read_text())
    pins += "".join(f"{name}=={version(name)}\n" for name in ("torch", "torchvision"))
    (folder / "constraints.txt").write_text(pins)
    return folder / "constraints.txt"
