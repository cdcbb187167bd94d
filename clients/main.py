"""The process of one or several devices.

Each device has its own stream, data, state and identity. Gradients are computed one after the
other: computing several at a time on one core would not be faster.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from hierfl.checkpoint.store import CheckpointStore
from hierfl.checkpoint.sync_rule import can_sync_in_background
from hierfl.clients.connections import DeviceConnections
from hierfl.clients.data_loading import TrainerLoader
from hierfl.clients.device import TrainingDevice
from hierfl.clients.edge_access import EdgeAccess
from hierfl.clients.model_saving import DeviceModelSaver
from hierfl.config import Config
from hierfl.config.digest import shared_config_values
from hierfl.errors import RunAlreadyFinished
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.planning.plan import RunPlan, make_plan
from hierfl.process.heap import freeze_heap
from hierfl.runs.old_runs import delete_old_records
from hierfl.runs.thread_record import keep_run_threads
from hierfl.units import format_count

log = logging.getLogger(__name__)


class DeviceProcess:
    """One run of the devices that share a process; if one device fails, all are stopped.

    `run` goes through the three phases `startup`, `serve` and `shutdown`. Use an instance once. The
    class takes the same arguments as the function `run` of this module.
    """

    def __init__(
        self,
        config: Config,
        names: Sequence[str],
        state: Path,
        *,
        token: str = "",
        patience: float | None = None,
        own_name: str | None = None,
        keep: bool = False,
    ) -> None:
        self._config = config
        self._state_folder = state
        folders = {name: state / f"{own_name or name}.model" for name in names}
        self._model_folders = folders
        self._access = EdgeAccess(config, folders, token, patience, own_name)
        self._loader = TrainerLoader(config, self._access, state, own_name)
        self._saver = DeviceModelSaver(config, self._access, state, folders, keep)
        self._resources = ExitStack()
        self._resources.callback(self._saver.stop_adaptation)
        self._connections: DeviceConnections

    def run(self) -> None:
        """Run all three phases; see the function `run` for the errors."""
        with self._resources:
            self.startup()
            self.serve()
            self.shutdown()

    def startup(self) -> None:
        """Load the data, describe it to the edges, and create the devices and their connections."""
        trainers = self._load_trainers()
        devices = {}
        for name, trainer in trainers.items():
            plan = make_plan(self._config, trainer.model.layout, trainer.model.buffer_layout.d)
            devices[name] = self._make_device(name, plan, trainer)
        # All devices train the same model, so the last device's plan is valid for each of them.
        self._connections = DeviceConnections(
            self._config,
            plan,
            self._access,
            devices,
            trainers,
            self._loader.save_trained_samples,
            self._model_folders,
        )
        freeze_heap()
        self._resources.enter_context(self._connections.cost_reporter)

    def serve(self) -> None:
        """Call `TrainingDevice.vote` for each step, and finish each device when its run is over."""
        self._connections.serve(on_end=self._saver.finish_device)

    def shutdown(self) -> None:
        """Stop reporting resource usage; fetch the final model for devices that have missed it."""
        self._resources.close()
        self._saver.fetch_missed_models()

    def _load_trainers(self) -> dict[str, DeviceTrainer]:
        """Return the trainers by device; if the run is already over, fetch its model and raise."""
        if self._config.is_noisy:
            self._loader.open_ledgers()
        try:
            return self._loader.load_trainers()
        except RunAlreadyFinished:
            for name in self._access.upstream:
                self._saver.add_late_device(name)
            self.shutdown()
            raise

    def _make_device(self, name: str, plan: RunPlan, trainer: DeviceTrainer) -> TrainingDevice:
        config = self._config
        store = CheckpointStore(
            self._state_folder,
            name,
            shared_config_values(config),
            can_sync_in_background(config, name),
        )
        ledger = self._loader.ledgers.get(name)
        even_examples = trainer.task.facts.even_examples
        device = TrainingDevice(name, config, plan, trainer, store, ledger, None, even_examples)
        device.on_new_run = partial(self._set_threads, name, trainer, trainer.model.threads)
        self._saver.add_device(name, device, trainer)
        return device

    def _set_threads(self, name: str, trainer: DeviceTrainer, chosen: int | None, run: str) -> None:
        """Use the thread count that a device has recorded for a run, or else the chosen count."""
        threads = keep_run_threads(self._state_folder, run, name, chosen)
        trainer.model.threads = threads
        if threads is not None:
            log.info("%s computes with %s", name, format_count(threads, "thread"))
            delete_old_records(self._config, self._state_folder, name)


def run(
    config: Config,
    names: Sequence[str],
    state: Path,
    *,
    token: str = "",
    patience: float | None = None,
    own_name: str | None = None,
    keep: bool = False,
) -> None:
    """Run one or several devices until the run is over; see `DeviceProcess`.

    If one device fails, all are stopped.

    Args:
        config: the federation's resolved configuration.
        names: the devices' names.
        state: the folder of the devices' checkpoints.
        token: the secret of the links to the edges; "": the links have none.
        patience: seconds without its edge after which a device exits; None: `round_timeout`.
        own_name: with `devices: any`, the name in the device's certificate.
        keep: whether each device saves the trained model, in the folder STATE/NAME.model.

    Raises:
        HierflError: for any expected error.
        NodeSkipsRun: with `repeat`, if no device has usable data for this run.
    """
    DeviceProcess(
        config, names, state, token=token, patience=patience, own_name=own_name, keep=keep
    ).run()
