"""`make release-check` runs rarely, so its list of extras is checked with every change."""

import tomllib

from tests.system.release import EXTRAS, ROOT


def test_the_release_check_installs_each_extra_for_users():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert EXTRAS.keys() == project["optional-dependencies"].keys() - {"dev", "docs"}
