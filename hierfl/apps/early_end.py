"""Leaves the run folder of a Flower app so that a resume works, if the run ends early.

A resume gives the ServerApp its saved replies again. If these replies have made the run fail, it
would fail again, even after the owner has corrected the nodes. So such replies are dropped.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hierfl.apps.final_model import ModelNotFinite
from hierfl.apps.journal import ReplyJournal
from hierfl.apps.journal_files import count_saved_rounds
from hierfl.apps.rounds import AppRoundTracker
from hierfl.apps.shared_grid import FlowerAppGrid
from hierfl.errors import HierflError, TrainingFailed
from hierfl.file_names import RunFiles

REPLAYED_FAILURE_HINT = (
    "The ServerApp has got only saved replies. If these are wrong, a correction of the nodes does\n"
    "not change them, and needs a new run."
)


class ServerAppFailed(TrainingFailed):
    """The user's ServerApp has raised an exception, which is the `__cause__` of this error."""


@contextmanager
def close_rounds_for_resume(
    out: Path, grid: FlowerAppGrid, journal: ReplyJournal, rounds: AppRoundTracker
) -> Iterator[None]:
    """Close the rounds after a block that runs the ServerApp, however that block ends.

    Args:
        out: the run folder.
        grid: the link to the cloud's children.
        journal: the saved replies.
        rounds: writes the metrics.
    """
    try:
        yield
    except BaseException as error:
        journal.close()
        with suppress(HierflError):  # of a full disk; the first error says why the run has ended
            # What is left in the journal of an interrupted replay has not been judged.
            if not journal.remaining_exchanges:
                _drop_failed_replies(error, grid, journal, rounds)
            rounds.close(count_saved_rounds(out / RunFiles.APP_JOURNAL))
        raise
    rounds.close()


def _drop_failed_replies(
    error: BaseException, grid: FlowerAppGrid, journal: ReplyJournal, rounds: AppRoundTracker
) -> None:
    errors = grid.node_errors
    if errors.has_only_errors or errors.has_only_failed_to_train:
        journal.rewind(1 if errors.has_only_errors else grid.first_training_number)
        rounds.drop_all_rounds()
    elif isinstance(error, ModelNotFinite):
        journal.rewind(max(error.exchange_number, 1))
    elif isinstance(error, ServerAppFailed):
        if isinstance(error.__cause__, OSError) or journal.is_disk_full:
            return
        if number := _find_suspect_exchange(grid):
            journal.rewind(number)
        elif journal.recalled and not grid.last_saved_number:
            # Dropping a round at each attempt would punish the owner for a bug of the ServerApp.
            error.hint = REPLAYED_FAILURE_HINT


def _find_suspect_exchange(grid: FlowerAppGrid) -> int:
    """Return the journal's number of the exchange that may have made the ServerApp fail.

    Only exchanges that this process has saved count. The result is 0 if no exchange is suspect.
    """
    interceptor = grid.strategy_interceptor
    assert interceptor is not None
    if grid.last_training_number and interceptor.final_model.is_unusable:
        return grid.last_training_number
    if grid.node_errors.last_errors or not interceptor.has_aggregated_replies:
        return grid.last_saved_number
    return 0
