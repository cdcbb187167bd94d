"""Migrates the file by which a Slurm job marks its run folder."""

from __future__ import annotations


def migrate_job_marker(content: bytes) -> bytes:
    """Return the job's id; releases up to 0.12.0 wrote a hash of the run's settings after it.

    >>> migrate_job_marker(b"7 0123abcd"), migrate_job_marker(b"7")
    (b'7', b'7')
    """
    return content.partition(b" ")[0]
