"""Sets torch up in a process: its threads, its memory, and torchvision's operators.

Importing this module does not import torch.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from hierfl.errors import HierflError, RunFailed, format_pip_command
from hierfl.process.core_shares import count_own_cores
from hierfl.process.heap import keep_freed_memory
from hierfl.process.program import THREAD_ENVIRONMENT
from hierfl.process.resources import count_usable_cores, read_peak_memory

_TORCHVISION_OPERATOR_SCHEMAS = {
    "nms": "nms(Tensor dets, Tensor scores, float iou_threshold) -> Tensor",
    "qnms": "qnms(Tensor dets, Tensor scores, float iou_threshold) -> Tensor",
}


def configure_torch() -> None:
    """Limit torch to one thread, and tune the memory allocator for repeated large tensors.

    What all nodes must compute alike, such as initial weights and statistics, thus has the same
    bits; see `use_threads` for the rest. Call this before torch is imported and reads its settings.

    Raises:
        RunFailed: if torch cannot be imported, as after an installation on a full disk.
    """
    for variable, value in THREAD_ENVIRONMENT.items():
        os.environ.setdefault(variable, value)
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # large tensors in pages of 2 MB
    keep_freed_memory()
    try:
        import torch
    except (ImportError, OSError) as error:
        remedy = format_pip_command("--force-reinstall", "torch")
        raise RunFailed(f"torch cannot be imported: {error}", remedy) from None
    # The result is cached, so measure now, before any data is loaded.
    measure_torch_baseline_bytes()
    torch.set_num_threads(1)


def configure_torch_for_inference() -> None:
    """Set torch up like `configure_torch`, but with all cores, or at most `OMP_NUM_THREADS`."""
    threads = count_own_cores()
    if (limit := os.environ.get("OMP_NUM_THREADS", "")).isdecimal():
        threads = min(threads, int(limit) or threads)
    configure_torch()
    import torch

    torch.set_num_threads(threads)


def configure_torch_for_app() -> None:
    """Prepare a process for a Flower app's code, without importing torch.

    torchvision becomes importable. Threads follow the process's CPU quota, which torch ignores,
    unless the user or a launcher has chosen their number.
    """
    if _TorchvisionImportHook not in sys.meta_path:
        sys.meta_path.insert(0, _TorchvisionImportHook)
    variables = ("OMP_NUM_THREADS", "MKL_NUM_THREADS")
    if any(map(os.environ.get, variables)):
        return
    threads = count_own_cores()
    if threads < count_usable_cores():
        os.environ.update(dict.fromkeys(variables, str(threads)))
        if torch := sys.modules.get("torch"):  # it has read the variables already
            torch.set_num_threads(threads)


class _TorchvisionImportHook:
    """Declares torchvision's operators when its import begins; it finds no module itself."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        # Not for the package itself, which libraries look up only to see whether it is installed.
        if name.startswith("torchvision."):
            declare_torchvision_operators()


@functools.cache
def measure_torch_baseline_bytes() -> int:
    """Return the peak memory in bytes of this process with torch, but without data.

    The first call imports torch and measures; later calls return the same value. GPU builds of
    torch take more than twice as much memory as CPU builds.
    """
    import torch  # noqa: F401

    return read_peak_memory()


def preload_optimizer() -> None:
    """Create a dummy optimizer, so that torch imports the modules that all optimizers need.

    That takes a second and some memory, which processes share if they are forked afterwards.
    """
    import torch

    torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.0).zero_grad()


@contextmanager
def use_single_thread() -> Iterator[None]:
    """Limit torch to one thread within the block, in a process that also runs the user's code."""
    keep_freed_memory()
    with use_threads(1):
        yield


@contextmanager
def use_threads(count: int | None) -> Iterator[None]:
    """Let the calling thread's torch operations use `count` threads; None changes nothing."""
    if count is None:
        yield
        return
    import torch

    previous_threads = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(previous_threads)


def get_torch_thread_count() -> int:
    """Return the number of threads that torch uses for one operation."""
    import torch

    return torch.get_num_threads()


def import_torchvision() -> ModuleType:
    """Import torchvision, after declaring its detection operators if necessary.

    Raises:
        HierflError: if torchvision is not installed.
    """
    if find_spec("torchvision") is None:
        raise HierflError(
            "torchvision is not installed", format_pip_command("--no-deps", "torchvision")
        )
    declare_torchvision_operators()
    return importlib.import_module("torchvision")


@functools.cache
def declare_torchvision_operators() -> object:
    """Declare the operators that `import torchvision` needs, also for imports in the user's code.

    torchvision's published binary is linked against CUDA and cannot be loaded with a CPU-only
    torch. The import then fails with `operator torchvision::nms does not exist`, because it
    registers shape functions for two detection operators that the binary defines. Their schemas
    are sufficient for data sets, transforms and classification models, which do not call them.

    Returns:
        The library with the declarations, which exist as long as it does; None if not necessary.
    """
    import torch

    spec = find_spec("torchvision")
    if spec is None or _can_load_torchvision_binary(spec.submodule_search_locations or []):
        return None
    library = torch.library.Library("torchvision", "FRAGMENT")  # type: ignore[no-untyped-call]
    for name, schema in _TORCHVISION_OPERATOR_SCHEMAS.items():
        if not hasattr(torch.ops.torchvision, name):
            library.define(schema)  # type: ignore[no-untyped-call]
    return library


def _can_load_torchvision_binary(folders: list[str]) -> bool:
    """Return whether torchvision's operators exist after trying to load its binary."""
    import torch

    for binary in (path for folder in folders for path in Path(folder).glob("_C*")):
        try:
            torch.ops.load_library(binary)  # type: ignore[no-untyped-call]
        except OSError:
            continue
    return hasattr(torch.ops.torchvision, "nms")
