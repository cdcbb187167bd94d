"""Finds out whether a topology still fits its compose file and volumes, and says what to type.

A compose file is written once, but the user may edit the topology afterwards, and restarting the
containers does not help then. So the compose file carries hashes of the settings that it depends
on. At each start, a container compares the topology with these hashes and with the stored run, and
reports a difference with the commands that replace the containers.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

from hierfl.config import CLOUD, Config, Security, load_config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.kept_settings import restore_derived_values, restore_kept_settings
from hierfl.deploy.containers import layout
from hierfl.deploy.containers.fixed_settings import hash_fixed_settings, list_added_extras
from hierfl.deploy.containers.project import ComposeProject
from hierfl.errors import ConfigError, HierflError
from hierfl.file_names import RunFiles
from hierfl.migrate.compose_files import migrate_setting_hashes
from hierfl.planning.plan import resolve_config
from hierfl.process.compose_origin import (
    ComposeOrigin,
    format_file_name,
    make_copy_name,
)
from hierfl.quoting import escape_unprintable
from hierfl.runs.earlier_results import has_results
from hierfl.runs.folder import describe_config_changes
from hierfl.units import join_names

_LIMIT_PATTERN = re.compile(r" --(?:cpus|memory) ([\w.-]+)=\S+")


class OutdatedProjectError(ConfigError):
    """The compose file or the stored run is from before a change, and no restart can help.

    Args:
        problem: what has changed.
        run: the run folder, if its run cannot go on.
        needs_new_file: whether `hierfl compose` must be run again.
        containers: the containers of the changed topology, if they are known.
    """

    def __init__(
        self,
        problem: str,
        run: Path | None,
        needs_new_file: bool = False,
        containers: Collection[str] = (),
    ) -> None:
        goal = "to keep the results and begin anew, " if run else ""
        commands = format_restart_commands(run, needs_new_file)
        if containers:  # `hierfl compose` would refuse the limit of a node that was removed
            commands = _LIMIT_PATTERN.sub(
                lambda limit: limit[0] if limit[1] in containers else "", commands
            )
        hint = f"Undo the change. Or {goal}type beside the compose file:\n{commands}"
        super().__init__("", problem, hint)


def check_project_unchanged(topology: Path, overrides: Sequence[str]) -> None:
    """Check a topology against the compose file and the stored run.

    Nothing is checked if the compose file has given this container no hashes.

    Args:
        topology: the topology file in the container.
        overrides: the options `--set` of the container's command.

    Raises:
        OutdatedProjectError: if the topology does not fit.
        ConfigError: if the topology is wrong.
    """
    origin = ComposeOrigin.from_environment()
    if origin.hashes is None:
        return
    overrides = overrides[: origin.overrides]
    config = load_config(topology, overrides)
    project = ComposeProject(config, topology, overrides)
    hashes = hash_fixed_settings(project)
    stored_hashes = migrate_setting_hashes(origin.hashes, list_added_extras(config))
    problems = []
    if changed := sorted({name for name, _ in hashes.items() ^ stored_hashes.items()}):
        problems.append(f"the compose file is older than the topology's {join_names(changed)}")
    run = Path(layout.STATE_PATH, config.name)
    if differences := _list_run_differences(config, run):
        problems.append("\n  ".join(["the stored run has other settings:", *differences]))
    if problems:
        raise OutdatedProjectError(
            ", and ".join(problems),
            run if differences else None,
            needs_new_file=bool(changed),
            containers=project.roles,
        )


def format_restart_commands(run: Path | None, needs_new_file: bool = False) -> str:
    """Return the commands that replace the containers, as indented lines.

    The volumes stay, since they also hold other runs, the devices' models and privacy ledgers.

    Args:
        run: a run folder, which the commands rename so that a new run begins; None: it goes on.
        needs_new_file: whether the commands write the compose file again.
    """
    origin = ComposeOrigin.from_environment()
    file = format_file_name(origin.project)
    compose = origin.format_compose_command()
    profile = f" --profile {layout.LATER_PROFILE}" if origin.has_later_nodes else ""
    # Before the file is replaced, since only the old one knows the networks of removed nodes.
    commands = [f"{compose}{profile} down --remove-orphans"]
    if needs_new_file:
        commands.append(origin.command or f"(the `hierfl compose` in line 1 of {file}) > {file}")
    if run is not None:
        words = [CLOUD, "-T", str(run), str(run.with_name(make_copy_name(run.name)))]
        arguments = escape_unprintable(shlex.join(words))
        commands.append(f"{compose} run --rm --no-deps --entrypoint mv {arguments}")
    commands.append(f"{compose} up")
    if run is None or not origin.has_app:
        return "\n".join(f"  {command}" for command in commands)
    # The ServerApp may overwrite its own files, so no run may begin if their copy has failed.
    prefix = origin.get_container_prefix(run)
    commands.insert(0, f"docker cp {prefix}-{CLOUD}:{layout.WORK_PATH} {make_copy_name(prefix)}")
    return " &&\n".join(f"  {command}" for command in commands)


def _list_run_differences(config: Config, run: Path) -> list[str]:
    """Return the keys for which the cloud would refuse to go on with the run in a folder."""
    if config.repeat is not None or not has_results(run):
        return []
    config = replace_config_values(config, {"security": Security(insecure=True)})
    try:
        config = resolve_config(restore_derived_values(config, run) if config.is_noisy else config)
        config = restore_kept_settings(config, run)
        return describe_config_changes(config, run / RunFiles.CONFIG)
    except HierflError:  # the setup lacks the user's own algorithms; the cloud checks again
        return []
