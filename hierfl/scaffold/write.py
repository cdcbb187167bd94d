"""Writes the files of a new federation, from the templates beside this file."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib.resources import files
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

import yaml

from hierfl.config.data_section import Dataset
from hierfl.config.yaml_dialect import TopologyDumper, TopologyLoader
from hierfl.errors import ConfigError, DataError, HierflError
from hierfl.learning.data.readers.base import (
    ReadRequest,
)
from hierfl.learning.data.readers.files import describe_unused_files, find_unused_files
from hierfl.learning.data.readers.images import ImageReader
from hierfl.learning.data.types import TargetKind
from hierfl.learning.runtime.user_code import is_user_reference
from hierfl.quoting import (
    escape_markdown,
    escape_unprintable,
    format_yaml_comment,
    quote_shell_path,
)
from hierfl.scaffold.detect import DataChoices, DetectedData, detect_data, sanitize_node_name
from hierfl.scaffold.open_question import QUESTION_MARK
from hierfl.scaffold.samples import generate_sample_files
from hierfl.units import format_count, join_names

MAX_SAMPLES_FOR_ENCODER = 5000
"""The number of images or texts up to which `hierfl init` proposes a pretrained encoder."""

TEMPLATE_FOLDER = files("hierfl.scaffold") / "templates"

SECURITY_COMMENTS = {
    "security": ["The certificates of `hierfl certs`. Replace the addresses by your own."],
    "failover": ["After 10 s without its edge, a device votes at another one."],
}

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
    """

    folder: Path
    data: DetectedData | str | None
    task: str
    edges: int
    devices: int
    hosts: bool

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


def create_project(project: ProjectSettings) -> None:
    """Write a federation's files, and print the next commands.

    Raises:
        ConfigError: if the task cannot use the data, a file exists already, or the folder cannot be
            written to.
    """
    folder = project.folder
    data = project.data
    _check_task_fits_data(data, project.task)
    written = ["topology.yaml", "README.md"]
    written += ["hosts.yaml"] * project.hosts + ["task.py"] * (project.task == "segmentation")
    if existing := [name for name in written if (folder / name).exists()]:
        raise ConfigError("NAME", f"{folder / existing[0]} exists already", "Nothing was written.")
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
        texts = _render_files(project, data)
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
        _print_decisions(data, project.task)
    print("next:")
    first_run = texts["README.md"].partition("\n## Use")[0]
    for line in (f"cd {quote_shell_path(folder)}", *re.findall("^hierfl .*", first_run, re.M)):
        print(f"  {line}")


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


def _print_decisions(data: DetectedData, task: str) -> None:
    """Print what will be learnt, what is not used, and what the user must decide."""
    has_encoder = _choose_encoder(data, []) is not None
    options = _build_reader_settings(data, task, [], has_encoder)
    print(escape_unprintable(f"learns: {_describe_learning(data, task, options)}"))
    if columns := _describe_excluded_columns(data, options):
        print(escape_unprintable(f"not inputs: {join_names(columns, 3)}"))
    if unused := _find_unused_files(data):
        print(escape_unprintable(describe_unused_files(data.root, unused)))
    if data.proposal.question:
        print(escape_unprintable(f"to decide: {data.proposal.question}"))
    if data.columns is not None:
        for question in _find_data_questions(data, task, options, has_encoder):
            print(f"to decide: {question}")
    if is_user_reference(data.format):
        module = data.format.partition(":")[0]
        print(f"unless {module} is installed, put that module beside topology.yaml")


def _find_unused_files(data: DetectedData) -> list[Path]:
    """Return the files in the data's folder that the new topology does not read."""
    if not data.files:
        return []
    used = {*data.files}
    if not data.devices and not is_user_reference(data.format):
        # The proposal can leave out files of the format too, such as tests without labels.
        reader = data.reader_class(data.reader_class.Settings(**data.reader_settings))
        used &= {*(reader.list_used_files(data.root) or used)}
    return find_unused_files(data.root, used)


def _describe_learning(data: DetectedData, task: str, options: dict[str, Any]) -> str:
    """Return what the topology learns from what, such as "predict `state` from 3 columns"."""
    if data.proposal.summary:
        return data.proposal.summary
    inputs = data.reader_class.description
    target = options.get("target") or data.proposal.target
    if data.columns is not None:
        usable = [name for name in data.columns.features if name != options.get("target")]
        features = options.get("features", usable)
        inputs = f"{format_count(len(features), 'column')} ({join_names(features, 6)})"
    if window := data.proposal.data.get("window"):
        inputs += f", in windows of {window} rows"
    if task == "reconstruction":
        has_choice = data.columns is not None and not data.proposal.question
        return f"reconstruct {inputs}, to find unusual samples" + has_choice * (
            "; --target COLUMN predicts a column instead"
        )
    if task == "next-token":
        return f"predict the next byte of {inputs}"
    if target is not None:
        return f"predict `{target}` from {inputs}"
    if data.reader_class.has_class_folders:
        return f"predict the name of the folder from {inputs}"
    return f"predict the targets in {inputs} from their inputs"


def _describe_excluded_columns(data: DetectedData, options: dict[str, Any]) -> list[str]:
    """Return each column that is neither an input nor the target, with the reason."""
    if data.columns is None:
        return []
    used = [*options.get("features", ()), options.get("target")]
    reasons = data.columns.excluded
    return [f"{name} ({reason})" for name, reason in reasons.items() if name not in used]


def _find_data_questions(
    data: DetectedData, task: str, options: dict[str, Any], has_encoder: bool
) -> Iterator[str]:
    """Read each device's tables as a run would; yield the errors that the user must resolve."""
    reader = data.reader_class(data.reader_class.Settings(**options))
    targets: TargetKind = "classes" if task == "classification" else "values"
    keys = data.proposal.data
    request = ReadRequest(
        data.root,
        targets,
        window=keys.get("window"),
        has_encoder=has_encoder,
        stride=keys.get("stride"),
    )
    for device in data.devices or [""]:
        try:
            reader.read(replace(request, root=data.root / device, device=device))
        except DataError as error:
            lines = [*error.message.split("\n"), *(error.hint or "").splitlines()]
            yield "\n  ".join(map(escape_unprintable, lines))


def _render_files(project: ProjectSettings, data: DetectedData | str) -> dict[str, str]:
    """Return the content of each project file, by file name."""
    tree = project.assign_devices()
    section, notes = _build_data_section(data, project)
    values: dict[str, Any] = {
        "name": project.name,
        "task": project.task,
        "model": _choose_model(data, project.task),
    }
    if "encoder" in section and project.task != "reconstruction":
        values["model"] = "linear"
    if project.task == "segmentation":
        values |= {"task": "task:Task", "model": None}
    edges: list[dict[str, Any]] = []
    for number, (edge, devices) in enumerate(tree.items()):
        address = {"address": f"{_make_example_address(number + 1)}:4701"} if project.hosts else {}
        edges.append({"name": edge, **address, "devices": devices})
    values |= {"data": section, "edges": edges}
    if project.hosts:
        values |= {
            "security": {"certs": "certs"},
            "failover": {"after": 10},
            "cloud": {"address": f"{_make_example_address(0)}:4700"},
        }
    hosts = [*_iter_host_entries(tree, isinstance(data, DetectedData))]
    return {
        "topology.yaml": fill_yaml_template(
            _read_template("topology.yaml"), values, {"data": notes, **SECURITY_COMMENTS}
        ),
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
        found = block.search(template)
        start, end = found.span() if found else (len(template), len(template))
        template = template[:start] + "\n" * (not found) + text + template[end:]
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


def _build_data_section(
    data: DetectedData | str, project: ProjectSettings
) -> tuple[dict[str, Any], list[str]]:
    """Return the section `data`, and comments about what was decided."""
    if isinstance(data, str):
        return {"dataset": data, "partition": {"kind": "iid"}}, []
    folder = project.folder.resolve()
    root = data.root.resolve()
    notes = [*data.proposal.notes]
    if data.proposal.question:
        notes.append(f"{QUESTION_MARK} {data.proposal.question}")
    data_path = root.relative_to(folder) if root.is_relative_to(folder) else root
    if str(data_path).startswith("~"):  # it would be read as a user's home
        data_path = root
    if placeholder := re.search(r"\{(name|edge|role)\}", str(data_path)):
        raise ConfigError(
            "--data",
            f"{data_path} has {placeholder[0]} in its path, which a topology replaces",
            "Rename the folder.",
        )
    section: dict[str, Any] = {"root": str(data_path / "{name}" if data.devices else data_path)}
    encoder = _choose_encoder(data, notes)
    if project.task != "segmentation":
        options = _build_reader_settings(data, project.task, notes, bool(encoder))
        if data.format in Dataset.model_fields:
            section["dataset"] = {data.format: options}
        else:
            section["dataset"] = {"format": data.format, "options": options}
    if encoder:
        section["encoder"] = encoder
    elif data.reader_class.default_transforms:
        section["transforms"] = [*data.reader_class.default_transforms]
    section |= data.proposal.data
    section["partition"] = {"kind": "own" if data.devices else "iid"}
    if "test" not in data.reader_settings:
        section["validation"] = 0.1
    if data.devices:
        return section, notes
    notes.append(
        "All nodes have these files, and each device trains on an equal share. For devices with "
        f"their own data, give each a folder with its name: {data_path / '{name}'}, and partition: "
        "{kind: own}."
    )
    return section, notes


def _choose_encoder(data: DetectedData, notes: list[str]) -> str | None:
    """Return a pretrained encoder's name for a small image or text set, or None; add to `notes`.

    If the encoder's package is not installed, the encoder is only mentioned in the notes, unless
    texts are the only features.
    """
    columns = data.columns
    is_needed = columns is not None and {*columns.features} <= {columns.label}
    if not data.num_samples or (data.num_samples > MAX_SAMPLES_FOR_ENCODER and not is_needed):
        return None
    if data.reader_class.default_encoder is None:
        return None
    name, package = data.reader_class.default_encoder
    input_kind = (
        "pictures" if columns is None else f"texts in `{'`, `'.join(columns.text_columns)}`"
    )
    introduction = (
        f"There are about {data.num_samples:,} {input_kind}. "
        f"A pretrained network, `encoder: {name}`,"
    )
    install = "needs pip install 'hierfl[pretrained]'"
    if find_spec(package) is None and not is_needed:
        notes.append(f"{introduction} learns more from them, with `model: linear`. It {install}.")
        return None
    notes.append(
        f"{introduction} turns each into a vector, from which the model learns. It {install}, "
        "and is downloaded at the first start."
    )
    return name


def _build_reader_settings(
    data: DetectedData, task: str, notes: list[str], has_encoder: bool
) -> dict[str, Any]:
    """Return the reader's options for the topology, and append explanations to `notes`."""
    keys = dict(data.reader_settings)
    if data.columns is None:
        return keys
    columns = data.columns
    left_out = dict(data.columns.excluded)
    target = None
    proposed = data.proposal.target if data.task == task else None
    has_class_column = task == "classification" and "class_from" not in keys
    if has_class_column and (target := proposed or columns.label):
        classes = join_names(columns.classes.get(target, ()), 6)
        notes.append(f"`{target}` is the label{', with the classes ' * bool(classes)}{classes}.")
    elif task == "regression":
        target = proposed or columns.regression_target
        notes.append(f"`{target}` is predicted from the other columns.")
    elif columns.label:
        left_out.setdefault(columns.label, "it is a label")
    features = [name for name in columns.features if name not in (target, *left_out)]
    if has_encoder:
        if words := [name for name in features if name in columns.categorical_columns]:
            keys["categories"] = words
        features += columns.text_columns
        left_out = {name: reason for name, reason in left_out.items() if name not in features}
    if not features or (task == "regression" and target is None):
        reasons = ", ".join(f"{name}: {reason}" for name, reason in left_out.items())
        raise DataError(f"{data.root}: no column is a feature", reasons or None)
    if target:
        keys["target"] = target
        left_out.pop(target, None)
    if left_out or columns.files_differ:
        keys["features"] = features
        notes += [f"`{name}` is left out: {reason}." for name, reason in left_out.items()]
    notes.append("Rows with missing values are left out; `missing: linear` fills them in instead.")
    return {**keys, "missing": "drop"}


def _choose_model(data: DetectedData | str, task: str) -> Any:
    """Return a model that fits the data."""
    if isinstance(data, DetectedData) and data.proposal.model is not None:
        return data.proposal.model
    is_table = isinstance(data, DetectedData) and data.columns is not None
    if task == "reconstruction":
        return {"autoencoder": {"hidden": [32, 3] if is_table else [128, 16]}}
    if task == "next-token":
        return {"transformer": {"width": 32, "heads": 2, "layers": 1}}
    if isinstance(data, DetectedData):
        return data.reader_class.default_model
    return "mlp" if data == "digits" else "cnn"


def _render_readme(project: ProjectSettings, data: DetectedData | str) -> str:
    """Return the text of README.md, without the sections that do not apply to the project."""
    text = _read_template("README.md").removeprefix("# garden")
    if project.hosts:
        text = text.replace("--out runs/first", "--set runtime=memory --out runs/first", 1)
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
        text = text.replace(get, "").replace(given, f" --data {quote_shell_path(data_path)}")
    # The user's names come last, so that nothing is replaced within them.
    return f"# {escape_markdown(project.folder.resolve().name)}{text}"


def _iter_host_entries(
    tree: Mapping[str, Sequence[str]], has_own_data: bool
) -> Iterator[dict[str, Any]]:
    """Yield the entries of hosts.yaml, a machine for each node."""
    yield {"name": "hub", "ssh": f"root@{_make_example_address(0)}", "nodes": ["cloud"]}
    for number, (edge, devices) in enumerate(tree.items()):
        yield {"name": edge, "ssh": f"root@{_make_example_address(number + 1)}", "nodes": [edge]}
        for device in devices:  # only the user pi can read its home
            data = {"user": "pi", "data": "/home/pi/data"} if has_own_data else {}
            yield {"name": device, "ssh": f"pi@{device}.local", "nodes": [device], **data}


def _make_example_address(number: int) -> str:
    """Return the address of a machine, from the range for documentation (RFC 5737)."""
    return f"192.0.2.{number + 1}"
