"""`hierfl loadtest`: runs the processes of a load test, and shows the results."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

from hierfl.config import CLOUD
from hierfl.config.dotted_keys import replace_config_values
from hierfl.deploy.launcher.supervisor import ProcessSupervisor
from hierfl.deploy.loadtest.load import LoadTestSettings, check_load_test
from hierfl.deploy.loadtest.report import (
    plot_load_test,
    print_results_table,
)
from hierfl.deploy.loadtest.results import LoadTestLogs, LoadTestResults
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.process.manager import ProcessManager, ProcessSpec
from hierfl.process.ports import PortReservations
from hierfl.process.resources import count_usable_cores, read_available_memory

PRELOADED_MODULES = ("hierfl.deploy.loadtest.node",)
"""Modules that the fork server imports in advance; PyTorch is not needed."""


def measure_load(load: LoadTestSettings, folder: Path) -> tuple[LoadTestLogs, LoadTestResults]:
    """Run the processes of a load test; return their logs and the computed results.

    Args:
        load: the parameters.
        folder: an empty folder for all files of the load test's processes.

    Raises:
        HierflError: if a process fails.
    """
    ram, _ = read_available_memory()
    (folder / "meters").mkdir(parents=True)
    (folder / RunFiles.CHECKPOINTS).mkdir()

    def command(name: str) -> ProcessSpec:
        arguments = ["-m", "hierfl.deploy.loadtest", name, str(folder), json.dumps(asdict(load))]
        role = name.partition("-")[0]
        shown = (2,) if name == CLOUD else ()
        return ProcessSpec(role, name, arguments, folder / RunFiles.LOGS / f"{name}.log", shown)

    names = [CLOUD, *load.assign_devices(), *(f"devices-{i}" for i in range(load.processes))]
    with PortReservations() as ports, ProcessManager(PRELOADED_MODULES) as processes:
        config = load.build_config()
        addresses = {
            key: ports.reserve_port(key, address) for key, address in config.addresses().items()
        }
        # JSON, which the processes parse faster than YAML.
        text = replace_config_values(config, addresses).model_dump_json()
        (folder / "config.json").write_text(text, encoding="utf-8")
        max_restarts = 0 if load.kill is None else math.inf
        ProcessSupervisor(processes, max_restarts=max_restarts).run([*map(command, names)])
    measured = LoadTestLogs(load, folder / "meters")
    return measured, measured.compute_results(count_usable_cores(), ram)


@contextmanager
def _open_output_folder(out: Path | None) -> Iterator[Path]:
    if out is None:
        with TemporaryDirectory(prefix="hierfl-loadtest-") as folder:
            yield Path(folder)
        return
    try:
        out.mkdir(parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise ConfigError("--out", f"{out} is not empty", "Give another folder.")
    except OSError as error:
        raise ConfigError("--out", f"{out}: {error.strerror}") from None
    yield out


def run_load_test(load: LoadTestSettings, out: Path | None, as_json: bool) -> None:
    """Run a load test, and print the results.

    Args:
        load: the parameters.
        out: the folder for the results, the plot and the logs; None: only the table is printed.
        as_json: print JSON instead of the table.

    Raises:
        ConfigError: if this machine lacks the resources; nothing has been started or written.
        HierflError: if a process fails.
    """
    check_load_test(load)
    with _open_output_folder(out) as folder:
        measured, results = measure_load(load, folder.absolute())
        text = json.dumps(asdict(results), indent=2)
        if as_json:
            print(text)
        else:
            print_results_table(results, sys.stdout)
        if out is not None:
            (out / "loadtest.json").write_text(text + "\n", encoding="utf-8")
            print(plot_load_test(measured, out / "loadtest.png"), file=sys.stderr)
