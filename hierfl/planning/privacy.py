"""Computes the noise for a privacy budget, and the spent part of the budget, with dp-accounting.

Both use Renyi differential privacy of the Poisson-subsampled Gaussian mechanism (Mironov, Talwar
and Zhang 2019, arXiv 1908.10530), for data sets that differ by one sample. The module
`hierfl.learning.training.private_trainer` satisfies the mechanism's assumptions: each sample is in
a minibatch independently, with the same probability, and an observer does not know which samples a
minibatch has.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path

from hierfl.algorithms.base import Algorithm
from hierfl.config import Config
from hierfl.config.dotted_keys import replace_config_values
from hierfl.config.sections import Privacy
from hierfl.errors import ConfigError, format_pip_command
from hierfl.protocol.privacy_history import PrivacyHistory
from hierfl.runs.privacy_records import PrivacyRecord, collect_run_records, sum_records

RENYI_ORDERS = (*range(2, 65), 80, 96, 128, 192, 256, 512, 1024)
"""The orders of Renyi divergences that are tried; they have a closed form, which is fast."""

NOISE_MULTIPLIER_STEP = 0.001
"""Noise multipliers are rounded up to a multiple of this, so that all machines compute the same."""


def resolve_privacy_noise(config: Config, algorithm_type: type[Algorithm] | None = None) -> Config:
    """Fill in the noise multiplier for differential privacy, and turn off the reporting of losses.

    Args:
        config: the configuration; without differential privacy it is returned unchanged.
        algorithm_type: not used; earlier releases pass it.

    Raises:
        ConfigError: if dp-accounting is not installed, or if no noise is sufficient.
    """
    if config.privacy is None or not config.privacy.is_noisy:
        return config
    steps = config.steps_after(config.algorithm.rounds)
    noise = config.privacy.noise_multiplier or find_min_noise_multiplier(config.privacy, steps)
    return replace_config_values(config, {"privacy.noise_multiplier": noise, "report_loss": False})


def find_min_noise_multiplier(privacy: Privacy, steps: int) -> float:
    """Return the smallest noise multiplier that keeps `steps` steps within the privacy budget.

    Raises:
        ConfigError: if dp-accounting is not installed, or no multiplier up to 10,000 is sufficient.
    """
    candidates = range(1, 10_000_001)
    budget = privacy.epsilon
    # The candidates are multiples of NOISE_MULTIPLIER_STEP. Epsilon falls as the noise grows, so
    # bisection finds the first candidate within the budget.
    first = bisect_left(
        candidates,
        True,
        key=lambda n: compute_spent_epsilon(privacy, n * NOISE_MULTIPLIER_STEP, steps) <= budget,
    )
    if first == len(candidates):
        raise ConfigError("privacy.epsilon", f"no noise is sufficient for {steps:,} steps")
    return round(candidates[first] * NOISE_MULTIPLIER_STEP, 3)


def compute_spent_epsilon(privacy: Privacy, noise: float, steps: int) -> float:
    """Return epsilon at `privacy.delta` after a number of steps; infinity if there is no bound.

    Raises:
        ConfigError: if dp-accounting is not installed.
    """
    return compute_total_epsilon({(privacy.sample_rate, noise): steps}, privacy.delta)


def compute_total_epsilon(history: PrivacyHistory, delta: float) -> float:
    """Return the epsilon at `delta` that all noisy steps in `history` spend; inf if unbounded.

    Raises:
        ConfigError: if dp-accounting is not installed.
    """
    try:
        from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, rdp
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "dp_accounting":
            raise
        raise ConfigError(
            "privacy",
            "dp-accounting, which computes the spent budget, is not installed",
            f"{format_pip_command('hierfl[privacy]')}\n"
            "Edges and devices do not need it if their configuration has the noise_multiplier\n"
            "that `hierfl validate` prints.",
        ) from None
    accountant = rdp.RdpAccountant(RENYI_ORDERS)  # for data sets that differ by one sample
    for (sample_rate, noise), steps in history.items():
        accountant.compose(PoissonSampledDpEvent(sample_rate, GaussianDpEvent(noise)), steps)
    return float(accountant.get_epsilon(delta))


def describe_exceeded_limit(
    privacy: Privacy, earlier: Sequence[PrivacyRecord], planned: PrivacyRecord
) -> str:
    """Return how planned gradients would exceed `privacy.total_epsilon`; "" if they would not.

    The text continues a sentence whose subject is the samples.
    """
    if privacy.total_epsilon is None:
        return ""
    total = compute_total_epsilon(sum_records([*earlier, planned]), privacy.delta)
    if total <= privacy.total_epsilon:
        return ""
    spent = compute_total_epsilon(sum_records(earlier), privacy.delta)
    return (
        f"have spent epsilon {spent:.4g} in earlier runs; with this run it would be {total:.4g}, "
        f"above the limit of {privacy.total_epsilon:g}"
    )


def check_total_budget(config: Config, earlier: Sequence[PrivacyRecord]) -> None:
    """Check that a whole run with noise, after earlier ones, keeps `privacy.total_epsilon`.

    Raises:
        ConfigError: if it does not.
    """
    assert config.privacy is not None
    planned = PrivacyRecord.from_config(config, config.steps_after(config.algorithm.rounds))
    if problem := describe_exceeded_limit(config.privacy, earlier, planned):
        raise ConfigError(
            "privacy.total_epsilon",
            f"the devices' samples {problem}",
            "Raise the limit, or lower privacy.epsilon so that the run spends less.",
        )


def check_new_run_budget(config: Config, out: Path | None) -> None:
    """Raise ConfigError if a new run, with earlier ones, would exceed `privacy.total_epsilon`.

    Nothing is checked if there is no such limit, or if the run has already begun in `out`.
    """
    has_limit = config.privacy is not None and config.privacy.total_epsilon is not None
    if has_limit and not (out is not None and (out / "config.yaml").exists()):
        check_total_budget(config, [*collect_run_records(config, out).values()])


def describe_total_budget(config: Config) -> list[str]:
    """Return lines on the privacy budget (epsilon) of a run plus earlier or repeated runs.

    Raises:
        ConfigError: see `check_total_budget`.
    """
    privacy = config.privacy
    assert privacy is not None
    earlier = [*collect_run_records(config, None).values()]
    check_total_budget(config, earlier)
    planned = PrivacyRecord.from_config(config, config.steps_after(config.algorithm.rounds))
    lines = []
    if earlier:
        total = compute_total_epsilon(sum_records([*earlier, planned]), privacy.delta)
        lines.append(f"privacy: epsilon {total:.4g} together with the runs behind start_from")
    if config.repeat is not None:
        total = compute_total_epsilon(sum_records([*earlier, *[planned] * 30]), privacy.delta)
        limit = privacy.total_epsilon
        lines.append(
            f"privacy: with repeat, runs add up, to epsilon {total:.4g} after 30 runs; "
            + (f"they end before {limit:g}" if limit else "privacy.total_epsilon sets a limit")
        )
    return lines


class PrivacyAccountant:
    """Computes how much of each device's differential privacy budget is spent after each round.

    Args:
        config: the resolved configuration, with a section `privacy`.

    Raises:
        ConfigError: if dp-accounting is not installed, or if the noise is too small for the budget.
    """

    def __init__(self, config: Config) -> None:
        assert config.privacy is not None and config.privacy.noise_multiplier is not None
        self.delta = config.privacy.delta
        self.noise_multiplier = config.privacy.noise_multiplier
        self._privacy = config.privacy
        self._steps_per_round = config.steps_after(1)
        final_epsilon = self.compute_epsilon_after(config.algorithm.rounds)
        if final_epsilon > config.privacy.epsilon:
            min_noise = find_min_noise_multiplier(
                config.privacy, config.algorithm.rounds * self._steps_per_round
            )
            raise ConfigError(
                "privacy.noise_multiplier",
                f"{self.noise_multiplier:g} is too small: "
                f"the run would have an epsilon of {final_epsilon:.4g}",
                f"Omit it, or set at least {min_noise:g}.",
            )

    def compute_epsilon_after(self, rounds: int) -> float:
        """Return epsilon after a number of rounds."""
        return compute_spent_epsilon(
            self._privacy, self.noise_multiplier, rounds * self._steps_per_round
        )

    def summarize_budget(self, rounds: int) -> dict[str, float]:
        """Return epsilon, delta and the noise multiplier after a number of rounds."""
        spent_budget = {"epsilon": self.compute_epsilon_after(rounds), "delta": self.delta}
        return {**spent_budget, "noise_multiplier": self.noise_multiplier}
