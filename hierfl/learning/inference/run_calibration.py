"""Calibrates the alarms of a run's common model with the training data on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from hierfl.config import Config
from hierfl.errors import HierflError
from hierfl.learning.inference.alarm_calibration import AlarmCalibration, calibrate_alarms
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.node_data import load_node_data, prepare_samples, require_facts
from hierfl.learning.training.sample_log import join_logs, read_sample_log
from hierfl.learning.training.tasks import Task
from hierfl.runs.device_scaling import NO_THRESHOLD_WARNING

MAX_DEVICES = 10
"""The number of devices whose data are read, which bounds time and memory."""


def calibrate_from_local_data(
    config: Config, task: Task, model: FlatModel, devices: Sequence[str]
) -> AlarmCalibration:
    """Return one calibration for some devices; those without fitting data here are skipped."""
    false_alarms = config.evaluate.false_alarms
    facts = task.facts
    if not (false_alarms or config.data.dataset.csv or config.data.dataset.sound):
        return AlarmCalibration()
    trained = []
    held_out = []
    logs = []
    for name in devices[: MAX_DEVICES if config.data.is_own else 1]:
        with suppress(HierflError):
            loaded = load_node_data(config, name)
            if facts.difference(require_facts(loaded), "the run", name):
                continue
            if false_alarms:  # new samples get the scaling of all devices, so these need it too
                loaded = replace(loaded, facts=facts)
            trained.append(prepare_samples(config, loaded, loaded.require_train_samples(), facts))
            if log := read_sample_log(config, loaded, facts):
                logs.append(log)
            if loaded.test:
                held_out.append(prepare_samples(config, loaded, loaded.test, facts))
    if not trained:
        return AlarmCalibration(warning=NO_THRESHOLD_WARNING if false_alarms else "")
    alarms = calibrate_alarms(task, model, trained, held_out, false_alarms, join_logs(logs))
    warning = ""
    if false_alarms and config.data.is_own and len(config.tree.devices) > 1:
        warning = (
            "one threshold for all devices misses faults that look normal on another device; "
            "--name DEVICE (in Python, name=) takes a device's own"
        )
    elif false_alarms and len(trained[0]) != facts.examples:
        warning = (
            "the training files have changed since the run, and the threshold takes all their rows "
            "for normal; `hierfl export` to a folder keeps a threshold"
        )
    return replace(alarms, warning=". Also, ".join(filter(None, [warning, alarms.warning])))
