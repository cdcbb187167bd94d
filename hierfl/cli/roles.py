"""The commands that run single nodes: `hierfl cloud`, `edge`, `device` and `join`."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TextIO, override

import typer

from hierfl.cli.boards import run_board, run_gateway, start_gateway
from hierfl.cli.container_nodes import describe_new_run, describe_resuming
from hierfl.cli.options import (
    AcceptLossOption,
    OverridesOption,
    PageOption,
    RunFolderOption,
    TopologyArgument,
    validate_address,
)
from hierfl.cli.run_context import (
    claim_folder_and_warn,
    exit_for_restart,
    load_resolved_config,
    open_cloud_views,
    open_page_endpoint,
    restart_after_run,
    serve_pause_page,
    serve_result_page,
    spawn_process_per_run,
)
from hierfl.errors import ConfigError, ParentUnreachable, RunAlreadyFinished
from hierfl.file_names import NodeFiles, RunFiles
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.process.flower_log import silence_flower_log
from hierfl.process.service_advice import APPLY_COMMAND, choose_advice

if TYPE_CHECKING:
    from hierfl.cloud.views.page.endpoint import HttpEndpoint
    from hierfl.config import Config
    from hierfl.config.features import RunMode

log = logging.getLogger(__name__)

StayOption = Annotated[
    bool,
    typer.Option(
        "--stay", help="Keep running after the run, to tell late nodes that the run has ended."
    ),
]
StateFolderOption = Annotated[
    Path | None,
    typer.Option(help="The folder of the node's checkpoints. Default: .hierfl/FEDERATION."),
]
NodeNameOption = Annotated[str, typer.Option(help="The node's name in the topology.")]
DeviceNamesOption = Annotated[
    list[str],
    typer.Option(
        "--name",
        metavar="NAME",
        help="The name of a device or a host in the topology. May be repeated.",
    ),
]
LaunchedOption = Annotated[
    bool,
    typer.Option(
        "--launched", hidden=True, help="Started by `hierfl run`, which owns the run folder."
    ),
]


def cloud(
    topology: TopologyArgument,
    sets: OverridesOption = [],  # noqa: B006
    out: RunFolderOption = None,
    name: NodeNameOption = "cloud",
    accept_loss: AcceptLossOption = False,
    page: PageOption = None,
    stay: StayOption = False,
    launched: LaunchedOption = False,
    events: Annotated[str, typer.Option(hidden=True, help="The launcher's event address.")] = "",
    published_at: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="The address that is forwarded to --page, such as a container's published port. "
            "If it is a loopback address, the page needs no token.",
        ),
    ] = None,
) -> None:
    """Run the cloud. It waits for its edges, trains the model, and writes the run folder.

    The same command continues an unfinished run in --out. If that run is finished, the cloud
    tells the nodes that still wait for it. With --stay, the page stays too, with the report and
    the model.

    Example: hierfl cloud topology.yaml --out runs/first

    Example: hierfl cloud topology.yaml --out runs/first --page 0.0.0.0:8080
    """
    from hierfl.cli.changed_tree import check_tree_unchanged
    from hierfl.cli.recurring_failure import end_restarts_if_failure_recurs
    from hierfl.runs.folder import is_run_finished, lock_node_state
    from hierfl.runs.repeated import NextRun, choose_runs_folder
    from hierfl.tls.policy import wait_for_valid_certificate

    setup_node_logging()
    config = load_resolved_config(topology, sets)
    given = config
    _check_cloud_name(name)
    check_tree_unchanged("cloud", topology, sets, None if launched else out)
    is_first = True
    endpoint = None
    expected_nodes = None
    if (config.repeat is not None or stay) and not launched:
        endpoint = open_page_endpoint(page, published_at)
        spawn_process_per_run(endpoint, choose_runs_folder(config, out) if config.repeat else None)
    if config.repeat is not None and not launched:
        from hierfl.cloud.between_runs import wait_for_next_run

        wait_for_valid_certificate(config, "cloud")
        next_run = NextRun.from_config(config, out)
        config = next_run.config
        out = next_run.folder
        is_first = next_run.folder.name == "1"
        with serve_pause_page(next_run, endpoint):
            expected_nodes = wait_for_next_run(next_run)
    if out is not None:
        if config.is_noisy and config.repeat is None:  # `repeat` begins a new run instead
            config = _keep_noise_of_run(config, topology, sets, out)
        config = _keep_settings_of_run(config, given, out)
    if out is not None and is_run_finished(config, out):
        log.warning("the run in %s is finished%s", out, "" if launched else describe_new_run(out))
        if not launched:  # otherwise the launcher stops the other nodes
            _serve_finished_run(config, out, endpoint if stay else None, stay)
        return
    silence_flower_log()
    if sys.stderr.isatty():  # the live view shows which edges are attached
        logging.getLogger().setLevel(logging.WARNING)
    endpoint = endpoint or open_page_endpoint(page, published_at)
    wait_for_valid_certificate(config, "cloud")
    accept_loss |= _take_accepted_loss(config, out)
    with (
        nullcontext() if launched else end_restarts_if_failure_recurs(out),
        restart_after_run(config, launched, is_first=is_first, folder=out),
        claim_folder_and_warn(
            config,
            out,
            how_to_resume="" if launched else describe_resuming(out),
            source=topology if config.repeat is None else None,
            resume=True,
            accept_loss=accept_loss,
            launched=launched,
        ) as folder,
        lock_node_state(folder / RunFiles.CHECKPOINTS, name),
        open_cloud_views(config, folder, endpoint, events) as state,
    ):
        if config.app is not None:
            from hierfl.apps.server import run_app_cloud

            run_app_cloud(config, folder, state, launched=launched)
        else:
            from hierfl.cloud.main import run_cloud_node

            run_cloud_node(
                config, folder, state, expected_nodes=expected_nodes, accept_loss=accept_loss
            )
    if stay:  # a new process finds the run finished, and waits without PyTorch's memory
        exit_for_restart()


def _take_accepted_loss(config: Config, out: Path | None) -> bool:
    """Return whether `hierfl deploy train --accept-loss` has requested the run in `out`."""
    from hierfl.runs.run_request import take_accepted_loss

    return out is not None and take_accepted_loss(out if config.repeat is None else out.parent)


def _keep_noise_of_run(config: Config, topology: Path, sets: list[str], out: Path) -> Config:
    """Resolve a topology with the noise of the run in `out`; log it if `config` has another."""
    from hierfl.config import load_config
    from hierfl.config.kept_settings import format_derived_options, restore_derived_values
    from hierfl.planning.plan import resolve_config

    kept = resolve_config(restore_derived_values(load_config(topology, sets), out))
    if kept.privacy != config.privacy:
        log.warning(
            "this run keeps the noise with which it started; %s with %s",
            choose_advice("start its edges and devices", f"run {APPLY_COMMAND}"),
            format_derived_options(kept),
        )
    return kept


def _keep_settings_of_run(config: Config, topology: Config, out: Path) -> Config:
    """Return `config` with the settings of the run in `out`; log those that `topology` lacks."""
    from hierfl.config.kept_settings import format_set_options, restore_kept_settings

    config = restore_kept_settings(config, out)
    if (algorithm := config.algorithm.name) != topology.algorithm.name:
        log.warning(
            "this run keeps the algorithm with which it started; only a node without a checkpoint "
            "of it needs --set algorithm.name=%s",
            algorithm,
        )
    if (out / RunFiles.CONFIG).exists() and (options := format_set_options(config, topology)):
        log.warning(
            "this run keeps the settings with which it started; %s with %s",
            choose_advice("start its devices", f"run {APPLY_COMMAND}"),
            options,
        )
    return config


def _check_cloud_name(name: str) -> None:
    """Raise ConfigError if `--name` of `hierfl cloud` is not the cloud's name."""
    from hierfl.config import CLOUD

    if name != CLOUD:
        raise ConfigError(
            "--name",
            f"the cloud's name is {CLOUD}, not {name!r}",
            "Omit this option. To start another node, use `hierfl edge` or `hierfl device`.",
        )


def edge(
    topology: TopologyArgument,
    name: NodeNameOption,
    sets: OverridesOption = [],  # noqa: B006
    state: StateFolderOption = None,
    stay: StayOption = False,
    launched: LaunchedOption = False,
    gateway: Annotated[
        bool, typer.Option("--gateway", hidden=True, help="Run only the edge's gateway.")
    ] = False,
) -> None:
    """Run one edge. It retries until the node above it is up, and stops at the end of the run.

    The same command runs a region, which is a node between the cloud and several edges.

    Example: hierfl edge topology.yaml --name east
    """
    setup_node_logging()
    config = load_resolved_config(topology, sets)
    if config.tree.roles.get(name) == "device":  # as is an entry of `edges` without devices
        raise ConfigError("--name", f"{name} is a device", "Start it with `hierfl device`.")
    folder = get_state_folder(config, state)
    if gateway:
        silence_flower_log()
        if config.repeat is None:  # otherwise the gateway outlasts the run
            config = _keep_algorithm_of_run(config, name, folder)
        run_gateway(config, name, folder)
        return
    start_gateway(config, name, topology, sets, folder)
    has_notified_children = config.app is not None
    with _restart_nodes_after_run(config, [name], folder, launched) as waits:
        config = _keep_algorithm_of_run(config, name, folder)
        from hierfl.edge.main import run, wait_with_children
        from hierfl.membership.deadlines import DEVICE_STARTUP_S
        from hierfl.rounds.between_runs import announce_run_over

        expected_nodes = wait_with_children(config, name, folder) if waits else None
        with _enter_node_context(config, [name], state):
            if config.app is not None:
                from hierfl.apps.edge import run_app_edge

                run_app_edge(config, name, folder)
            else:
                has_notified_children = run(
                    config, name, folder, keep=not launched, coming=expected_nodes
                )
    if stay or not (has_notified_children or launched):
        announce_run_over(
            config,
            name,
            None if stay else DEVICE_STARTUP_S,
            NodeFiles(folder, name).model / RunFiles.WEIGHTS,
        )


def device(
    topology: TopologyArgument,
    names: DeviceNamesOption,
    sets: OverridesOption = [],  # noqa: B006
    state: StateFolderOption = None,
    bench: Annotated[
        bool,
        typer.Option(
            "--bench", help="Measure the speed of this machine, without connecting to the edge."
        ),
    ] = False,
    launched: LaunchedOption = False,
) -> None:
    """Run a device. It retries until its edge is up, and stops at the end of the run.

    Several devices share one process and compute one after the other.

    Example: hierfl device topology.yaml --name east-0

    Example: hierfl device topology.yaml --name east-0 --name west-0

    Example: hierfl device topology.yaml --name east-0 --bench
    """
    from hierfl.config.boards import list_boards
    from hierfl.config.hosts import resolve_device_names
    from hierfl.config.kept_settings import inherit_reader_settings
    from hierfl.preflight.command_conflicts import load_with_all_conflicts

    setup_node_logging()
    config = load_with_all_conflicts(
        lambda: load_resolved_config(topology, sets),
        lambda config: _list_device_modes(config, names, bench),
    )
    devices = resolve_device_names(config, names)
    if {*devices} & {*list_boards(config.tree)}:
        run_board(config, devices[0], get_state_folder(config, state))
        return
    if bench:
        silence_flower_log()
        configure_torch()
        from hierfl.clients.bench import run_benchmark

        run_benchmark(config, *devices)
        return
    folder = get_state_folder(config, state)
    if config.repeat is not None and not launched:
        for name in devices:
            config = inherit_reader_settings(config, NodeFiles(folder, name).model)
    with _restart_nodes_after_run(config, devices, folder, launched) as waits:
        config = _keep_algorithm_of_run(config, devices[0], folder)
        if waits:
            from hierfl.clients.pause import wait_for_next_run as wait

            wait(config, devices, folder)
        _run_devices(config, devices, state, keep=not launched or config.has_device_models)


def _keep_algorithm_of_run(config: Config, name: str, state: Path) -> Config:
    """Apply `fill_stored_algorithm` to the last run of an edge or a device, if that run goes on.

    Only the cloud has the run's folder. A node's checkpoints do not tell whether the cloud
    continues their run, so the node asks its parent wherever the answer matters.
    """
    from hierfl.checkpoint.store import CheckpointStore
    from hierfl.config.kept_settings import fill_stored_algorithm
    from hierfl.link.config_query import has_parent_other_config

    if config.app is not None or config.algorithm.is_named or name not in config.tree.names:
        return config
    store = CheckpointStore(state, name)
    run = store.find_current_run()
    if run is None:
        return config
    checkpoints = store.open_run(run)
    last = checkpoints.read_best_or_last(arrays=())
    if last is None or (checkpoints.is_finished and config.repeat is not None):
        return config
    kept = fill_stored_algorithm(config, last.config, release=None)
    if kept is config or has_parent_other_config(kept, name):
        return config
    return kept


def _list_device_modes(config: Config, names: list[str], bench: bool) -> list[RunMode]:
    """Return the ways of running that the options of `hierfl device` choose."""
    from hierfl.config.boards import list_boards
    from hierfl.config.features import RunMode
    from hierfl.config.hosts import resolve_device_names

    devices = resolve_device_names(config, names)
    modes = {
        RunMode.BENCH: bench,
        RunMode.SEVERAL_DEVICES: len(devices) > 1,
        RunMode.BOARD_DEVICE: not {*devices}.isdisjoint(list_boards(config.tree)),
    }
    return [mode for mode, is_chosen in modes.items() if is_chosen]


def join(
    address: Annotated[
        str,
        typer.Argument(metavar="HOST:PORT", help="The edge's address.", callback=validate_address),
    ],
    name: Annotated[
        str, typer.Option(help="The device's own name, which need not be in the topology.")
    ],
    edge: Annotated[
        str | None, typer.Option(help="The edge's name in the topology; needed with --certs.")
    ] = None,
    certs: Annotated[
        Path | None, typer.Option(help="The folder of the device's certificates.")
    ] = None,
    sets: OverridesOption = [],  # noqa: B006
    state: StateFolderOption = None,
) -> None:
    """Run a new device of a running federation, without its topology file.

    The edge needs `devices: any` or `least` in the topology. The edge sends
    the configuration, and assigns a name that no other device uses.

    Example: hierfl join 192.0.2.2:9400 --name kitchen

    Example: hierfl join 192.0.2.2:9400 --name kitchen --edge garden --certs certs
    """
    setup_node_logging()
    from hierfl.clients import joining

    config, assigned_name = joining.join_federation(address, name, edge, certs, sets)
    log.info("%s takes part as %s", name, assigned_name)
    _run_devices(config, [assigned_name], state, own_name=name, keep=True)


def _serve_finished_run(
    config: Config, folder: Path, endpoint: HttpEndpoint | None, stay: bool
) -> None:
    """Tell late nodes that the run is over, and show its page; with `stay`, indefinitely."""
    from hierfl.config import CLOUD
    from hierfl.membership.deadlines import GOODBYE_DURATION_S
    from hierfl.records.run_models import find_run_model
    from hierfl.rounds.between_runs import announce_run_over

    seconds = None if stay else GOODBYE_DURATION_S
    with serve_result_page(config, folder, endpoint):
        announce_run_over(config, CLOUD, seconds, find_run_model(folder))


@contextmanager
def _restart_nodes_after_run(
    config: Config, names: Sequence[str], state: Path, launched: bool
) -> Iterator[bool]:
    """Apply `restart_after_run` to edges or devices; yield whether they wait for the next run.

    Args:
        config: the configuration.
        names: the nodes of this process.
        state: the folder of their checkpoints.
        launched: see `restart_after_run`.
    """
    from hierfl.cli.refusals import back_off_while_refused
    from hierfl.process.program import SERVICE_VARIABLE

    waits = config.repeat is not None and not launched
    if waits:
        spawn_process_per_run()

    def skip_run() -> None:
        from hierfl.link.options import make_child_options
        from hierfl.link.run_waiter import WAIT_POLL_S, wait_for_run_end
        from hierfl.tls.policy import load_identity

        if waits:
            wait_for_run_end(make_child_options(config, names[0], load_identity(config, names[0])))
        while launched and not (state.parent / RunFiles.SUMMARY).exists():  # or it is stopped
            time.sleep(WAIT_POLL_S)

    tries_again = waits or SERVICE_VARIABLE in os.environ
    is_first = not any(NodeFiles(state, name).model.exists() for name in names)
    with (
        restart_after_run(config, launched, is_first=is_first, skip_run=skip_run),
        back_off_while_refused(config, names[0], NodeFiles(state, names[0]).refusal)
        if tries_again
        else nullcontext(),
    ):
        yield waits


def _run_devices(
    config: Config,
    devices: Sequence[str],
    state: Path | None,
    own_name: str | None = None,
    keep: bool = False,
) -> None:
    """Run devices until the end of the run; see `hierfl.clients.main.run`."""
    with _enter_node_context(config, devices, state, own_name):
        if config.app is not None:
            from hierfl.apps.client import run_app_device

            run_app_device(config, devices, own_name, get_state_folder(config, state))
        else:
            configure_torch()
            from hierfl.clients.main import run

            run(config, devices, get_state_folder(config, state), own_name=own_name, keep=keep)


@contextmanager
def _enter_node_context(
    config: Config, names: Sequence[str], state: Path | None, own_name: str | None = None
) -> Iterator[None]:
    """Claim the state of edges or devices, wait for their certificates, and log start and end.

    Raises:
        ConfigError: if the topology has no such node, or no port for its parent.
    """
    from hierfl.code_copy import freeze_user_code
    from hierfl.config.addresses import split_address
    from hierfl.runs.folder import lock_node_state
    from hierfl.tls.policy import wait_for_valid_certificate

    silence_flower_log()
    tree = config.tree
    folder = get_state_folder(config, state)
    # The node's model gets the modules that the node has imported, whatever is edited meanwhile.
    with freeze_user_code(), ExitStack() as stack:
        for name in names:
            parent = tree.parent_of(name)
            role = tree.roles[name]
            address = config.address_of(parent)
            # Runs at different addresses can share the default folder.
            stack.enter_context(lock_node_state(folder, name, "" if state else address))
            if split_address(address)[1] == 0:
                raise ConfigError(
                    f"{tree.key_of(parent)}.address",
                    f"{name} cannot find {parent} at {address}, because port 0 means any free port",
                    'Choose a port, as in "127.0.0.1:4701", or start all nodes with `hierfl run`.',
                )
            log.info("%s: %s of %s, waiting for %s at %s", name, role, config.name, parent, address)
        try:
            for name in names:
                wait_for_valid_certificate(config, own_name or name)
            with tolerate_finished_run(config, names, folder):
                yield
        except KeyboardInterrupt:
            for name in names:
                log.info("%s: interrupted; to resume, run the same command again", name)
            raise
        for name in names:
            log.info("%s: the run is over", name)


@contextmanager
def tolerate_finished_run(config: Config, names: Sequence[str], state: Path) -> Iterator[None]:
    """Turn errors into warnings if the nodes were started after their run had finished."""
    from hierfl.checkpoint.store import CheckpointStore
    from hierfl.config.digest import shared_config_values

    try:
        yield
    except RunAlreadyFinished as error:
        log.warning("%s", error)
    except ParentUnreachable as error:
        # A parent exits after the run, so being unreachable is harmless if the checkpoints of all
        # these nodes show a finished run.
        if not all(
            CheckpointStore(state, name, shared_config_values(config)).is_last_run_finished()
            for name in names
        ):
            raise
        log.warning("%s", error)


def get_state_folder(config: Config, state: Path | None) -> Path:
    """Return the folder of a node's checkpoints."""
    return state or Path(".hierfl") / config.name


def setup_node_logging() -> None:
    """Set up logging in the process of a node.

    The root logger gets no handler, so that `logging.basicConfig` works in the user's code.
    `silence_flower_log` follows when a run begins, since Flower takes memory during the wait.
    """
    root = logging.getLogger()
    hierfl_logger = logging.getLogger("hierfl")
    if root.handlers:
        return
    handler = CurrentStderrHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    hierfl_logger.handlers = [handler]
    hierfl_logger.propagate = False
    logging.lastResort = handler  # for all that the user's code does not configure
    root.setLevel(logging.INFO)


class CurrentStderrHandler(logging.StreamHandler[TextIO]):
    """Logs to the current `sys.stderr`, which a live view can replace."""

    @property  # type: ignore[explicit-override]  # mypy misses the decorator if there is a setter
    @override
    def stream(self) -> TextIO:
        """The current `sys.stderr`."""
        return sys.stderr

    @stream.setter
    def stream(self, stream: TextIO) -> None:
        """Ignore the stream that the constructor sets."""
