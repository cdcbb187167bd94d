"""What an edge counts and records of its run: traffic, faults, progress, and who voted when."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from hierfl.edge.voting import VotingRound
from hierfl.link.base_grid import BaseGrid
from hierfl.link.traffic import FaultCounts, TwoWayTraffic
from hierfl.rounds.coordinator import RoundCoordinator
from hierfl.runs.step_record import RoundRecord, StepVoters, compute_decision_crc
from hierfl.telemetry.progress import NodeProgress, StepDone


class ClusterAccount:
    """The counts of a cluster across restarts of its edge, and the records for `hierfl replay`.

    Args:
        grid: the link to the devices.
        send_progress: sends progress to the cloud.
        record_round: called with (run, record of the steps) after each round.
    """

    def __init__(
        self,
        grid: BaseGrid,
        send_progress: Callable[[NodeProgress], None],
        record_round: Callable[[str, RoundRecord], None],
    ) -> None:
        self._grid = grid
        self._send_progress = send_progress
        self._record_round = record_round
        self._begun_round: RoundRecord  # without steps
        # What the grid does not count: the counts of earlier processes, and abstentions.
        self._traffic = TwoWayTraffic.from_list([])
        self._faults = FaultCounts()

    def count_traffic(self) -> TwoWayTraffic:
        """Return the run's traffic so far, on the devices' links."""
        return self._traffic + self._grid.ledger.traffic()

    def count_faults(self) -> FaultCounts:
        """Return the run's faults so far, on the devices' links."""
        return self._faults + self._grid.faults()

    def resume_counts(self, traffic: TwoWayTraffic, faults: FaultCounts) -> None:
        """Go on from the counts of the edge's previous process."""
        self._traffic = traffic
        self._faults = faults

    def report_progress(self, round_: int, step: int, voters: int, rate: float) -> None:
        """Tell the cloud of a finished step; `rate` is in steps per second."""
        traffic = self.count_traffic()
        payload = traffic.up.payload + traffic.down.payload
        self._send_progress(StepDone(round_, step, rate, voters, payload))

    def begin_round(self, devices: RoundCoordinator, sampled: tuple[str, ...]) -> None:
        """Note which devices have a round's base; for `sampled`, see `RoundRecord`."""
        at_start = {1: StepVoters(get_claimed_examples(devices))}
        self._begun_round = RoundRecord(
            devices.round, devices.hash[:16], at_start, [], sampled=sampled
        )

    def record_skipped_round(self, run: str) -> None:
        """Record that the round which `begin_round` has noted had no steps."""
        self._record_round(run, self._begun_round)

    def record_finished_round(
        self, run: str, voting: VotingRound, devices: RoundCoordinator
    ) -> None:
        """Record the voters and decisions of the round that `begin_round` has noted."""
        self._faults += FaultCounts(abstained=voting.abstained)
        decisions = [compute_decision_crc(decision) for decision in voting.journal.decisions]
        record = replace(
            self._begun_round,
            voters_by_step=voting.electorates,
            decisions=decisions,
            late_ballots=voting.late_ballots,
            resets={
                devices.grid.names[node_id]: ack.reset_round
                for node_id, ack in devices.acks.items()
                if ack.reset_round
            },
        )
        self._record_round(run, record)


def get_claimed_examples(devices: RoundCoordinator) -> dict[str, int]:
    """Return the number of samples of each device that has the round's base, by name."""
    return {devices.grid.names[node_id]: ack.examples for node_id, ack in devices.acks.items()}
