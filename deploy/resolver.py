"""Runs uv, which Flower depends on, to find versions that suit both hierfl and the user's code."""

from __future__ import annotations

import ast
import os
import re
import sys
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hierfl.errors import RunFailed
from hierfl.process.commands import run_command
from hierfl.quoting import escape_unprintable
from hierfl.redaction import hide_url_passwords

MAX_REASON_LENGTH = 1200
"""How many characters of uv's explanation fit on a screen."""

CONFLICT_REMEDY = "Loosen or remove that requirement in `dependencies` of your pyproject.toml."

_UV_VARIABLE_BY_PIP_SETTING = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "proxy": "ALL_PROXY",
}
_INDEX_VARIABLES = {
    "UV_DEFAULT_INDEX",
    "UV_EXTRA_INDEX_URL",
    "UV_FIND_LINKS",
    "UV_INDEX",
    "UV_INDEX_URL",
}
_UNKNOWN_PACKAGE_PATTERN = re.compile("was not found in|there is no version of|network is disabled")


class ResolutionError(RunFailed):
    """uv has failed, for example because it cannot reach the index, or finds no such package."""


class RequirementConflict(ResolutionError):
    """The index has all packages, but no versions of them satisfy all requirements."""


class PackageResolver:
    """Runs `uv pip` with the indexes that pip is configured for, which uv itself ignores."""

    def __init__(self) -> None:
        settings = _read_pip_settings()
        if "find-links" in settings:
            settings["find-links"] = ",".join(settings["find-links"].split())
        # Variables, not options: the address of an index may contain a password.
        self._environment = {
            "UV_INDEX_STRATEGY": "unsafe-best-match",  # as pip: all indexes are searched
            "UV_SYSTEM_CERTS": "1",
            **{
                variable: " ".join(settings[key].splitlines()).strip()
                for key, variable in _UV_VARIABLE_BY_PIP_SETTING.items()
                if settings.get(key)
            },
            **os.environ,
            "UV_NO_WRAP": "1",
        }
        self._options = ["--python", sys.executable, "--color", "never", "--no-progress"]
        if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
            self._options.append("--no-index")

    @property
    def has_own_index(self) -> bool:
        """Whether this machine is configured to take packages from elsewhere than PyPI."""
        return bool(_INDEX_VARIABLES & self._environment.keys()) or "--no-index" in self._options

    def run_uv(self, arguments: Sequence[str], requirements: Sequence[str], folder: Path) -> str:
        """Run `uv pip ARGUMENTS` in a folder, with the requirements as input; return its messages.

        Raises:
            ResolutionError: with uv's explanation, if it fails.
        """
        command = [sys.executable, "-m", "uv", "pip", *arguments, *self._options]
        result = run_command(command, "\n".join(requirements), env=self._environment, cwd=folder)
        if result.returncode == 0:
            return result.stderr
        text = " ".join(hide_url_passwords(result.stderr).split())
        _, is_unsolvable, proof = text.partition("No solution found when resolving dependencies")
        reason = _format_reason(proof.removeprefix(" cause:") or text.split("error: ", 1)[-1])
        if is_unsolvable and not _UNKNOWN_PACKAGE_PATTERN.search(proof):
            raise RequirementConflict(reason)
        raise ResolutionError(reason)


def format_pins(versions: Mapping[str, str]) -> list[str]:
    """Return `NAME==VERSION` for each package."""
    return [f"{name}=={version}" for name, version in sorted(versions.items())]


def _format_reason(text: str) -> str:
    """Return indented lines; a long proof keeps its ends, which name the requirements."""
    if len(text) > MAX_REASON_LENGTH:
        half = MAX_REASON_LENGTH // 2
        text = f"{text[:half]} ... {text[-half:]}"
    lines = textwrap.wrap(escape_unprintable(text.strip()), 96, break_on_hyphens=False)
    return "\n".join(f"  {line}" for line in lines)


def _read_pip_settings() -> dict[str, str]:
    """Return the settings of `pip install` on this machine by their names; {} without pip."""
    # An environment may lack pip although the Python that it was made from has it.
    for python in (sys.executable, f"{sys.base_prefix}/bin/python3"):
        with suppress(OSError):
            result = run_command([python, "-P", "-m", "pip", "config", "list"])
            if result.returncode == 0:
                return {
                    key: ast.literal_eval(value)
                    for section in ("global", "install", ":env:")  # later ones win
                    for key, value in re.findall(rf"(?m)^{section}\.([\w-]+)=(.*)$", result.stdout)
                }
    return {}
