"""What compose files of earlier releases tell their containers."""

from __future__ import annotations

from hierfl.deploy.containers.packages import install_packages
from hierfl.migrate.compose_files import migrate_setting_hashes

SOUND_HASH = "1b0344"
"""The hash of the packages in a compose file of 0.12.0 for sound."""


def test_only_the_extra_for_sound_leaves_the_hashes() -> None:
    stored = {"name": "0123ab", "packages": SOUND_HASH}
    assert migrate_setting_hashes(stored, []) == {"name": "0123ab"}
    assert migrate_setting_hashes(stored, ["privacy"]) == stored


def test_the_extra_for_sound_installs_nothing(tmp_path) -> None:
    install_packages(tmp_path, ["hierfl[sound]"], ["hierfl[sound]"])
    assert [path.name for path in tmp_path.iterdir()] == ["installed.txt"]
