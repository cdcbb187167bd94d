"""Decides what an edge tells its parent about single devices; see `hierfl.protocol.turnout`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from hierfl.config import Config
from hierfl.protocol.turnout import (
    DeviceTurnout,
    encode_samples,
    encode_turnouts,
    estimate_samples,
    reports_turnout,
)

MAX_EQUAL_RATIO = 1.1
"""Devices count as equally large if none has more than this multiple of another's samples."""


class DeviceShares:
    """Encodes the devices' shares of the ballots and of the data, as far as the parent may know."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._samples: dict[str, int] = {}  # also of the devices that are late at present

    def add_samples(self, samples: Mapping[str, int]) -> None:
        """Note the numbers of samples that devices have reported, by name."""
        self._samples |= samples

    def encode_samples(self, is_final: bool) -> str:
        """Return `BaseAck.device_samples` for a base; `is_final`: it is the run's last model."""
        config = self._config
        samples = self._samples
        if config.privacy is not None or not samples:
            return ""
        if reports_turnout(config):
            return encode_samples(estimate_samples(samples))
        # Only the advice on batch sizes needs the shares now, which justifies no disclosure. So
        # they are sent only if the parent could work them out: from the topology, or as equal ones.
        if not is_final:
            return ""
        if not config.data.is_own:
            return encode_samples(estimate_samples(samples))
        if max(samples.values()) > MAX_EQUAL_RATIO * min(samples.values()):
            return ""
        return encode_samples(dict.fromkeys(samples, sum(samples.values()) // len(samples)))

    def encode_turnout(
        self,
        ballots: Mapping[str, int],
        made_up_steps: Mapping[str, float],
        steps: int,
        resting: Iterable[str],
    ) -> str:
        """Return `Report.turnout` of a round.

        Args:
            ballots: the number of ballots that have counted, by name of the device.
            made_up_steps: the further steps for which these ballots have stood, by name.
            steps: the number of the round's steps.
            resting: the devices at this edge that were not sampled for the round.
        """
        if not reports_turnout(self._config):
            return ""
        turnouts = dict.fromkeys(resting, DeviceTurnout(0, 0, 1))
        for name, count in ballots.items():
            made_up = made_up_steps.get(name, 0) / steps
            turnouts[name] = DeviceTurnout(count, min(1, count / steps), 0, made_up)
        return encode_turnouts(turnouts)
