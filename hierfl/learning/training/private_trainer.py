"""Computes gradients and metrics with differential privacy: limited by sample, and with noise."""

from __future__ import annotations

import hashlib
import math
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import override

import numpy as np
import torch

from hierfl.algorithms.noisy_sum import MAX_GRADIENT_NOISE_STDS
from hierfl.config.sections import Evaluate
from hierfl.errors import CheckpointError, ConfigError
from hierfl.learning.data.samples import SampleSet
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.models.state_snapshot import preserve_state, summarize_value
from hierfl.learning.runtime.compute_device import (
    get_widest_float_dtype,
    move_batch,
    seeded_gpu_rng,
)
from hierfl.learning.runtime.seeding import seeded_rng
from hierfl.learning.runtime.torch_settings import use_threads
from hierfl.learning.runtime.user_code import guard_user_code
from hierfl.learning.training.evaluation import iter_sample_metrics
from hierfl.learning.training.noisy_metrics import (
    find_metric_limits,
    make_noisy_evaluation,
    sum_limited_values,
)
from hierfl.learning.training.sample_gradients import choose_clipping
from hierfl.learning.training.tasks import Task
from hierfl.learning.training.trainer import DeviceTrainer
from hierfl.numerics.secret_noise import SECRET_BYTES, SecretNoiseGenerator, draw_secret
from hierfl.protocol.evaluation_sums import EvaluationSums

LAST_EVALUATION_SHARE = 0.5
"""The last of several evaluations, which users read, gets this share of the metrics' budget."""

_COUNT_BYTES = 8
_SHARE = struct.Struct("<d")
_KEY_BYTES = 16  # of `SecretNoiseGenerator.key`


@dataclass(frozen=True)
class GaussianMechanism:
    """The subsampled Gaussian mechanism of DP-SGD.

    Abadi et al. 2016 (arXiv 1607.00133), Algorithm 1, with n samples at the device:

        B contains each sample independently, with probability rate;   z ~ N(0, I_d)
        g = (sum_{i in B} g_i min(1, clip / |g_i|) + noise_multiplier clip z) / (rate n)

    With `secure-sum`, the K devices of a cluster can share the noise. Then g is in units of the
    deviation s of a device's noise, and limited to 2 before it; see `hierfl.algorithms.noisy_sum`:

        g = clip(sum_{i in B} ... / s) + z,   s = noise_multiplier clip / sqrt(K)

    Attributes:
        rate: the probability that a sample is in a minibatch.
        clip: the largest Euclidean norm of a sample's gradient, which is the sum's sensitivity.
        noise_multiplier: the standard deviation of the noise, in units of `clip`.
        max_gradients: the privacy budget in gradients. Any further gradient is NaN, or pure noise
            if other devices rely on this device's share of the noise.
        noise_sharing_devices: K, the minimum number of devices that share the noise; 0: each device
            adds all the noise.
        repeatable_gradients: how many of the latest gradients a restarted device can repeat without
            counting them again.
        metrics_noise: the noise multiplier of all evaluations together; 0: there are none.
        evaluations: the number of evaluations in the run, among which that budget is divided.
    """

    rate: float
    clip: float
    noise_multiplier: float
    max_gradients: int
    noise_sharing_devices: int = 0
    repeatable_gradients: int = 0
    metrics_noise: float = 0.0
    evaluations: int = 1


class PrivateTrainer(DeviceTrainer):
    """A trainer whose gradients are differentially private, by a `GaussianMechanism`.

    The signs of these gradients are the dp-sign of arXiv 2002.10940.

    The minibatch depends on a secret of the device (see `SecretNoiseGenerator`), on the step and on
    the weights; the noise also depends on the sum of the clipped gradients. If a step is repeated
    with the same weights, the gradient is the same, so it reveals nothing new. If one bit of the
    weights or of the sum differs, the noise is different and the gradient counts against the
    budget, so the difference of two gradients does not cancel the noise. Sums can differ on a GPU,
    which adds in any order.

    The model processes each sample separately, so that no layer can mix samples. The model's
    buffers must not store statistics of the data. No loss is returned. Evaluations get their noise
    in the same way; see `hierfl.learning.training.noisy_metrics`.

    Attributes:
        reserve_budget: called before a new gradient is released, with a name for the secret and
            the number of its gradients so far; returns whether the gradient is allowed.
        reserve_metrics: called before a new evaluation is released, with the name for the secret;
            returns whether the evaluation is allowed.
        is_out_of_budget: whether the last gradient was withheld, as the privacy budget is spent.
    """

    batch_norm_hint = (
        "With privacy, the model processes each sample separately, as GroupNorm and LayerNorm do."
    )

    def __init__(
        self, task: Task, model: FlatModel, samples: SampleSet, mechanism: GaussianMechanism
    ) -> None:
        super().__init__(task, model, samples, batch_size=1)
        self.mechanism = mechanism
        self.is_out_of_budget = False
        self.reserve_budget: Callable[[str, int], bool] = lambda secret_name, gradients: True
        self.reserve_metrics: Callable[[str], bool] = lambda secret_name: True
        # Not derived from the run's seed: anyone who knows the seed could subtract the noise.
        self._secret = draw_secret()
        self._computed_keys: set[bytes] = set()
        self._latest_keys: deque[bytes] = deque(maxlen=mechanism.repeatable_gradients)
        self._spent_gradients = 0
        self._spent_metrics_share = 0.0
        self._sum_clipped, self._pass_samples = choose_clipping(task, model, samples)

    @override
    def export_state(self) -> bytes:
        """Return the noise's secret, the count of released gradients, and the latest ones' keys.

        After an evaluation, the spent share of the metrics' budget follows.
        """
        count = self._spent_gradients.to_bytes(_COUNT_BYTES, "little")
        share = _SHARE.pack(self._spent_metrics_share) if self._spent_metrics_share else b""
        return b"".join([self._secret, count, *self._latest_keys, share])

    @override
    def restore_state(self, state: bytes) -> None:
        """Restore the result of `export_state`, unless it has the secret that is in use.

        Raises:
            CheckpointError: if the state belongs to another kind of trainer.
        """
        keys_at = SECRET_BYTES + _COUNT_BYTES
        share = 0.0
        if len(state) > keys_at and (len(state) - keys_at) % _KEY_BYTES == _SHARE.size:
            (share,) = _SHARE.unpack(state[-_SHARE.size :])
            state = state[: -_SHARE.size]
        if len(state) < keys_at or (len(state) - keys_at) % _KEY_BYTES:
            raise CheckpointError("the checkpoint belongs to a device without differential privacy")
        secret = state[:SECRET_BYTES]
        spent = int.from_bytes(state[SECRET_BYTES:keys_at], "little")
        # Going back to an earlier checkpoint of this process must not refund the spent budget.
        if secret != self._secret:
            self._secret = secret
            self._spent_gradients = spent
            self._spent_metrics_share = share
            keys = [state[at : at + _KEY_BYTES] for at in range(keys_at, len(state), _KEY_BYTES)]
            self._computed_keys = set(keys)
            self._latest_keys.clear()
            self._latest_keys.extend(keys)

    @override
    def compute_gradient(self, generator: np.random.Generator) -> float:
        """Write a clipped, noisy gradient to `model.gradient`; return 0, as the loss is private.

        Args:
            generator: the generator of the step.
        """
        context = generator.bytes(16), self.model.weights.data.cast("B")
        sampler = SecretNoiseGenerator(self._secret, context)
        mechanism = self.mechanism
        count = len(self.samples)
        chosen = np.flatnonzero(sampler.draw_uniform(count) < mechanism.rate)
        total = self._sum_clipped_gradients(chosen, sampler.draw_integer())
        exact_sum = total.as_subclass(torch.Tensor).cpu().numpy()
        noise = SecretNoiseGenerator(self._secret, (*context, exact_sum.data.cast("B")))
        has_budget = self._spend_budget(noise.key)
        self.is_out_of_budget = not has_budget
        deviation = mechanism.noise_multiplier * mechanism.clip
        noise_vector = torch.from_numpy(noise.draw_normal(len(total))).to(total)
        if mechanism.noise_sharing_devices:
            # Without budget the sum is zeroed, but the noise is still sent: it protects the others.
            total *= has_budget * math.sqrt(mechanism.noise_sharing_devices) / deviation
            total = total.clamp(-MAX_GRADIENT_NOISE_STDS, MAX_GRADIENT_NOISE_STDS) + noise_vector
        elif has_budget:
            total = (total + deviation * noise_vector) / (mechanism.rate * count)
        else:
            total.fill_(math.nan)
        torch.as_tensor(self.model.gradient).copy_(total)
        return 0.0

    @override
    def prefetch_minibatch(self, generator: np.random.Generator) -> None:
        """Do nothing: the minibatch depends on the weights, which are not known yet."""

    def _spend_budget(self, key: bytes) -> bool:
        """Count a gradient, unless it is repeated; return False if the budget is used up."""
        if key not in self._computed_keys:
            if self._spent_gradients >= self.mechanism.max_gradients:
                return False
            if not self.reserve_budget(self._name_secret(), self._spent_gradients + 1):
                return False
            self._computed_keys.add(key)
            self._latest_keys.append(key)
            self._spent_gradients += 1
        return True

    def _name_secret(self) -> str:
        return hashlib.sha256(b"ledger" + self._secret).hexdigest()[:32]

    def _sum_clipped_gradients(self, chosen: np.ndarray, seed: int) -> torch.Tensor:
        """Return the sum of some samples' clipped gradients, float64[d] on the compute device.

        Gradients that are not finite are omitted.
        """
        device = self.model.device
        dtype = get_widest_float_dtype(device)
        total = torch.zeros(self.model.layout.d, dtype=dtype, device=device)
        with (
            seeded_rng(seed, user_code=self.runs_user_code),
            seeded_gpu_rng(seed, device),
            use_threads(self.model.threads),
            guard_user_code("the gradient"),
        ):
            for start in range(0, len(chosen), self._pass_samples):
                indices = torch.from_numpy(chosen[start : start + self._pass_samples])
                batch = move_batch(self.samples.get_batch(indices), device)
                total += self._sum_clipped(self.task, self.model, batch, self.mechanism.clip, dtype)
        return total

    @override
    def _evaluate_samples(self, samples: SampleSet, metric: str) -> EvaluationSums | None:
        """Return sums of metrics with noise; None if their budget is spent."""
        mechanism = self.mechanism
        if not mechanism.metrics_noise:
            return None
        share = 1.0
        if mechanism.evaluations > 1:
            others = (1 - LAST_EVALUATION_SHARE) / (mechanism.evaluations - 1)
            share = LAST_EVALUATION_SHARE if self.has_final_model else others
        limits = find_metric_limits(self.task)
        exact = sum_limited_values(limits, iter_sample_metrics(self.task, self.model, samples))
        context = (b"metrics".ljust(16), self.model.weights.data.cast("B"))
        released = np.concatenate([exact, [share]], axis=None)
        noise = SecretNoiseGenerator(self._secret, (*context, released.tobytes()))
        if noise.key not in self._computed_keys:
            spent = self._spent_metrics_share + share
            if spent > 1 + 1e-9 or not self.reserve_metrics(self._name_secret()):
                return None
            self._spent_metrics_share = spent
            self._computed_keys.add(noise.key)
            self._latest_keys.append(noise.key)
        devices = mechanism.noise_sharing_devices or 1
        multiplier = mechanism.metrics_noise / math.sqrt(share * devices)
        normal = noise.draw_normal(len(limits))
        return make_noisy_evaluation(limits, exact, len(samples), multiplier, normal)

    @override
    def check_metrics(self, evaluate: Evaluate) -> None:
        """Set `metrics_bytes`, without spending any budget on a trial."""
        if self.test is not None and self.mechanism.metrics_noise:
            limits = find_metric_limits(self.task)
            zeros = np.zeros(len(limits))
            self._note_metrics_size(make_noisy_evaluation(limits, zeros, 1, 1.0, zeros))

    @override
    def check_gradient(self, name: str) -> np.ndarray:
        """Run the checks of `DeviceTrainer`, and check that samples leave no trace in buffers.

        Raises:
            ConfigError: also if a sample changes the model's buffers.
        """
        zeros = super().check_gradient(name)
        module = self.model.module

        def summarize_buffers() -> dict[str, object]:
            return {key: summarize_value(buffer) for key, buffer in module.named_buffers()}

        def read_buffers_after(index: int) -> dict[str, object]:
            with (
                seeded_rng(0, user_code=self.runs_user_code),
                preserve_state(module, self.task),
                torch.no_grad(),
            ):
                batch = self.samples.get_batch(torch.tensor([index]))
                self.task.loss(module, move_batch(batch, self.model.device))
                return summarize_buffers()

        initial = summarize_buffers()
        # A buffer that is not sent may be a cache, which is the same after any sample.
        expected = read_buffers_after(len(self.samples) - 1)
        expected |= {key: initial[key] for key in self.model.buffer_layout.names}
        for key, summary in read_buffers_after(0).items():
            if summary != expected.get(key):
                raise ConfigError(
                    "privacy",
                    f"the model stores statistics of the data in {key}, without noise",
                    "Use GroupNorm or LayerNorm instead of BatchNorm.",
                )
        return zeros
