"""hierfl without PyTorch, and the compose file of examples/flower-scripts, which relies on that."""

import tomllib

import pytest
from packaging.requirements import Requirement

from hierfl.cli.main import TORCH_PACKAGES
from tests.support.flower.example_scripts import (
    ROOT,
    check_compose_commands,
    finish,
    start_without_torch,
)


def test_the_requirements_are_the_dependencies_except_pytorch():
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    expected = [
        dependency
        for dependency in dependencies
        if Requirement(dependency).name not in TORCH_PACKAGES
    ]
    lines = (ROOT / "requirements-no-torch.txt").read_text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == expected
    assert len(expected) == len(dependencies) - len(TORCH_PACKAGES)


@pytest.mark.medium
def test_a_command_that_needs_pytorch_says_how_to_install_it(tmp_path):
    with start_without_torch("hierfl list models", tmp_path) as process:
        output = finish(process, 1)
    assert output.startswith("error: this command needs PyTorch"), output
    assert "pip install torch torchvision" in output


@pytest.mark.system
@pytest.mark.slow
def test_the_commands_of_the_compose_file_train_without_pytorch(tmp_path):
    check_compose_commands(tmp_path / "example")
