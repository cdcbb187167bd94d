"""`hierfl list`, `hierfl schema`, and how the help is laid out."""

from __future__ import annotations

import json
import re
from pathlib import Path

import click
import pytest
import typer.main
import yaml

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.cli.commands_page import build_commands_page
from hierfl.cli.main import app
from hierfl.config import load_config
from hierfl.config.reference import render_reference_page
from hierfl.config.yaml_dialect import TopologyLoader
from tests.manual.pages import README, commands
from tests.support.nodes.commands import leaves
from tests.unit.conftest import Run

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("kind", ["algorithms", "codecs", "datasets", "models", "tasks"])
def test_all_that_is_built_in_is_listed_with_a_line_each(hierfl: Run, kind: str) -> None:
    lines = hierfl("list", kind).out.splitlines()
    assert all(re.fullmatch(r"[\w-]+ +\S.*\w.*", line) for line in lines), lines
    assert json.loads(hierfl("list", kind, "--json").out).keys() == {
        line.split()[0] for line in lines
    }


def test_every_algorithm_is_listed_and_another_kind_is_refused(hierfl: Run) -> None:
    assert (
        json.loads(hierfl("list", "algorithms", "--json").out).keys() == BUILT_IN_ALGORITHMS.keys()
    )
    done = hierfl("list", "planets")
    assert done.code == 2 and "planets" in done.err and len(done.err.splitlines()) <= 3


@pytest.mark.medium
def test_the_schema_accepts_every_example_and_rejects_invalid_files(hierfl: Run) -> None:
    jsonschema = pytest.importorskip("jsonschema")
    schema = json.loads(hierfl("schema").out)
    jsonschema.Draft202012Validator.check_schema(schema)
    validator = jsonschema.Draft202012Validator(schema)
    texts = [file.read_text() for file in sorted((ROOT / "examples").rglob("*.yaml"))]
    texts.append(load_config(None, ["data.dataset=digits"]).to_yaml())
    texts.append("edges: [{name: a, devices: [b]}]\ndata: {dataset: {csv: {files: '*.csv'}}}")
    for text in texts:
        assert [
            error.message for error in validator.iter_errors(yaml.load(text, TopologyLoader))
        ] == []
    for wrong in (
        "edges: [{name: a, devices: 0}]",
        "edges: [{name: a, devices: 2}]\nalgorithm: {rouns: 3}",
        "edges: [{name: a, devices: 2}]\nseed: -1",
        "edges: [{name: a, devices: 2}]\nruntime: threads",
        "algorithm: {rounds: 3}",
    ):
        assert [*validator.iter_errors(yaml.load(wrong, TopologyLoader))], wrong


def test_the_pages_can_be_read_without_a_clone(hierfl: Run) -> None:
    listed = hierfl("docs").out
    names = [line.split()[0] for line in listed.splitlines()]
    assert sorted(names) == sorted(page.stem for page in (ROOT / "docs").rglob("*.md"))
    assert re.search(r"\ninstalling +Getting started: Installing\n", listed)
    assert hierfl("docs", "topology").out.startswith("# The topology file\n")
    assert "<!--" not in hierfl("docs", "data").out
    done = hierfl("docs", "topologies")
    assert done.code == 2 and "topology" in done.err


@pytest.mark.parametrize(
    ("name", "heading"),
    [
        ("docs/flower-apps.md", "# Flower apps"),
        ("sensors/alarms", "# Anomaly detection and alarms"),
    ],
)
def test_the_path_of_a_page_leads_to_its_text(hierfl: Run, name, heading) -> None:
    assert heading in hierfl("docs", name).out.splitlines()


def test_the_reference_is_that_of_the_configuration() -> None:
    again = "python -m hierfl.config.reference > docs/reference/topology.md"
    assert (ROOT / "docs/reference/topology.md").read_text() == render_reference_page(), again


def test_the_page_of_commands_is_that_of_their_help() -> None:
    again = "python -m hierfl.cli.commands_page > docs/reference/commands.md"
    page = (ROOT / "docs/reference/commands.md").read_text()
    assert page == build_commands_page(), again
    assert "\n### hierfl flower up edge\n" in page
    assert "\n- `--days INTEGER`: Days for which the nodes' certificates are valid. Default" in page
    assert "--launched" not in page  # a hidden option


def test_every_key_of_the_topology_is_described() -> None:
    """Under "Attributes" in the docstring of its class; editors show it, too."""
    assert re.findall(r"^\| (`.+?`) .*\|  \|$", render_reference_page(), re.MULTILINE) == []


def test_the_help_is_grouped_and_has_a_short_option(
    hierfl: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = hierfl("--help").out
    panels = ["Start here", "Results", "Nodes", "Experiments", "Machines", "Flower"]
    assert re.findall(r"^╭─ ([^─]+) ─", text, re.MULTILINE)[-len(panels) :] == panels
    for command in ("run", "cloud", "flower up local", "data get"):
        short = hierfl(*command.split(), "-h")
        assert short.code == 0 and "Example" in short.out
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b[3" not in hierfl("-h").out


def test_the_help_lists_a_first_months_commands_and_all_others_on_request(hierfl: Run) -> None:
    def listed(*arguments: str) -> set[str]:
        return set(re.findall(r"^│ ([a-z]+) ", hierfl(*arguments).out, re.MULTILINE))

    assert len(listed("--help")) == 21 and "sweep" not in listed("-h")
    assert {"certs", "doctor"} <= listed("--help"), "the first recipe for machines uses them"
    assert len(listed("--help", "--all")) == 34
    assert listed("--help", "--all") == listed("--all") == listed("--all", "--help")
    for page in [README, *ROOT.glob("docs/**/tutorial-*.md")]:
        typed = "\n".join(commands(page.read_text()))
        assert set(re.findall(r"\bhierfl ([a-z]+)", typed)) <= listed("--help"), page.name


VOCABULARY = {
    "--set": "a key of the topology",
    "--out": "what is written, a file or a folder; -o for short",
    "--certs": "the folder of the certificates",
    "--data": "the folder of the data sets",
    "--json": "JSON on standard output",
    "--name": "a node of the topology",
    "--jobs": "how many runs at a time",
    "--home": "FLWR_HOME",
    "--page": "the live page's address",
}
"""The options that several commands have: each has one name, and no other option its meaning."""

TWINS = {
    "--output",
    "--out-dir",
    "--folder",
    "--file",
    "--to",
    "--dest",
    "--certificates",
    "--cert",
    "--root",
    "--root-certificates",
    "--data-dir",
    "--datadir",
    "--format",
    "--key",
    "--option",
    "--override",
    "--config",
    "--workers",
    "--parallel",
    "--node",
    "--port-page",
}
"""Other names that an option of the vocabulary could have."""


def test_one_option_has_one_name_and_one_form_everywhere() -> None:
    options: dict[str, list[tuple[str, click.Option]]] = {}
    for path, command in leaves(typer.main.get_command(app), ("hierfl",)):
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                options.setdefault(option.opts[0], []).append((" ".join(path), option))
    assert options.keys() >= VOCABULARY.keys()
    assert not options.keys() & TWINS
    for name, uses in options.items():
        forms = {(*option.opts[1:], option.is_flag, type(option.type)) for _, option in uses}
        assert len(forms) == 1, (name, uses)
        if name in VOCABULARY:
            assert re.fullmatch(r"--[a-z]+(-[a-z]+)*", name)
    assert all(option.opts == ["--out", "-o"] for _, option in options["--out"])


@pytest.mark.medium
def test_every_command_answers_minus_h_with_an_example(hierfl: Run) -> None:
    for path, _ in leaves(typer.main.get_command(app), ("hierfl",)):
        done = hierfl(*path[1:], "-h")
        assert done.code == 0 and "Example: " in done.out, path


def test_every_command_that_reads_a_topology_has_the_set_option() -> None:
    for path, command in leaves(typer.main.get_command(app), ("hierfl",)):
        names = {name for param in command.params for name in param.opts}
        if "topology" in names:
            assert "--set" in names, path
