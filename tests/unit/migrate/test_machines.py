"""The marks by which hierfl's own paths are found on a machine without a record."""

from __future__ import annotations

import pytest

from hierfl.deploy.ssh.host_listing import ListedPath
from hierfl.migrate.machines import (
    find_node_user,
    get_installing_release,
    is_deployed_run,
    list_unpacked_files,
    parse_run_folder_name,
    select_made_folders,
)

LISTING = {
    "/etc/hierfl": ListedPath("d", 0o755, "root", "root", 5),
    "/etc/hierfl/topology.yaml": ListedPath("f", 0o644, "root", "root", 0),
    "/etc/hierfl/notes.txt": ListedPath("f", 0o644, "root", "root", 5),
    "/etc/hierfl/mine": ListedPath("d", 0o755, "pi", "pi", 0),
    "/etc/hierfl/link": ListedPath("l", 0o755, "root", "root", 0),
    "/etc/hierfl-other/topology.yaml": ListedPath("f", 0o644, "root", "root", 0),
}


@pytest.mark.parametrize(
    ("folder", "name", "topology_folder", "is_deployed"),
    [
        ("site-0123abcd.earlier-2", "site", "/etc/hierfl", True),
        ("site", "site", "/etc/hierfl", True),
        ("site-20260101", "site-20260101", "/etc/hierfl", True),
        ("site-0123abcd", "site", "/home/pi", False),
        ("site-backup", "site", "/etc/hierfl", False),
    ],
)
def test_a_deployed_run_is_told_from_others(folder, name, topology_folder, is_deployed) -> None:
    config = {"name": name, "folder": topology_folder}
    assert is_deployed_run(parse_run_folder_name(folder), config, "/etc/hierfl") == is_deployed


def test_the_owners_files_and_folders_bear_no_mark() -> None:
    assert list_unpacked_files(LISTING, "/etc/hierfl") == ["/etc/hierfl/topology.yaml"]
    assert select_made_folders(LISTING, [*LISTING, "/missing"]) == ["/etc/hierfl"]


def test_only_a_state_folder_that_was_set_up_names_the_nodes_user() -> None:
    assert find_node_user(ListedPath("d", 0o750, "hierfl", "root", 5)) == "hierfl"
    assert find_node_user(ListedPath("d", 0o750, "pi", "pi", 5)) == find_node_user(None) == ""


def test_a_topology_without_a_release_is_of_the_first() -> None:
    assert get_installing_release({"name": "site"}) == "0.1.0"
    assert get_installing_release({"format": 2, "release": "0.12.0"}) == "0.12.0"
