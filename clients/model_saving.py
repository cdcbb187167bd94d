"""Saves the run's model on devices: from their own checkpoints, or else from an edge."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from hierfl.clients.adaptation import AdaptationWorker, complete_fetched_model
from hierfl.clients.device import TrainingDevice
from hierfl.clients.edge_access import EdgeAccess
from hierfl.config import Config
from hierfl.learning.inference import node_model
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.process.parallel import run_parallel
from hierfl.rounds.outcome import ModelKeeper, Outcome, decide_late_outcome

log = logging.getLogger(__name__)


class DeviceModelSaver:
    """Ends the run of each device of a process, after it has put the run's model into its folder.

    Args:
        config: the configuration.
        access: how the devices reach the edges that offer a missed model.
        state: the folder of the devices' checkpoints.
        folders: each device's model folder.
        keep: whether the devices save the model, and fetch one that they have missed. With `adapt`,
            they save a model that they hold in any case.
    """

    def __init__(
        self,
        config: Config,
        access: EdgeAccess,
        state: Path,
        folders: Mapping[str, Path],
        keep: bool,
    ) -> None:
        self._config = config
        self._access = access
        self._state_folder = state
        self._folders = folders
        self._keeps_model = keep
        self._saving_lock = threading.Lock()  # one device saves at a time
        self._adaptation = AdaptationWorker()
        self._devices: dict[str, TrainingDevice] = {}
        self._trainers: dict[str, DeviceTrainer] = {}
        self._unconcluded: dict[str, Outcome] = {}  # devices that must ask an edge for the model

    def add_device(self, name: str, device: TrainingDevice, trainer: DeviceTrainer) -> None:
        """Register a device that takes part in the run."""
        self._devices[name] = device
        self._trainers[name] = trainer
        self._adaptation.add_device(device, trainer, self._folders[name])

    def add_late_device(self, name: str) -> None:
        """Note a device that no edge has admitted before the end of the run.

        If devices keep the model, `fetch_missed_models` later concludes this device's run.
        """
        if self._keeps_model:
            self._unconcluded[name] = decide_late_outcome(self._config, self._state_folder, name)

    def finish_device(self, name: str, best: int) -> None:
        """Save the run's model if a device holds it, or else leave it to `fetch_missed_models`.

        Args:
            name: a registered device whose run is over.
            best: see `TrainingDevice.find_outcome`.
        """
        device = self._devices[name]
        is_saved = self._adaptation.finish_device(device, best)
        if not self._keeps_model:
            # The edges of `hierfl run` end with the run, so no node offers a missed model.
            has_failed_to_adapt = self._config.adapt is not None and not is_saved
            if has_failed_to_adapt and device.find_outcome(best) is Outcome.MISSED:
                log.warning("%s has missed the run's model, and so could not adapt it", name)
            device.finish_run()
        elif not device.run_id:
            self.add_late_device(name)
        elif (outcome := device.find_outcome(best)) is Outcome.MISSED:
            self._unconcluded[name] = outcome  # waiting here would block the other devices
        else:
            self._conclude_run(name, outcome, is_saved)

    def stop_adaptation(self) -> None:
        """Stop the thread in which devices adapt the model, after its current step."""
        self._adaptation.close()

    def fetch_missed_models(self) -> None:
        """Ask the edges for the models that devices lack; see `ModelKeeper.conclude_run`."""
        # In parallel, because an edge offers the model only for a short time.
        run_parallel(
            [
                partial(self._conclude_run, name, outcome)
                for name, outcome in self._unconcluded.items()
            ]
        )

    def _conclude_run(self, name: str, outcome: Outcome, is_saved: bool = False) -> None:
        """Give a device the run's model, and only then mark the device's run as finished."""
        folder = self._folders[name]
        device = self._devices.get(name)

        def make_own(fetched: Path) -> None:
            with self._saving_lock:
                complete_fetched_model(self._config, name, folder, fetched)

        def save_held() -> None:
            if device is not None and not is_saved:
                with self._saving_lock:
                    _save_held_model(device, self._trainers[name], folder)

        edges = self._access.list_edge_options(name)
        ModelKeeper(self._config, folder, make_own).conclude_run(outcome, edges, save_held)
        if device is not None:
            device.finish_run()


def save_device_model(
    device: TrainingDevice, trainer: DeviceTrainer, folder: Path, best: int
) -> bool:
    """Conclude the run of a device without a link; return False if it lacks the final model.

    Args:
        device: the device, after the run.
        trainer: the device's trainer.
        folder: the model folder.
        best: see `TrainingDevice.find_outcome`.
    """
    outcome = device.find_outcome(best)
    save_held = partial(_save_held_model, device, trainer, folder)
    ModelKeeper(device.config, folder).conclude_run(outcome, [], save_held)
    return outcome is not Outcome.MISSED


def _save_held_model(device: TrainingDevice, trainer: DeviceTrainer, folder: Path) -> None:
    if rounds := device.restore_best_base():
        node_model.save_device_model(folder, device.config, trainer, rounds)
        log.info("the model after round %d: %s", rounds, folder)
