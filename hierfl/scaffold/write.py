"""Writes the files of a new federation, from the templates beside this file."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.resources import files
from itertools import islice
from pathlib import Path
from typing import Any

import yaml

from hierfl.config import make_config
from hierfl.config.yaml_dialect import TopologyDumper, TopologyLoader
from hierfl.errors import ConfigError, HierflError
from hierfl.learning.data.readers.images import ImageReader
from hierfl.quoting import (
    escape_markdown,
    escape_unprintable,
    format_yaml_comment,
    quote_shell_path,
)
from hierfl.scaffold.board_settings import (
    GATEWAY_COMMENT,
    check_topology_suits_boards,
    deal_out_recordings,
    fit_data_to_boards,
    make_gateway,
)
from hierfl.scaffold.data_settings import (
    build_data_section,
    choose_model,
)
from hierfl.scaffold.decisions import print_decisions
from hierfl.scaffold.detect import DataChoices, DetectedData, detect_data, sanitize_node_name
from hierfl.scaffold.privacy_settings import (
    ASK_PRIVACY_COMMENT,
    RANGES_WARNING,
    adjust_training_to_noise,
    check_ballots_can_be_masked,
    choose_noise_settings,
    choose_privacy_comments,
    describe_disclosures,
)
from hierfl.scaffold.samples import generate_sample_files
from hierfl.scaffold.site_settings import (
    SITE_COMMENTS,
    choose_site_sections,
    list_host_entries,
    make_server_address,
)
from hierfl.scaffold.survey import DataSurvey, survey_data
from hierfl.scaffold.training_settings import (
    EVALUATION_INTERVAL,
    METERED_COMMENT,
    MIN_ROUNDS,
    THREADS_COMMENT,
    choose_rounds,
    choose_training_sections,
    gains_from_threads,
    make_metered_algorithm,
)
from hierfl.units import join_names

TEMPLATE_FOLDER = files("hierfl.scaffold") / "templates"

ADAPT_COMMENT = (
    "After the run, each device adapts the model to its data, and uses the result if it is better. "
    "`alone` also trains without the others, to show whether federating has helped. "
    "For alarms on tables, devices report their false alarms instead."
)

YamlValues = Mapping[str, Any]


@dataclass(frozen=True)
class ProjectSettings:
    """The choices for a new federation.

    Attributes:
        folder: the folder of the new project.
        data: the data that were found, or the name of a built-in data set; None: synthetic data.
        task: the name of a built-in task.
        edges: the number of edges, > 0.
        devices: the number of devices per edge, > 0; ignored if the data have a folder per device.
        hosts: whether each node runs on its own machine; otherwise all run on one.
        privacy: `privacy.kind`; None: no privacy.
        epsilon: the budget of differential privacy; None: no noise.
        boards: whether the devices are boards.
        metered: whether the devices exchange rarely, with local steps in between.
        hub: with `hosts`, the address of the first device's machine, if that machine runs the cloud
            and the edges.
        repeat: the section `repeat`; None: a single run.
        asks_privacy: whether the choice of `privacy` waits until the nodes go to several machines.
    """

    folder: Path
    data: DetectedData | str | None
    task: str
    edges: int
    devices: int
    hosts: bool
    privacy: str | None = None
    epsilon: float | None = None
    boards: bool = False
    metered: bool = False
    hub: str | None = None
    repeat: Mapping[str, str] | None = None
    asks_privacy: bool = False

    @property
    def name(self) -> str:
        """The federation's name: the folder's name, reduced to valid characters."""
        return sanitize_node_name(self.folder.resolve().name, "federation")

    def assign_devices(self) -> dict[str, list[str]]:
        """Return the device names of each edge, with the devices divided as evenly as possible."""
        names = [f"device-{i + 1}" for i in range(self.edges * self.devices)]
        if isinstance(self.data, DetectedData) and self.data.devices:
            names = [*self.data.devices]
        count = min(self.edges, len(names))
        left = iter(names)
        sizes = [len(names) // count + (i < len(names) % count) for i in range(count)]
        return {f"edge-{i + 1}": [*islice(left, size)] for i, size in enumerate(sizes)}


def find_project_data(
    folder: Path, data: Path | None, choices: DataChoices | None = None
) -> DetectedData | None:
    """Return the data for a new project; None if there are none yet.

    Args:
        folder: the project's folder. Its subfolder `data` is searched first, then the folder
            itself.
        data: the folder given with `--data`, or None.
        choices: what the user has decided about the data.

    Raises:
        ConfigError: if there are no data in the given folder.
    """
    if data is None:
        return (
            detect_data(folder / "data", "", choices)
            or detect_data(folder, "*", choices)
            or detect_data(folder, "*/*", choices)
        )
    if found := detect_data(data, "", choices):
        return found
    if choices is not None and choices.format is not None:
        raise ConfigError("--data", f"{data} is not a folder with files of {choices.format}")
    raise ConfigError(
        "--data",
        f"{data} is not a folder with CSV files, other tables, images, sound, texts or arrays",
        "For other formats, name a reader with --reader: see `hierfl docs data`.",
    )


def _list_project_files(project: ProjectSettings) -> list[str]:
    """Return the names of the files that a project gets from the templates."""
    names = ["topology.yaml", "README.md"]
    if project.hosts:
        names.append("hosts.yaml")
    if project.task == "segmentation":
        names.append("task.py")
    return names


def create_project(project: ProjectSettings) -> None:
    """Write a federation's files, and print the next commands.

    Raises:
        ConfigError: if the task cannot use the data, secure sums cannot work, a file exists
            already, or the folder cannot be written to.
    """
    folder = project.folder
    data = project.data
    _check_task_fits_data(data, project.task)
    check_ballots_can_be_masked(project.privacy, project.assign_devices(), project.boards)
    written = _list_project_files(project)
    if existing := [name for name in written if (folder / name).exists()]:
        raise ConfigError("NAME", f"{folder / existing[0]} exists already", "Nothing was written.")
    survey = survey_data(data, project.task) if isinstance(data, DetectedData) else DataSurvey()
    rounds = choose_rounds(survey, project.task, sum(map(len, project.assign_devices().values())))
    created_files: list[Path] = []

    def write(file: Path, content: bytes) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        created_files.append(file)
        file.write_bytes(content)

    try:
        if data is None:
            for device in (name for names in project.assign_devices().values() for name in names):
                for name, content in generate_sample_files(project.task, device).items():
                    write(folder / "data" / device / name, content)
            data = detect_data(folder / "data", "", DataChoices(task=project.task))
            assert data is not None
        if project.boards:
            boards = [name for names in project.assign_devices().values() for name in names]
            data = deal_out_recordings(data, boards, folder, write)
            data = fit_data_to_boards(data, project.task, rounds)
        privacy = _choose_privacy(project, data)
        texts = _render_files(project, data, rounds, privacy)
        for name in written:
            write(folder / name, texts[name].encode())
    except (OSError, HierflError) as error:
        for file in created_files:  # so that the command can be repeated
            with suppress(OSError):
                file.unlink()
        if isinstance(error, HierflError):
            raise
        raise ConfigError("NAME", f"cannot write into {folder}: {error.strerror}") from error
    print(escape_unprintable(f"{folder}: {', '.join(written)}"))
    if isinstance(data, DetectedData):
        print_decisions(data, project.task, survey.errors)
    if privacy:
        lines = describe_disclosures(data, yaml.load(texts["topology.yaml"], TopologyLoader))
        print("".join(f"privacy: {escape_unprintable(line)}\n" for line in lines), end="")
    if "ranges" in privacy:
        print(f"warning: {RANGES_WARNING}")
    _print_next_commands(folder, texts["README.md"])


def _print_next_commands(folder: Path, readme: str) -> None:
    """Print the commands of a first run, as the project's README has them."""
    print("next:")
    first_run = readme.partition("\n## Use")[0]
    if folder != Path():
        print(f"  cd {quote_shell_path(folder)}")
    for line in re.findall("^hierfl .*", first_run, re.M):
        print(f"  {line}")


def _choose_privacy(project: ProjectSettings, data: DetectedData | str) -> dict[str, Any]:
    """Return the section `privacy`; empty if there is none."""
    if project.epsilon is None:
        return {"kind": project.privacy} if project.privacy else {}
    survey = DataSurvey()
    if isinstance(data, DetectedData):
        survey = survey_data(data, project.task, with_ranges=bool(data.devices))
    return {"kind": project.privacy, **choose_noise_settings(project.epsilon, survey)}


def _check_task_fits_data(data: DetectedData | str | None, task: str) -> None:
    """Raise a ConfigError if a task cannot use the data, or lacks its label."""
    # All built-in data sets consist of images.
    tasks = data.reader_class.tasks if isinstance(data, DetectedData) else ImageReader.tasks
    if data and task not in tasks:
        raise ConfigError(
            "--task",
            f"{task} cannot use {data}",
            f"Choose {' or '.join(tasks)}, or other data.",
        )
    if isinstance(data, DetectedData) and data.columns is not None:
        is_labelled = data.proposal.target or data.columns.label or data.proposal.summary
        if task == "classification" and not is_labelled:
            raise ConfigError(
                "--target",
                f"no column of the {data} looks like a label",
                f"Name one of {join_names(data.columns.features)}, or choose another task.",
            )


def _render_files(
    project: ProjectSettings,
    data: DetectedData | str,
    rounds: int = MIN_ROUNDS,
    privacy: YamlValues | None = None,
) -> dict[str, str]:
    """Return the content of each project file, by file name."""
    tree = project.assign_devices()
    section, notes = build_data_section(data, project.task, project.folder)
    values: dict[str, Any] = {
        "name": project.name,
        "task": project.task,
        "model": choose_model(data, project.task),
    }
    if "encoder" in section and project.task != "reconstruction":
        values["model"] = "linear"
    if project.task == "segmentation":
        values |= {"task": "task:Task", "model": None}
    edges: list[dict[str, Any]] = []
    for number, (edge, devices) in enumerate(tree.items()):
        address = {"address": make_server_address(number + 1, project.hub)} if project.hosts else {}
        edges.append({"name": edge, **address, "devices": devices})
        if project.boards:
            edges[-1]["gateway"] = make_gateway(edges[-1])
    proposed = data.proposal.sections if isinstance(data, DetectedData) else {}
    values |= choose_training_sections(rounds, values["model"], proposed)
    values |= {"data": section, "edges": edges}
    has_own_data = section["partition"]["kind"] == "own"
    if has_own_data:
        values["adapt"] = {"alone": True}
        if project.hub:  # or the cloud would take the first device's files for a test set
            values["evaluate"]["at"] = "devices"
    values |= choose_site_sections(project.hosts, project.hub, project.repeat)
    comments = {"data": notes, "adapt": [ADAPT_COMMENT], **SITE_COMMENTS}
    if gains_from_threads(values["model"], section) and not project.boards:
        values["threads"] = "auto"
        comments["threads"] = [THREADS_COMMENT]
    if project.metered:
        values["algorithm"] = make_metered_algorithm(values["algorithm"])
        values["evaluate"]["every"] = EVALUATION_INTERVAL
        comments["algorithm"] = [METERED_COMMENT]
        values["nodes_csv"] = False
        comments["nodes_csv"] = [
            "With true, nodes spend some bytes to report their time and energy."
        ]
    if privacy:
        values |= adjust_training_to_noise(values) if "epsilon" in privacy else {}
        values["privacy"] = privacy
        comments |= choose_privacy_comments(privacy)
    elif project.asks_privacy and has_own_data and not project.boards:
        values["ask_privacy"] = True
        comments["ask_privacy"] = [ASK_PRIVACY_COMMENT]
    if project.boards:
        # Boards neither adapt a model nor leave their gateway, and are not reached by ssh.
        values = {key: value for key, value in values.items() if key not in ("adapt", "failover")}
        tree = {edge: [] for edge in tree}
        comments["edges"] = [GATEWAY_COMMENT]
        check_topology_suits_boards(values)
    elif project.hub or project.repeat:  # a conflict with other options is raised before writing
        make_config({key: value for key, value in values.items() if value is not None})
    hosts = list_host_entries(tree, isinstance(data, DetectedData), project.hub is not None)
    return {
        "topology.yaml": fill_yaml_template(_read_template("topology.yaml"), values, comments),
        "hosts.yaml": fill_yaml_template(_read_template("hosts.yaml"), {"hosts": hosts}),
        "task.py": _read_template("task.py"),
        "README.md": _render_readme(project, data),
    }


def _read_template(name: str) -> str:
    return (TEMPLATE_FOLDER / name).read_text(encoding="utf-8")


def fill_yaml_template(
    template: str, values: YamlValues, notes: Mapping[str, Sequence[str]] = {}
) -> str:
    """Return a YAML template with some top-level values replaced; its comments are kept.

    Args:
        template: the YAML text.
        values: the new values by key; None removes the key. Keys that the template lacks are
            appended.
        notes: comments that are written above a key.

    Raises:
        HierflError: if the result would not parse back to the intended keys and values.
    """
    merged = {**yaml.load(template, TopologyLoader), **values}
    intended = {key: value for key, value in merged.items() if value is not None}
    for key, value in values.items():
        text = "".join(format_yaml_comment(note, width=100) for note in notes.get(key, ()))
        style = None if isinstance(value, dict | list) else False
        if value is not None:
            text += yaml.dump(
                {key: value},
                Dumper=TopologyDumper,
                sort_keys=False,
                allow_unicode=True,
                default_flow_style=style,
                width=98,
            )
        block = re.compile(rf"^{key}:.*\n([ -].*\n)*", re.MULTILINE)
        if found := block.search(template):
            template = template[: found.start()] + text + template[found.end() :]
        else:
            template += "\n" + text
    _check_yaml_round_trip(template, intended)
    return template


def _check_yaml_round_trip(text: str, intended: YamlValues) -> None:
    """Raise a HierflError unless the YAML text parses to exactly the intended values.

    Column and folder names must not be able to inject a key such as `meter`, which runs commands.
    """
    with suppress(yaml.YAMLError):
        if yaml.load(text, TopologyLoader) == intended:
            return
    raise HierflError(
        "the new files would not be read back as intended, so they were not written",
        "This is a bug in hierfl. Look for unusual characters in the names of your columns, "
        "classes and folders, and report them.",
    )


def _render_readme(project: ProjectSettings, data: DetectedData | str) -> str:
    """Return the text of README.md, without the sections that do not apply to the project."""
    text = _read_template("README.md").removeprefix("# garden")
    text, heading, on_boards = text.partition("\n## On your boards")
    edges = project.assign_devices()
    if project.repeat:
        text = text.replace("--out runs/first", "--set repeat=null --out runs/first", 1)
    if project.hosts:
        in_memory = "--set runtime=memory "
        if project.boards:  # the first run is a trial without the boards
            in_memory += "".join(f"--set edges.{i}.gateway=null " for i in range(len(edges)))
        text = text.replace("--out runs/first", f"{in_memory}--out runs/first", 1)
    else:
        text = text.partition("\n## On your machines")[0]
    get = "hierfl data get digits\n"
    given = " --data data/device-1"
    if isinstance(data, str):
        text = text.replace(get, get.replace("digits", data)).replace(given, "")
    else:
        data_path = data.root / next(iter(data.devices), "")
        inside = data_path.is_relative_to(project.folder)
        data_path = data_path.relative_to(project.folder) if inside else data_path.resolve()
        options = f" --data {quote_shell_path(data_path)}"
        if data.proposal.data.get("standardize") == "device":
            options += f" --name {data.devices[0]}"
        text = text.replace(get, "").replace(given, options)
    if project.hosts and project.boards:
        text = text.rpartition(" Data are not copied")[0] + "\n" + heading
        text += on_boards.replace("device-1", edges["edge-1"][0])
    # The user's names come last, so that nothing is replaced within them.
    return f"# {escape_markdown(project.folder.resolve().name)}{text}"
