"""Reports whether a restarted Flower app resumes where it stopped, or repeats rounds."""

from __future__ import annotations

import threading
from collections.abc import Callable

from hierfl.deploy.flower_app.journal import ReplyJournal
from hierfl.deploy.flower_app.rounds import AppRoundTracker


class ResumeNotice:
    """Prints one line about how far a restarted ServerApp could be replayed from saved replies.

    That is known only when the ServerApp needs its first new reply, or ends.

    Args:
        journal: the saved replies, of which none has been recalled yet.
        rounds: the rounds of the ServerApp.
        say: receives the line.
    """

    def __init__(
        self, journal: ReplyJournal, rounds: AppRoundTracker, say: Callable[[str], None]
    ) -> None:
        self._journal = journal
        self._rounds = rounds
        self._say = say
        self._saved_exchanges = journal.remaining_exchanges
        self._is_due = bool(self._saved_exchanges or rounds.earlier_rounds)
        self._lock = threading.Lock()  # Flower's older ServerApps have a thread per node

    def announce(self) -> None:
        """Print how far the run was replayed; only on the first call, and not for a new run."""
        with self._lock:
            if self._is_due:
                self._is_due = False
                self._say(self._conclude_replay())

    def _conclude_replay(self) -> str:
        """Keep the results of rounds that are to be repeated; return the line for the user."""
        recalled = self._journal.recalled + self._journal.skipped
        current_round = max(1, self._rounds.current_round)
        if recalled < self._saved_exchanges:
            reason = (
                "its saved replies are damaged, or the ServerApp sends other messages than before"
            )
        elif not recalled or current_round < self._rounds.earlier_rounds:
            reason = "the replies from there on were not saved"
        else:
            return f"the run continues at round {current_round}"
        if earlier := self._journal.keep_former_run():
            reason += f". The former metrics and replies are kept in {earlier}"
        return f"warning: the run starts again at round {current_round}: {reason}"
