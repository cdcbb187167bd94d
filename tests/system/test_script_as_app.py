"""The manual's recipe that wraps the scripts of examples/flower-scripts into an app."""

import re

import pytest

from tests.support.flower.example_scripts import EXAMPLE, ROOT, compute_plain_loss
from tests.support.nodes.harness import hierfl, metrics


@pytest.mark.parametrize(("language", "file"), [("python", "app.py"), ("toml", "pyproject.toml")])
def test_the_page_shows_the_files_of_the_example(language, file):
    page = (ROOT / "docs/flower/flower-scripts.md").read_text()
    recipe = page.partition("## From scripts to an app")[2]
    block = re.search(rf"```{language}\n(.*?)```", recipe, re.DOTALL)[1]
    assert (EXAMPLE / file).read_text().endswith(block)


@pytest.mark.system
@pytest.mark.slow
def test_the_app_reaches_the_loss_of_a_plain_loop(tmp_path):
    out = tmp_path / "run"
    done = hierfl("flower", "run", str(EXAMPLE), "--nodes", "4", "--edges", "2", "--out", str(out))
    assert done.returncode == 0, done.stderr
    assert metrics(out)[-1]["loss"] == pytest.approx(compute_plain_loss(), rel=1e-3)
