"""A model of an SD card for each Python process that has this folder in its PYTHONPATH.

A sync takes 10 ms, and the time to write the file's new bytes at `CARD_MB_S`. The syncs of a
process wait for each other, in whichever thread they run. Unsynced writes cost nothing.
"""

import os
import stat
import threading
import time

SYNC_S = 0.01
PAGE_BYTES = 4096

_card = threading.Lock()


def sync_to_card(descriptor: int) -> None:
    """Stand in for `os.fsync`; a log has a new page, and any other file is new as a whole."""
    facts = os.fstat(descriptor)
    size = facts.st_size if stat.S_ISREG(facts.st_mode) else 0
    if os.readlink(f"/proc/self/fd/{descriptor}").endswith(".jsonl"):
        size = PAGE_BYTES
    with _card:
        time.sleep(SYNC_S + size / 1e6 / float(os.environ["CARD_MB_S"]))


os.fsync = sync_to_card  # type: ignore[assignment]
os.fdatasync = sync_to_card  # type: ignore[assignment]
