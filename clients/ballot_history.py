"""What a device remembers of its earlier ballots, beside the algorithm's state."""

from __future__ import annotations

from dataclasses import dataclass

from hierfl.checkpoint.state import Checkpoint, JsonValue


@dataclass(frozen=True)
class BallotHistory:
    """A summary of a device's ballots in a run; it is a part of the device's checkpoints.

    Attributes:
        round: the round of the last ballot or `Abstention`; 0: there was none.
        ballots: the number of ballots since the device's optimizer was new.
        loss: the loss of the last ballot that had one; None: no ballot had one.
    """

    round: int = 0
    ballots: int = 0
    loss: float | None = None

    def to_values(self) -> dict[str, JsonValue]:
        """Return the history as values of a checkpoint."""
        return {"ballot_round": self.round, "ballots": self.ballots, "ballot_loss": self.loss}

    @classmethod
    def from_checkpoint(cls, checkpoint: Checkpoint) -> BallotHistory:
        """Return the history in a checkpoint.

        Raises:
            CheckpointError: if a value is missing.
        """
        loss = None
        if checkpoint.values.get("ballot_loss") is not None:
            loss = checkpoint.get_value("ballot_loss", float)
        round_ = checkpoint.get_value("ballot_round", int)
        return cls(round_, checkpoint.get_value("ballots", int), loss)
