"""Makes a Raspberry Pi keep its journal on the card, so that logs outlast a power cut."""

from __future__ import annotations

from hierfl.deploy.ssh.scripts import build_script_call

PI_VOLATILE_FILE = "/usr/lib/systemd/journald.conf.d/40-rpi-volatile-storage.conf"
"""With this file, Raspberry Pi OS 13 keeps the journal in memory."""

SETTINGS_FILE = "/etc/systemd/journald.conf.d/50-hierfl.conf"
"""hierfl's settings for the journal.

Files with later names win, so this file overrides the system's default, but not a choice in
raspi-config.
"""

MAX_JOURNAL_MIB = 64


def build_journal_script(keeps: bool) -> str:
    """Return a shell script that installs the settings, or removes them."""
    return build_script_call("set_journal.sh", SETTINGS_FILE, MAX_JOURNAL_MIB if keeps else 0)
