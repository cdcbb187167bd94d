"""code.json: which version of the user's code a run has used."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from hierfl.config import Config
from hierfl.config.digest import HASH_HEX_DIGITS
from hierfl.config.user_modules import hash_user_sources
from hierfl.file_names import RunFiles
from hierfl.process.replace_file import replace_file

MAX_NAMED_FILES = 3


@dataclass(frozen=True)
class CodeRecord:
    """A version of the user's code.

    Attributes:
        files: the hash of each file, by its path below the folder of the modules.
        changed_on_resume: the files that were different in earlier rounds of the run.
    """

    files: Mapping[str, str]
    changed_on_resume: Sequence[str] = ()

    @property
    def digest(self) -> str:
        """One hash of all files."""
        text = json.dumps(asdict(self), sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:HASH_HEX_DIGITS]

    def list_changed_files(self, other: CodeRecord) -> list[str]:
        """Return the files that both versions have, but not with the same content in all rounds."""
        others = {_get_module_path(name): one for name, one in other.files.items()}
        changed = {
            name
            for name, one in self.files.items()
            if others.get(_get_module_path(name), one) != one
        }
        return sorted({*changed, *self.changed_on_resume, *other.changed_on_resume})


def _get_module_path(file: str) -> str:
    """Return the same path for a module and for the package that it has become."""
    return file.replace("/__init__.py", ".py")


def read_code_record(folder: Path) -> CodeRecord | None:
    """Return a run's record; None for a run without the user's code, or of an earlier release."""
    try:
        stored = json.loads((folder / RunFiles.CODE).read_bytes())
        return CodeRecord(dict(stored["files"]), tuple(stored["changed_on_resume"]))
    except (OSError, ValueError, LookupError, TypeError):
        return None


def describe_code_change(config: Config, folder: Path) -> str:
    """Return the names of the files that differ from those of the run in `folder`, or ""."""
    stored = read_code_record(folder)
    if stored is None:
        return ""
    return format_file_names(stored.list_changed_files(CodeRecord(hash_user_sources(config))))


def record_code(config: Config, folder: Path, *, resumes: bool) -> list[str]:
    """Write a run's code.json; return a warning if the run resumes with other code.

    Raises:
        OSError: if the file cannot be written.
    """
    stored = read_code_record(folder)
    if resumes and stored is None:  # the code of the earlier rounds is unknown
        return []
    files = hash_user_sources(config)
    changed = stored.list_changed_files(CodeRecord(files)) if resumes and stored else []
    record = CodeRecord(files, tuple(changed))
    if files and record != stored:
        content = {"digest": record.digest, **asdict(record)}
        replace_file(folder / RunFiles.CODE, json.dumps(content, indent=2).encode())
    elif stored and not files and not resumes:
        (folder / RunFiles.CODE).unlink()
    if not changed:
        return []
    return [
        f"the code has changed since this run began ({format_file_names(changed)}), so its result "
        "comes from several versions; for one version, start a new run"
    ]


def format_file_names(names: Sequence[str]) -> str:
    """Return the first names of a list, and the number of the others.

    >>> format_file_names(["a.py", "b.py", "c.py", "d.py"])
    'a.py, b.py, c.py and 1 more'
    """
    others = len(names) - MAX_NAMED_FILES
    return ", ".join(names[:MAX_NAMED_FILES]) + (f" and {others} more" if others > 0 else "")
