"""The simulated time of a device's gradients, and of its waits for its host's other devices."""

from __future__ import annotations

from collections.abc import Sequence

from hierfl.algorithms.base import count_local_steps
from hierfl.clients.device import TrainingDevice
from hierfl.config.quantities import resolve_gradient_time_s
from hierfl.deploy.launcher.simulated_energy import BusyRecorder


class GradientTimer:
    """Times a device's gradients by `speeds`.

    The devices of a host compute one after the other and send their votes together. So for each of
    its gradients, a device waits for one gradient of every other device that takes part in the
    round.

    Args:
        device: the device.
        host: the timers of all devices of the device's host, including this timer; the sequence
            must be complete before the first round.
        record_busy: receives the periods in which the device itself computes.
    """

    def __init__(
        self, device: TrainingDevice, host: Sequence[GradientTimer], record_busy: BusyRecorder
    ) -> None:
        config = device.config
        self._device = device
        self._host = host
        self._record_busy = record_busy
        name = device.start.node
        batch_size = min(config.algorithm.batch_size_of(name), device.replica.trainer.examples)
        self._gradient_s = resolve_gradient_time_s(config.speeds, name, batch_size)
        self._local_steps = count_local_steps(device.algorithm, name)
        self._can_rest = config.algorithm.participation < 1 or bool(config.algorithm.selection)
        self._recorded_gradients = 0
        self._waited_gradients = 0
        self._waited_s = 0.0
        self._wait_round = 0
        self._wait_s = 0.0  # for one gradient in `_wait_round`

    def get_seconds(self) -> float:
        """Return the seconds that the device has computed so far, or waited for its host."""
        device = self._device
        gradients = device.replica.gradient_count
        # During a round's opening, not all devices know yet whether they take part. The wait for
        # its gradients is then added to the first step.
        knows_participants = device.round_state.voted > 0 or not self._can_rest
        if gradients > self._waited_gradients and knows_participants:
            self._waited_s += (gradients - self._waited_gradients) * self._find_wait_s()
            self._waited_gradients = gradients
        return gradients * self._gradient_s + self._waited_s

    def record_gradients(self, start: float) -> None:
        """Record the gradients since the last call as a busy period that begins at `start`."""
        gradients = self._device.replica.gradient_count
        self._record_busy(start, (gradients - self._recorded_gradients) * self._gradient_s)
        self._recorded_gradients = gradients

    def _find_wait_s(self) -> float:
        if self._wait_round != self._device.start.round:
            self._wait_round = self._device.start.round
            self._wait_s = sum(
                other._gradient_s * (other._local_steps / self._local_steps)
                for other in self._host
                if other is not self and not other._device.round_state.rests
            )
        return self._wait_s
