"""The file by which a Slurm job marks its run folder."""

from __future__ import annotations

import pytest

from hierfl.migrate.job_markers import migrate_job_marker


@pytest.mark.parametrize("content", [b"17\n", b"17 " + b"0123abcd" * 8 + b"\n"])
def test_each_marker_gives_the_jobs_id(content) -> None:
    assert migrate_job_marker(content).strip() == b"17"
