"""The commands `hierfl run` and `hierfl validate`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from hierfl.cli.options import AcceptLoss, Out, Page, Required, Sets, Topology
from hierfl.cli.parts import (
    claimed,
    configuration,
    listening,
    one_process_per_run,
    repeated,
    shown,
    shown_pause,
    watched,
)
from hierfl.errors import ConfigError
from hierfl.learning.torch_settings import configure_torch
from hierfl.process.log_throttle import quiet_flower
from hierfl.process.processes import Processes

if TYPE_CHECKING:
    from hierfl.cloud.views.page.endpoint import Endpoint
    from hierfl.config import Config


CONTINUE = "interrupted; to continue this run: hierfl run --resume --out {out}"


def run(
    topology: Topology = None,
    sets: Sets = [],  # noqa: B006  (typer copies it)
    out: Out = None,
    resume: Annotated[bool, typer.Option("--resume", help="Continue the run in --out.")] = False,
    accept_loss: AcceptLoss = False,
    testbed: Annotated[
        Literal["netns"] | None,
        typer.Option(
            help="Run every node in its own network namespace, with the topology's `links`."
        ),
    ] = None,
    page: Page = None,
    controls: Annotated[
        bool,
        typer.Option(
            "--controls", help="On a testbed: let the page kill nodes and cut links of the run."
        ),
    ] = False,
) -> None:
    """Run a whole federation on this machine, or on those of a Slurm job.

    Without a topology, it runs the default federation: 2 edges with 3
    devices each, on Fashion-MNIST.

    Example: hierfl run topology.yaml --set algorithm.rounds=5

    Example: hierfl run --resume --out runs/first

    Example: hierfl run --resume --out runs/first --set algorithm.rounds=80

    Example: hierfl run topology.yaml --page

    Example: sudo hierfl run topology.yaml --testbed netns --page --controls
    """
    if controls and not (testbed and page):
        raise ConfigError("--controls", "needs a testbed and a page", "Add --testbed netns --page.")
    endpoint = listening(page)
    if resume:
        topology, sets = _to_resume(topology, sets, out, accept_loss), []
    elif accept_loss:
        raise ConfigError("--accept-loss", "only applies to a resumed run; add --resume")
    how: dict[str, Any] = {"source": topology, "resume": resume, "accept_loss": accept_loss}
    with ExitStack() as around:
        # The warm process imports torch while this process reads the configuration.
        processes = around.enter_context(Processes())
        config = configuration(topology, sets)
        from hierfl.deploy.launcher.job import begun
        from hierfl.runs.folder import is_finished

        _check_runtime(config, on_testbed=testbed is not None, resume=resume)
        if config.repeat is not None and not resume:
            around.close()  # the pause between two runs can be long
            one_process_per_run(endpoint)
            config, out = _next_run(config, out, endpoint)
            first = out.name == "1"
            around.enter_context(repeated(config, is_first=first))
            processes = around.enter_context(Processes())
            how |= {"source": None, "resume": config.runtime == "process"}
        elif not resume and (earlier := begun(config, out)):
            if is_finished(config, earlier):
                return
            out, how["resume"] = earlier, True
        if config.runtime == "process":
            how |= {"nodes": config.tree.roles, "on_interrupt": CONTINUE}
            with claimed(config, out, **how) as folder:
                _launch(config, folder, processes, endpoint, testbed, controls)
            return
        processes.close()
        quiet_flower()
        with claimed(config, out, **how) as folder, watched(config, folder, endpoint) as state:
            from hierfl.deploy.launcher.in_process import run_memory

            run_memory(config, folder, state)


def _launch(
    config: Config,
    folder: Path,
    processes: Processes,
    endpoint: Endpoint | None,
    testbed: str | None,
    controls: bool,
) -> None:
    """Run the nodes as processes until the cloud has finished; the arguments are those of `run`."""
    from hierfl.deploy.launcher.local import run_local

    launch: Callable[..., None] = run_local
    actions = None
    if testbed:
        from hierfl.deploy.testbed import build, link_control

        launch, actions = build.run_testbed, link_control.actions(config) if controls else None
    with shown(config, folder, endpoint, actions) if endpoint else nullcontext() as view:
        if config.app is not None:
            from hierfl.deploy.stock_app.app import app_of
            from hierfl.deploy.stock_app.processes import prepare

            prepare(processes, app_of(config))
        launch(config, out=folder, processes=processes, view=view)


def _next_run(config: Config, out: Path | None, endpoint: Endpoint | None) -> tuple[Config, Path]:
    """Wait for the next run with `repeat`; all devices and their data are on this machine."""
    from hierfl.runs.repeated import NewRows, NextRun, facts_of

    following = NextRun.of(config, out)
    if following.last is not None:
        before = facts_of(following.last)
        with shown_pause(following, endpoint):
            following.wait(NewRows(config, config.tree.devices, before.examples if before else 0))
    return following.config, following.folder


def _check_runtime(config: Config, *, on_testbed: bool, resume: bool) -> None:
    """Check that the runtime supports the options, and the certificates of all nodes."""
    from hierfl.tls.policy import identity

    if config.runtime == "process":
        for name in config.tree.roles:
            identity(config, name)
        if config.hosts and on_testbed:
            raise ConfigError(
                "hosts",
                "on a testbed, each device has its own link and therefore its own process",
                "Remove hosts: --set 'hosts={}'.",
            )
    elif on_testbed:
        raise ConfigError("--testbed", "runtime: memory has no links", "Set runtime=process.")
    elif resume:
        raise ConfigError(
            "--resume",
            "a run with runtime: memory has no checkpoints",
            "Start it again, with another folder.",
        )


def validate(topology: Required, sets: Sets = []) -> None:  # noqa: B006
    """Check a topology, and show its tree of nodes and the bytes on each link.

    Example: hierfl validate topology.yaml
    """
    config = configuration(topology, sets)
    if config.app is not None:
        from hierfl.deploy.stock_app.app import described

        print(described(config))
        return
    configure_torch()
    from hierfl.planning.describe import show

    show(config, sys.stdout)


def _to_resume(topology: Path | None, sets: list[str], out: Path | None, accept_loss: bool) -> Path:
    """Return the configuration file of the run to resume; with more rounds, it may be finished."""
    from hierfl.runs.folder import adds_rounds, change
    from hierfl.runs.results import no_run

    if out is None or topology is not None:
        raise ConfigError(
            "--resume",
            "a resumed run keeps its configuration",
            "Use it with --out DIR, without a topology; --set algorithm.rounds=N adds rounds.",
        )
    if not (out / "config.yaml").exists():
        raise no_run(out)
    if (out / "summary.json").exists() and not adds_rounds(sets):
        from hierfl.config import load_config

        more = "For more rounds, add --set algorithm.rounds=N."
        if load_config(out / "config.yaml", []).app is not None:
            more = "A Flower app decides itself how many rounds it has: start a new run."
        raise ConfigError("--resume", f"the run in {out} is finished", more)
    for line in change(out, sets, accept_loss) if sets else ():
        print(f"warning: {line}", file=sys.stderr)
    return out / "config.yaml"
