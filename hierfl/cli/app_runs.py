"""Starts or resumes the run of `hierfl flower run`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path

from hierfl.apps.app import parse_config_overrides, read_topology_app
from hierfl.apps.processes import create_app_processes, preload_app_modules
from hierfl.cli.federation import prepare_resume
from hierfl.cli.run_context import claim_folder_and_warn, load_resolved_config, open_run_state
from hierfl.cloud.views.base import View
from hierfl.cloud.views.page.endpoint import HttpEndpoint
from hierfl.config import Config
from hierfl.config.hosts import list_process_roles
from hierfl.deploy.launcher.job import find_requeued_run
from hierfl.deploy.launcher.local import run_local
from hierfl.errors import ConfigError
from hierfl.process.manager import ProcessManager
from hierfl.runs.folder import format_resume_command, is_run_finished
from hierfl.runs.host_record import check_same_place
from hierfl.tls.policy import load_identity
from hierfl.units import format_count

RESUME_COMMAND = "hierfl flower run --resume --out {out}"


def run_app_locally(
    config: Config,
    processes: ProcessManager,
    out: Path | None = None,
    open_view: Callable[[Path], AbstractContextManager[View]] | None = None,
    *,
    resume: bool = False,
) -> None:
    """Run a Flower app on this machine.

    Args:
        config: the topology.
        processes: starts a process for each node.
        out: the run folder; None: a new one, runs/NAME-TIME.
        open_view: the run folder -> a context with the view that receives the run's events.
        resume: whether to continue the run in `out`.

    Raises:
        HierflError: the app cannot be loaded, the ServerApp failed, or a node ended too early.
    """
    for name in config.tree.roles:  # a wrong certificate is reported before any node starts
        load_identity(config, name)
    preload_app_modules(processes, read_topology_app(config))
    if not resume and (earlier := find_requeued_run(config, out)):
        if is_run_finished(config, earlier):
            return
        out = earlier
        resume = True
    with claim_folder_and_warn(
        config, out, how_to_resume=RESUME_COMMAND, resume=resume, nodes=config.tree.roles
    ) as folder:
        node_count = format_count(len(config.tree.devices), "node")
        print(f"{node_count}, whose logs are in {folder / 'logs'}", flush=True)
        with open_view(folder) if open_view else nullcontext() as view:
            run_local(config, out=folder, processes=processes, view=view)


def load_resumed_topology(
    out: Path | None, options: Mapping[str, object], run_config: Sequence[str], sets: list[str]
) -> Config:
    """Return the topology of an unfinished run, whose first command's options may be repeated.

    Args:
        out: the run folder.
        options: the values of the options in `_list_stored_options`; None: it was not given.
        run_config: the values of `--run-config`.
        sets: changes of keys, as for `hierfl run --resume`.

    Raises:
        ConfigError: if the folder has no unfinished run of an app, or one with other options.
    """
    if out is None:
        raise ConfigError("--resume", "needs the folder of the run", "Add --out DIR.")
    check_same_place(out, is_on_hosts=False)
    config = load_resolved_config(prepare_resume(None, [], out, accept_loss=False), [])
    if config.app is None:
        hint = f"To continue it: {format_resume_command(out)}"
        raise ConfigError("--resume", f"the run in {out} has no Flower app", hint)
    stored = _list_stored_options(config)
    if isinstance(processes := options.get("--processes"), int):
        options = {**options, "--processes": min(processes, len(config.tree.devices))}
    changed = [name for name, value in options.items() if value not in (None, stored[name])]
    for key, value in parse_config_overrides(run_config, "--run-config").items():
        if config.app.run_config.get(key) != value:
            changed.append(f"--run-config {key}")
    if changed:
        raise ConfigError(
            "--resume",
            f"the run in {out} began with another value of {', '.join(changed)}",
            "A resumed run keeps its configuration: give only --resume and --out.",
        )
    # Only now, since this rewrites the stored configuration.
    return load_resolved_config(prepare_resume(None, sets, out, accept_loss=False), [])


def resume_app_run(config: Config, out: Path | None, endpoint: HttpEndpoint | None) -> None:
    """Continue a run with the same division of the cores, on which a model's bits can depend."""
    if config.folder is not None and config.folder.resolve() != Path.cwd():
        print(
            f"warning: the run's project is in {config.folder}, but the app's relative paths now "
            f"begin at {Path.cwd()}",
            file=sys.stderr,
        )
    open_page = partial(open_run_state, config, endpoint=endpoint) if endpoint else None
    with create_app_processes(_count_device_processes(config)) as processes:
        run_app_locally(config, processes, out, open_page, resume=True)


def _count_device_processes(config: Config) -> int:
    """Return the number of processes that run the ClientApp."""
    return [*list_process_roles(config).values()].count("device")


def _list_stored_options(config: Config) -> dict[str, object]:
    assert config.app is not None
    return {
        "APP_FOLDER": config.app.path.resolve(),
        "--nodes": len(config.tree.devices),
        "--processes": _count_device_processes(config),
        "--edges": [*config.tree.roles.values()].count("edge"),
        "--edge-rounds": config.app.edge_rounds,
        "--edge-strategy": config.app.edge_strategy,
        "--edge-mode": config.app.edge_mode,
    }
