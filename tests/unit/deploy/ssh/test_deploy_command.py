"""The spellings of `hierfl deploy`, and the password of sudo."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from hierfl.cli.deployments import COMMAND_BY_ACTION
from tests.unit.deploy.ssh.shelf import UNITS

STATUS = ("deploy", "status", "tree.yaml")


@pytest.mark.parametrize(
    "line",
    [
        "status tree.yaml",
        "status --hosts hosts.yaml tree.yaml",
        "status --hosts=hosts.yaml --set seed=2 -- tree.yaml",
    ],
)
def test_each_spelling_of_an_action(shelf, hierfl, line) -> None:
    done = hierfl("deploy", *line.split())
    assert done.code == 0 and done.out.count("active (running)") == 4


def test_a_topology_may_have_the_name_of_an_action(shelf, hierfl) -> None:
    Path("tree.yaml").rename("remove")
    assert "Nothing was changed" in hierfl("deploy", "./remove", "--hosts", "hosts.yaml").out
    assert hierfl("deploy", "status", "remove").code == 0
    assert not shelf.read_systemctl_calls("hub")


def test_the_hosts_file_is_beside_the_topology(shelf, hierfl) -> None:
    Path("site").mkdir()
    Path("tree.yaml").rename("site/tree.yaml")
    done = hierfl("deploy", "status", "site/tree.yaml")
    assert done.code == 2 and "--hosts: is not given, and there is no site/hosts.yaml" in done.err
    Path("hosts.yaml").rename("site/hosts.yaml")
    assert hierfl("deploy", "status", "site/tree.yaml").code == 0


@pytest.mark.parametrize("action", COMMAND_BY_ACTION)
def test_each_action_has_its_own_help(hierfl, action) -> None:
    text = hierfl("deploy", action, "--help").out
    assert f"Usage: hierfl deploy {action} " in text and "--units" not in text
    assert action in hierfl("deploy", "--help").out


@pytest.fixture
def typed(monkeypatch) -> dict[str, list[str]]:
    """The `answers` that the user gives on a terminal, and the `questions` so far."""
    dialogue = {"answers": [], "questions": []}

    def prompt(text: str, **_) -> str:
        dialogue["questions"].append(text)
        return dialogue["answers"].pop(0)

    monkeypatch.setattr("typer.prompt", prompt)
    monkeypatch.setattr("sys.stdin", type("Terminal", (io.StringIO,), {"isatty": lambda _: True})())
    return dialogue


@pytest.mark.parametrize("action", ["status", "logs", "stop", "remove"])
def test_a_terminal_is_asked_once_and_only_if_a_machine_wants_it(
    shelf, hierfl, typed, action
) -> None:
    assert hierfl("deploy", action, "tree.yaml").code == 0 and not typed["questions"]
    for host in UNITS:
        shelf.require_password(host, "two words")
    typed["answers"] += ["two words"]
    assert hierfl("deploy", action, "tree.yaml").code == 0 and len(typed["questions"]) == 1


def test_a_mistyped_password_is_asked_for_three_times(shelf, hierfl, typed) -> None:
    shelf.require_password("pi-1", "right")
    typed["answers"] += ["wrong", "right", "a", "b", "c"]
    assert hierfl(*STATUS).code == 0 and "pi-1 has refused" in typed["questions"][1]
    done = hierfl(*STATUS)
    assert done.code == 1 and "Falsches Passwort" in done.err and not typed["answers"]


def test_without_a_terminal_the_option_is_named(shelf, hierfl, monkeypatch) -> None:
    shelf.require_password("pi-1", "two words")
    monkeypatch.setattr("sys.stdin", io.StringIO("two words\n"))
    done = hierfl(*STATUS)
    assert done.code == 1 and "--ask-sudo" in done.err
    assert hierfl(*STATUS, "--ask-sudo")[::2] == (0, "")
