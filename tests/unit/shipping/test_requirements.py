"""The extras and files that the nodes of a topology need."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.deploy.doctor import versions
from hierfl.shipping.requirements import EXTRA_RULES, find_requirements


def test_each_rule_names_an_extra_of_the_project() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert {rule.extra for rule in EXTRA_RULES} <= project["optional-dependencies"].keys()


def test_each_role_gets_what_it_needs() -> None:
    sets = ["data.dataset=digits", "data.encoder=owner/net", "metrics.tensorboard=true"]
    config = load_config(None, sets)
    needs = {role: find_requirements(config, [role]) for role in ("cloud", "edge", "device")}
    assert {
        role: (role_needs.extras, role_needs.encoder) for role, role_needs in needs.items()
    } == {
        "cloud": (("digits", "pretrained", "tensorboard"), "owner/net"),
        "edge": ((), None),
        "device": (("digits", "pretrained"), "owner/net"),
    }


def test_the_extras_in_a_project_s_dependencies_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own_encoder.py").write_text("def make(): ...")
    Path("pyproject.toml").write_text(
        '[project]\ndependencies = ["hierfl[onnx, photos]>=0.2", "hierfl-tools", "scipy"]'
    )
    needs = find_requirements(load_config(None, ["data.encoder=own_encoder:make"]))
    assert (needs.extras, needs.encoder) == (("onnx", "photos"), None)
    assert needs.code.requirements == ("hierfl-tools", "scipy")


def test_doctor_names_a_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        versions, "_get_installed_version", lambda name: None if name == "timm" else "99"
    )
    config = load_config(None, ["data.encoder=owner/net"])
    (found,) = versions.check_extras(config, ["device"])
    assert "needs timm" in found.text and "hierfl[pretrained]" in found.remedy
    assert not [*versions.check_extras(config, ["edge"])]
