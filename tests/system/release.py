"""Whether a release works: each kind of package is installed in an empty environment, and run.

    make release-check

It asks the package index. uv, which Flower brings along, makes the environments.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from collections.abc import Mapping
from pathlib import Path

from tests.support.flower.example_scripts import check_compose_commands
from tests.support.nodes.first_use import ROOT, first_commands, first_environment
from tests.support.nodes.harness import summary

RUN = ["--set", "data.dataset=digits", "--set", "model=mlp", "--set", "algorithm.rounds=1"]
"""A run that costs next to nothing."""

LINKS_AS_TEXT = {
    "GIT_CONFIG_COUNT": "1",
    "GIT_CONFIG_KEY_0": "core.symlinks",
    "GIT_CONFIG_VALUE_0": "false",
}
"""What Git does on Windows."""

EXTRAS = {
    "digits": "sklearn",
    "excel": "python_calamine, xlsxwriter",
    "metrics": "torchmetrics",
    "mlflow": "mlflow",
    "notebook": "ipykernel",
    "onnx": "onnxscript",
    "otlp": "opentelemetry.exporter.otlp.proto.http",
    "parquet": "pyarrow.parquet",
    "photos": "pillow_heif",
    "plots": "matplotlib",
    "pretrained": "sentence_transformers, timm",
    "privacy": "dp_accounting",
    "prometheus": "prometheus_client",
    "tensorboard": "tensorboard",
    "wandb": "wandb",
}
"""An extra -> modules that it brings. `dev` and `docs` are for this repository."""

TORCHVISION_SETUP = (
    "from hierfl.learning.runtime.torch_settings import declare_torchvision_operators\n"
    "declare_torchvision_operators()\n"
)
"""What hierfl does before it loads an encoder, so that a CPU-only torch can import torchvision."""


def main() -> None:
    """Build, look into both files, install and run each."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        call(sys.executable, "-m", "build", "--outdir", str(folder / "dist"), str(ROOT))
        (wheel,) = (folder / "dist").glob("*.whl")
        (sdist,) = (folder / "dist").glob("*.tar.gz")
        check_wheel(wheel, project["version"])
        check_sdist(sdist)
        whole = environment(folder / "wheel", f"{wheel}[digits,plots]")
        check_run(whole, project["version"])
        check_without_torch(folder / "no-torch", wheel)
        os.environ |= LINKS_AS_TEXT
        for kind, source in {"sdist": sdist, "git": f"git+file://{ROOT}"}.items():
            alone = environment(folder / kind, "--no-deps", str(source))
            (packages,) = whole.glob("lib/python*/site-packages")
            (site,) = alone.glob("lib/python*/site-packages")
            (site / "others.pth").write_text(str(packages))
            check_run(alone, project["version"])
        for extra, module in EXTRAS.items():
            install(whole, f"{wheel}[{extra}]")
            setup = TORCHVISION_SETUP if extra in ("metrics", "pretrained") else ""
            call(str(whole / "bin" / "python"), "-c", f"{setup}import {module}", cwd=folder)
            print(f"ok: the extra {extra}")


def check_wheel(wheel: Path, version: str) -> None:
    """Check that every file of the packages is in it that git keeps, and nothing else."""
    with zipfile.ZipFile(wheel) as archive:
        held = set(archive.namelist())
    roles = ("clients", "cloud", "deploy", "edge")
    listed = subprocess.run(
        ["git", "ls-files", "hierfl", *roles], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    files = {name if name.startswith("hierfl/") else f"hierfl/{name}" for name in listed.split()}
    missing = files - held - {f"hierfl/{name}" for name in roles}
    assert not missing, f"{wheel.name} lacks {sorted(missing)}"
    startup_files = [name for name in held if name.endswith(".pth")]
    assert not startup_files, f"every Python program of a user would run {startup_files}"
    expected = {"hierfl", f"hierfl-{version}.dist-info"}
    others = {name.partition("/")[0] for name in held} - expected
    assert not others, f"{wheel.name} holds {sorted(others)}"
    assert "hierfl/docs/reference/topology.md" in held
    assert not [name for name in held if name.endswith((".key", ".ssh"))], "private keys"
    print(f"ok: {wheel.name}, {len(held)} files, {wheel.stat().st_size:,} bytes")


def check_sdist(sdist: Path) -> None:
    """Check that it holds what a wheel is made of, and the licence."""
    with tarfile.open(sdist) as archive:
        held = {name.partition("/")[2] for name in archive.getnames()}
    for name in ("pyproject.toml", "README.md", "LICENSE", "hierfl/__init__.py"):
        assert name in held, f"{sdist.name} lacks {name}"
    print(f"ok: {sdist.name}, {len(held)} files, {sdist.stat().st_size:,} bytes")


def environment(folder: Path, *what: str) -> Path:
    """Return a new environment with a package."""
    call(sys.executable, "-m", "uv", "venv", "--quiet", "--python", sys.executable, str(folder))
    install(folder, *what)
    return folder


def check_run(environment: Path, version: str) -> None:
    """Run the first commands of a user, and a federation of processes, from an empty folder."""
    here, home = (environment.with_suffix(suffix) for suffix in (".here", ".home"))
    for empty in (here, home):
        empty.mkdir()
    hierfl, clean = str(environment / "bin" / "hierfl"), first_environment(home)
    assert call(hierfl, "--version", cwd=here, env=clean) == f"hierfl {version}\n"
    for line in first_commands(here):
        call(hierfl, *shlex.split(line), cwd=here, env=clean)
    for runtime in ("memory", "process"):
        sets = [*RUN, "--set", f"runtime={runtime}", "--out", runtime]
        call(hierfl, "run", *sets, cwd=here, env=clean)
        assert (here / runtime / "report.html").is_file()
    hashes = {summary(here / runtime)["model_sha256"] for runtime in ("memory", "process")}
    assert len(hashes) == 1, hashes
    print(f"ok: {environment.name} installs and runs: {hashes.pop()}")


def check_without_torch(folder: Path, wheel: Path) -> None:
    """Install as docs/installing.md says, and run the example of Flower scripts."""
    environment(folder, "-r", str(ROOT / "requirements-no-torch.txt"))
    install(folder, "--no-deps", str(wheel))
    assert not list(folder.glob("lib/python*/site-packages/torch*"))
    check_compose_commands(folder / "example", str(folder / "bin" / "python"))
    print("ok: Flower scripts run without PyTorch")


def install(environment: Path, *what: str) -> None:
    """Install packages with the versions of constraints.txt, from where pip looks."""
    call(
        sys.executable,
        "-m",
        "pip",
        "--python",
        str(environment / "bin" / "python"),
        "install",
        "-qq",
        "--constraint",
        str(ROOT / "constraints.txt"),
        *what,
    )


def call(*command: str, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Run a command that must succeed, and return what it prints."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, env=env)
    if done.returncode:
        sys.exit(f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


if __name__ == "__main__":
    main()
