"""Makes a Raspberry Pi keep its journal on the card, so that logs outlast a power cut."""

from __future__ import annotations

from posixpath import dirname

PI_VOLATILE_FILE = "/usr/lib/systemd/journald.conf.d/40-rpi-volatile-storage.conf"
"""With this file, Raspberry Pi OS 13 keeps the journal in memory."""

SETTINGS_FILE = "/etc/systemd/journald.conf.d/50-hierfl.conf"
"""Later names win, so this overrides the system's default, but not a choice in raspi-config."""

MAX_JOURNAL_MIB = 64


def build_journal_check() -> str:
    """Return a shell command that prints `journal kept`, `journal volatile` or nothing."""
    return (
        f"if [ -e {SETTINGS_FILE} ]; then echo journal kept; "
        f"elif [ -e {PI_VOLATILE_FILE} ]; then echo journal volatile; fi"
    )


def build_journal_script(keeps: bool) -> str:
    """Return a shell script that installs the settings, or removes them."""
    restart = "systemctl restart systemd-journald.service"
    if not keeps:
        return f"rm {SETTINGS_FILE}\n{restart}"
    return f"""
mkdir -p {dirname(SETTINGS_FILE)}
printf '%s\\n' '[Journal]' Storage=persistent SystemMaxUse={MAX_JOURNAL_MIB}M > {SETTINGS_FILE}
{restart}
journalctl --flush
"""
