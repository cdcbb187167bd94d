"""A stored model whose task overrides a renamed method is refused, and never answers otherwise."""

import json
import shutil
from pathlib import Path

import pytest

from hierfl import Classification, Regression, load_model
from hierfl.errors import IncompatibleReleaseError
from hierfl.migrate.task_code import refuse_renamed_overrides

STORED = Path(__file__).parents[2] / "released/5af5381/02-stored-models/meter"

TASK = """
from hierfl.learning.saved import load_model
from hierfl.learning.tasks import Regression

class Mine(Regression):
    def %s(self, device):
        return super()._get_target_scale(device)
"""


def copy_model(folder, module, method):
    shutil.copytree(STORED, folder, dirs_exist_ok=True)
    (folder / f"{module}.py").write_text(TASK % method)
    description = json.loads((folder / "model.json").read_text())
    (folder / "model.json").write_text(json.dumps(description | {"task": f"{module}:Mine"}))


def test_an_override_under_the_old_name_is_refused_with_the_new_one(tmp_path):
    copy_model(tmp_path, "stale_task", "_unit")
    with pytest.raises(IncompatibleReleaseError, match=r"0\.2\.0 that overrides _unit") as caught:
        load_model(tmp_path)
    assert "_get_target_scale in stale_task.py" in caught.value.hint


def test_a_mended_task_opens_with_its_old_imports(tmp_path):
    copy_model(tmp_path, "mended_task", "_get_target_scale")
    assert type(load_model(tmp_path).task).__name__ == "Mine"


def test_the_name_is_the_users_own_in_later_code_and_in_other_tasks():
    refuse_renamed_overrides(type("Mine", (Regression,), {"_unit": "kg"}), "0.3.0", "model")
    refuse_renamed_overrides(type("Mine", (Classification,), {"_unit": "kg"}), "0.2.0", "model")
