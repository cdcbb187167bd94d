"""The advice for a run with `privacy` that has no metric."""

from __future__ import annotations

from hierfl.config import Config
from hierfl.config.features import TASKS_WITH_NOISY_METRICS


def explain_missing_metric(config: Config) -> str:
    """Return why a run with `privacy` has no metric, and how to get one."""
    privacy = config.privacy
    assert privacy is not None
    remedy = "set data.validation: 0.1"
    if config.overlap.rounds or (config.is_noisy and config.task not in TASKS_WITH_NOISY_METRICS):
        remedy = ""
    elif config.is_noisy and privacy.metrics_noise is None:
        remedy += " and evaluate.at: devices, without privacy.noise_multiplier"
    elif config.data.validation:
        remedy = "let at least three devices of an edge hold out samples, and stay to the end"
    at_cloud = "put test data into the cloud's data.root"
    return f"this run has no metric: for one, {' or '.join(filter(None, [remedy, at_cloud]))}"
