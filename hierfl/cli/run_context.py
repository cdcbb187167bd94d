"""Helpers of the commands that run nodes: the run folder, views, and a process for each run."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hierfl.errors import (
    CheckpointMismatchError,
    ConfigError,
    HierflError,
    NodeSkipsRun,
    ParentFailed,
    format_error,
)
from hierfl.file_names import RunFiles
from hierfl.learning.runtime.torch_settings import configure_torch
from hierfl.process.container_advice import add_container_advice
from hierfl.process.program import build_python_command
from hierfl.process.restart_loop import RESTART_EXIT_CODE, enter_restart_loop
from hierfl.process.service_advice import add_service_advice

if TYPE_CHECKING:
    from hierfl.cloud.views.page.endpoint import HttpEndpoint
    from hierfl.cloud.views.page.server import NodeControls
    from hierfl.cloud.views.state import RunState
    from hierfl.config import Config
    from hierfl.config.features import RunMode
    from hierfl.runs.repeated import NextRun

log = logging.getLogger(__name__)

PER_RUN_PROCESS_VARIABLE = "HIERFL_APART"
"""The environment variable that marks a child process of `spawn_process_per_run`."""

PAGE_ADDRESS_VARIABLE = "HIERFL_PAGE"
"""The environment variable that gives such a child process the address of the web page."""

NODE_RETRY_DELAY_S = 10.0
"""With `repeat`, the seconds until a failed edge or device tries again."""

CLOUD_RETRY_DELAY_S = 60.0
"""With `repeat`, the maximum number of seconds until the cloud continues a failed run."""


def load_resolved_config(topology: Path | None, overrides: list[str], *modes: RunMode) -> Config:
    """Load a topology with `--set` overrides, and fill in the algorithm's defaults.

    One error has all conflicts, also those with `modes`, the ways in which the command runs the
    topology. A warning is printed if the file still has a question of `hierfl init`.
    """
    from hierfl.config import load_config
    from hierfl.planning.plan import resolve_config
    from hierfl.preflight.command_conflicts import load_with_all_conflicts
    from hierfl.scaffold.open_question import describe_open_question

    config = load_with_all_conflicts(
        lambda: resolve_config(load_config(topology, overrides)), modes
    )
    if warning := describe_open_question(topology):
        print(f"warning: {warning}", file=sys.stderr, flush=True)
    return config


@contextmanager
def claim_folder_and_warn(
    config: Config, out: Path | None, *, how_to_resume: str = "", **claim_options: Any
) -> Iterator[Path]:
    """Claim a run folder (see `hierfl.runs.folder.claim_run_folder`), and print warnings about it.

    Args:
        config: the configuration.
        out: the folder from the command line.
        how_to_resume: see `hierfl.deploy.launcher.ending.explain_early_end`.
        claim_options: further arguments of `hierfl.runs.folder.claim_run_folder`.
    """
    from hierfl.code_copy import freeze_user_code
    from hierfl.deploy.launcher.ending import explain_early_end
    from hierfl.runs.folder import claim_run_folder

    # The run trains with the code of which its folder gets a copy, whatever is edited meanwhile.
    with freeze_user_code(), claim_run_folder(config, out, **claim_options) as (folder, warnings):
        for line in warnings:
            print(f"warning: {line}", file=sys.stderr, flush=True)
        with explain_early_end(config, folder, how_to_resume):
            yield folder


@contextmanager
def open_cloud_views(
    config: Config,
    folder: Path,
    endpoint: HttpEndpoint | None,
    events: str = "",
) -> Iterator[RunState]:
    """Yield the state of a run whose cloud is in this process, with all its views.

    Args:
        config: the configuration.
        folder: the run folder.
        endpoint: see `open_run_state`.
        events: the address at which the launcher (`hierfl run`) receives events; "": no launcher.
    """
    from hierfl.cloud.exporters.factory import add_exporters
    from hierfl.cloud.views.relay import connect_event_sender

    with open_run_state(config, folder, endpoint) as state:
        if events:
            state.add_replica(connect_event_sender(events))
        add_exporters(state, folder)
        if config.app is None:  # Flower apps have their own output and threads
            from hierfl.cloud.views.factory import open_console_view

            state.add_views(open_console_view(state, folder))
            configure_torch()
        yield state
    try:
        sys.stdout.flush()
    except OSError:  # a view has already reported this, and the run has still succeeded
        discard_output()


def discard_output() -> None:
    """Redirect standard output to /dev/null, so that Python's flush at the exit does not fail."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def open_page_endpoint(page: str | None, published_at: str | None = None) -> HttpEndpoint | None:
    """Open the socket of `--page` before the run starts; return None without the option."""
    if page is None:
        return None
    from hierfl.cloud.views.page.endpoint import open_page_endpoint

    return open_page_endpoint(os.environ.pop(PAGE_ADDRESS_VARIABLE, page), published_at)


@contextmanager
def open_run_state(
    config: Config,
    folder: Path,
    endpoint: HttpEndpoint | None,
    controls: NodeControls | None = None,
) -> Iterator[RunState]:
    """Yield the state of a run, and close its views at the end.

    Args:
        config: the configuration.
        folder: the run folder.
        endpoint: the socket of the web page, whose address is printed; None: there is no page.
        controls: the actions on nodes that the page offers.
    """
    from hierfl.cloud.views.state import RunState
    from hierfl.runs.failure import describe_failure

    if config.app is not None:
        from hierfl.apps import app

        config = app.make_display_config(config)
    with closing(RunState(config)) as state:
        if endpoint is not None:
            from hierfl.cloud.views.page.server import serve_page

            serve_page(state, folder, endpoint, controls)
        try:
            yield state
        except KeyboardInterrupt:
            state.failure = "It was interrupted."
            raise
        except Exception as error:
            state.failure = describe_failure(error)
            raise


def serve_pause_page(
    next_run: NextRun, endpoint: HttpEndpoint | None
) -> AbstractContextManager[None]:
    """Return a context in which the web page shows the last run, and when the next one begins."""
    if endpoint is None or next_run.last_folder is None:
        return nullcontext()
    from hierfl.cloud.views.page.server import serve_page_between_runs

    return serve_page_between_runs(
        next_run.config, endpoint, next_run.last_folder, next_run.description
    )


def serve_result_page(
    config: Config, folder: Path, endpoint: HttpEndpoint | None
) -> AbstractContextManager[None]:
    """Return a context in which the web page shows a finished run, its report and its model."""
    if endpoint is None:
        return nullcontext()
    from hierfl.cloud.views.page.server import serve_finished_page

    if config.app is not None:
        from hierfl.apps import app

        config = app.make_display_config(config)
    return serve_finished_page(config, endpoint, folder)


def spawn_process_per_run(endpoint: HttpEndpoint | None = None, runs: Path | None = None) -> None:
    """Run the current command in a new child process for each run, then exit with its code.

    The function returns only in the child. This way no process holds PyTorch's memory while it
    waits for the next run.

    Args:
        endpoint: the socket of the web page, whose address stays the same; None: there is no page.
        runs: the folder of repeated runs, where a lock shows `hierfl status` that more will come.
    """
    if os.environ.pop(PER_RUN_PROCESS_VARIABLE, None):
        return
    if runs is not None:
        from hierfl.runs.locks import keep_lock_until_exit

        with suppress(OSError):  # the run itself reports a folder that cannot be written to
            runs.mkdir(parents=True, exist_ok=True)
        keep_lock_until_exit(runs / RunFiles.REPEAT_LOCK)
    environment = {**os.environ, PER_RUN_PROCESS_VARIABLE: "1"}
    if endpoint is not None:
        environment[PAGE_ADDRESS_VARIABLE] = endpoint.address
        # Each child binds the same port again, so this process must let go of it.
        endpoint.listener.close()
    command = [*build_python_command("program"), "-m", "hierfl", *sys.argv[1:]]
    enter_restart_loop(command, environment)


def exit_for_restart() -> None:
    """Exit this child process of `spawn_process_per_run`, which then starts the next one."""
    sys.exit(RESTART_EXIT_CODE)


@contextmanager
def restart_after_run(
    config: Config,
    launched: bool = False,
    *,
    is_first: bool,
    skip_run: Callable[[], None] | None = None,
    folder: Path | None = None,
) -> Iterator[None]:
    """Enclose one run; with `repeat`, the next one follows in a new process.

    A run that fails does not end those after it.

    Args:
        config: the configuration.
        launched: whether `hierfl run` repeats the run.
        is_first: whether this is the first run, in which a configuration error or a bug ends the
            command.
        skip_run: waits for the end of a run in which the node takes no part; None for the cloud.
        folder: the cloud's run folder. If its run does not fit, the next run begins at once.
    """
    if config.repeat is None:
        yield
        return
    from hierfl.config.run_times import get_period_s

    pause = (
        NODE_RETRY_DELAY_S if skip_run else min(CLOUD_RETRY_DELAY_S, get_period_s(config.repeat))
    )
    try:
        yield
    except HierflError as error:
        if isinstance(error, CheckpointMismatchError) and folder and not launched:
            from hierfl.runs.folder import report_write_errors
            from hierfl.runs.repeated import locate_next_run

            log.warning("%s. It stays as it is, and the next run begins", error.message)
            with report_write_errors(folder):
                locate_next_run(folder).mkdir(mode=0o700, exist_ok=True)
            exit_for_restart()
        skips_run = isinstance(error, NodeSkipsRun)
        if not skips_run and (launched or (is_first and error.exit_code == ConfigError.exit_code)):
            raise
        log.error("%s", format_error(add_service_advice(add_container_advice(error))))
        if skips_run and skip_run is not None:
            skip_run()
        elif not isinstance(
            error, ParentFailed
        ):  # after ParentFailed, the node waits for its parent
            time.sleep(pause)
    except Exception:
        if launched or is_first:
            raise
        log.exception("this run has failed on this node, which will try the next run")
        time.sleep(pause)
    if not launched:
        exit_for_restart()
