"""Which command and which values a command line means."""

from __future__ import annotations

import click
import pytest

from hierfl.cli.main import get_parser
from hierfl.cli.options import DEFAULT_PAGE_ADDRESS


def parse(line):
    """Return the name and the parameters of the command that a line would run."""
    command = get_parser()
    context = click.Context(command, info_name="hierfl", **command.context_settings)
    words = line.split()
    while isinstance(command, click.Group):
        name, command, words = command.resolve_command(context, words)
    return name, command.make_context(name, words, parent=context).params


@pytest.mark.parametrize(
    ("command", "argument"), [("run", "topology"), ("cloud", "topology"), ("flower run", "folder")]
)
@pytest.mark.parametrize(
    ("words", "page"),
    [
        ("file", None),
        ("file --page", DEFAULT_PAGE_ADDRESS),
        ("--page file", DEFAULT_PAGE_ADDRESS),
        ("--page --set seed=2 file", DEFAULT_PAGE_ADDRESS),
        ("--set seed=2 --page file --out runs/a", DEFAULT_PAGE_ADDRESS),
        ("--page -- file", DEFAULT_PAGE_ADDRESS),
        ("--page 0.0.0.0:8080 file", "0.0.0.0:8080"),
        ("file --page [::1]:80", "[::1]:80"),
        ("--page=hub file", "hub"),
    ],
)
def test_the_page_may_lack_its_address(command, argument, words, page):
    _, values = parse(f"{command} {words}")
    assert (values[argument], values["page"]) == ("file", page)


@pytest.mark.parametrize(
    ("line", "name", "values"),
    [
        ("deploy tree.yaml --apply", "deploy", {"apply": True}),
        ("deploy --hosts status tree.yaml", "deploy", {"hosts": "status"}),
        ("deploy status --json tree.yaml --check", "deploy status", {"as_json": True}),
        ("deploy train --apply tree.yaml", "deploy train", {"apply": True}),
        ("deploy logs -n 5 tree.yaml stop", "deploy logs", {"node": "stop", "lines": 5}),
    ],
)
def test_options_of_deploy_stand_before_or_after_the_file(line, name, values):
    found_name, found = parse(line)
    assert found_name == name
    assert found.items() >= {"topology": "tree.yaml", **values}.items()


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("run --page hub tree.yaml", "unexpected extra argument"),
        ("deploy tree.yaml remove --apply", "unexpected extra argument"),
        ("deploy remove tree.yaml --apply", "No such option"),
        ("deploy status", "Missing argument"),
    ],
)
def test_a_word_without_a_meaning_is_refused(line, problem):
    with pytest.raises(click.UsageError) as caught:
        parse(line)
    assert problem in caught.value.format_message()
