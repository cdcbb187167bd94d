"""Gives all trials of a command the same code, and warns of finished trials that had other code."""

from __future__ import annotations

import os
import secrets
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from hierfl.code_copy import CODE_COPY_VARIABLE, freeze_user_code
from hierfl.config import Config
from hierfl.errors import ConfigError
from hierfl.file_names import RunFiles
from hierfl.process import slurm
from hierfl.process.replace_file import replace_file
from hierfl.quoting import escape_unprintable
from hierfl.runs.code_record import (
    describe_code_change,
    format_file_names,
    hash_user_sources,
    read_code_record,
)
from hierfl.runs.folder import report_write_errors
from hierfl.shipping.code_bundle import SETTINGS_SUFFIXES
from hierfl.shipping.file_routes import FileReason
from hierfl.shipping.file_rules import FileRules
from hierfl.shipping.folder_entry import FolderEntry
from hierfl.shipping.project_files import list_code_files, list_project_files


@contextmanager
def share_code_copy(pending: Mapping[Path, Config]) -> Iterator[dict[str, str]]:
    """Copy the code of some runs, by folder; yield the variables that make a process use the copy.

    The copy lies beside the runs, where all machines of a Slurm job can read it. A job that is
    requeued goes on with the copy of its first start.
    """
    job_id = slurm.get_job_id()
    command = zlib.crc32(os.fsencode(" ".join(sys.argv)))
    owner = f"{job_id}-{command:08x}" if job_id else secrets.token_hex(4)
    file = next(iter(pending), Path()).absolute().parent / f".code-{owner}.json"
    with freeze_user_code() as copy:
        if slurm.is_requeued() and file.exists():
            copy.load(file)
        hashes = [*map(hash_user_sources, pending.values())]  # reads each file into the copy
        if not any(hashes):
            yield {}
            return
        with report_write_errors(file.parent):
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, copy.serialize(), mode=0o600)
        may_be_requeued = bool(job_id)
        try:
            yield {CODE_COPY_VARIABLE: str(file)}
            may_be_requeued = False
        finally:
            if not may_be_requeued:
                with suppress(OSError):
                    file.unlink()


@contextmanager
def warn_of_saved_files(configs: Iterable[Config]) -> Iterator[None]:
    """After the block, name the project's files that are not code and were saved during it.

    On this machine the user's code opens these files itself, so no copy can stand in for them.
    """
    files: dict[str, Path] = {}
    listed = set()
    for config in configs:
        with suppress(ConfigError, OSError):  # the trial reports such an error if it matters
            rules = FileRules.from_config(config)
            if rules.key in listed:
                continue
            listed.add(rules.key)
            code = list_code_files(rules)
            files |= {path: code.root / path for path in (*code.other_paths, *code.left_out)}
            for file in (
                _iter_loose_settings(rules, FolderEntry(code.root)) if rules.modules else ()
            ):
                files[file.relative_to(code.root).as_posix()] = file
    times = {path: _read_save_time(file) for path, file in files.items()}
    yield
    if saved := [path for path, file in files.items() if _read_save_time(file) != times[path]]:
        print(
            f"warning: {escape_unprintable(format_file_names(saved))} changed during these runs; "
            "if your code reads such a file, repeat them with another --out",
            file=sys.stderr,
        )


def _iter_loose_settings(rules: FileRules, folder: FolderEntry) -> Iterator[Path]:
    """Yield the files of settings beside the modules, and one folder down, as in `configs`.

    These files are sent to other machines only if `include_files` names them, but a run on this
    machine can read them.
    """
    for entry in folder.iter_children():
        with suppress(OSError):
            if entry.is_file and entry.path.suffix in SETTINGS_SUFFIXES:
                route = rules.route(entry)
                if not route.stays or route.reason in (FileReason.NOT_NAMED, FileReason.IGNORED):
                    yield entry.path
            elif (
                entry.is_folder and not folder.parent and not rules.route(entry, as_data=True).stays
            ):
                yield from _iter_loose_settings(rules, entry)


def _read_save_time(file: Path) -> int | None:
    try:
        return file.stat().st_mtime_ns
    except OSError:
        return None


def warn_of_changed_code(finished: Mapping[Path, Config]) -> None:
    """Name the finished runs, given by folder, whose code differs from the present code."""
    runs: dict[str, list[str]] = {}
    for folder, config in finished.items():
        if files := describe_code_change(config, folder) or _describe_newer_files(config, folder):
            runs.setdefault(files, []).append(folder.name)
    for files, names in runs.items():
        print(
            f"warning: {files} changed after some runs had finished, which are not repeated: "
            f"{format_file_names(names)}; to repeat them, move them away or use another --out",
            file=sys.stderr,
        )


def list_user_source_files(config: Config) -> set[Path]:
    """Return the Python files of `list_project_files`; none if a module is missing or faulty."""
    try:
        code = list_project_files(config)
    except ConfigError:
        return set()
    return {code.root / path for path in code.paths if path.endswith(".py")}


def _describe_newer_files(config: Config, folder: Path) -> str:
    """Return the files that were saved after the end of a run that has no record of its code."""
    if read_code_record(folder) is not None:
        return ""
    end = (folder / RunFiles.SUMMARY).stat().st_mtime_ns
    files = list_user_source_files(config)
    return format_file_names(
        sorted(str(file) for file in files if (_read_save_time(file) or 0) > end)
    )
