"""Computes gradients with differential privacy: clipped for each sample, and with noise."""

from __future__ import annotations

import math
import os
from dataclasses import dataclass

import numpy as np
import torch

from hierfl.algorithms.noisy_sum import LIMIT
from hierfl.errors import CheckpointError, ConfigError
from hierfl.learning.flat_model import FlatModel
from hierfl.learning.processor import keyed, most_precise, moved
from hierfl.learning.samples import Samples, drawing
from hierfl.learning.tasks import Task
from hierfl.learning.trainer import Trainer
from hierfl.learning.user_code import guard
from hierfl.numerics.secret_noise import SECRET, SecretNoise

_COUNT_BYTES = 8


@dataclass(frozen=True)
class Mechanism:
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
        budget: the largest number of gradients; any further gradient is NaN, or only noise if
            others need it.
        devices: K, the least number of devices that share the noise; 0: each has all the noise.
    """

    rate: float
    clip: float
    noise_multiplier: float
    budget: int
    devices: int = 0


class PrivateTrainer(Trainer):
    """Computes gradients with a `Mechanism`. Their signs are the dp-sign of arXiv 2002.10940.

    The minibatch depends on a secret of the device (see `SecretNoise`), on the step and on the
    weights, and the noise on the sum of the clipped gradients, too. If a step is repeated with the
    same weights, the gradient is the same, so it reveals nothing new. If one bit of the weights or
    of the sum differs, the noise is different and the gradient counts against the budget, so the
    difference of two gradients does not cancel the noise. Sums can differ on a GPU, which adds in
    any order.

    The model processes each sample separately, so that no layer can mix samples. Its buffers must
    not store statistics of the data. No loss is returned, and the device does not evaluate.
    """

    without_batch_norm = (
        "With privacy, the model processes each sample separately, as GroupNorm and LayerNorm do."
    )

    def __init__(
        self, task: Task, model: FlatModel, samples: Samples, mechanism: Mechanism
    ) -> None:
        super().__init__(task, model, samples, batch_size=1)
        self.mechanism = mechanism
        self._secret = os.urandom(SECRET)
        self._computed: set[bytes] = set()
        self._spent = 0

    def state(self) -> bytes:
        """Return the secret and the number of gradients."""
        return self._secret + self._spent.to_bytes(_COUNT_BYTES, "little")

    def restore(self, state: bytes) -> None:
        """Restore the secret and the number; with the current secret, this does nothing.

        Raises:
            CheckpointError: if it belongs to another kind of trainer.
        """
        if len(state) != SECRET + _COUNT_BYTES:
            raise CheckpointError("it belongs to a device without differential privacy")
        secret, spent = state[:SECRET], int.from_bytes(state[SECRET:], "little")
        if secret != self._secret:
            self._secret, self._spent = secret, spent
            self._computed.clear()

    def gradient(self, generator: np.random.Generator) -> float:
        """Compute a clipped gradient with noise; it is in `model.gradient` afterwards. Return 0.

        Args:
            generator: the generator of the step.
        """
        context = generator.bytes(16), self.model.weights.data.cast("B")
        draws = SecretNoise(self._secret, context)
        mechanism, count = self.mechanism, len(self.samples)
        chosen = np.flatnonzero(draws.uniform(count) < mechanism.rate)
        total = self._clipped_sum(chosen, draws.integer())
        exact = total.as_subclass(torch.Tensor).cpu().numpy()
        noise = SecretNoise(self._secret, (*context, exact.data.cast("B")))
        has_budget = self._spend(noise.key)
        deviation = mechanism.noise_multiplier * mechanism.clip
        drawn = torch.from_numpy(noise.normal(len(total))).to(total)
        if mechanism.devices:
            total *= has_budget * math.sqrt(mechanism.devices) / deviation
            total = total.clamp(-LIMIT, LIMIT) + drawn
        elif has_budget:
            total = (total + deviation * drawn) / (mechanism.rate * count)
        else:
            total.fill_(math.nan)
        torch.as_tensor(self.model.gradient).copy_(total)
        return 0.0

    def prepare(self, generator: np.random.Generator) -> None:
        """Do nothing: the samples depend on the weights."""

    def _spend(self, key: bytes) -> bool:
        """Count a gradient, unless it is repeated; return False if the budget is used up."""
        if key not in self._computed:
            if self._spent >= self.mechanism.budget:
                return False
            self._computed.add(key)
            self._spent += 1
        return True

    def _clipped_sum(self, chosen: np.ndarray, seed: int) -> torch.Tensor:
        """Return the sum of some samples' clipped gradients, float64[d] on the model's processor.

        Gradients that are not finite are omitted.
        """
        device, gradient = self.model.device, torch.as_tensor(self.model.gradient)
        total = torch.zeros(len(gradient), dtype=most_precise(device), device=device)
        with (
            drawing(seed, user_code=self.samples.reads),
            keyed(seed, device),
            guard("the gradient"),
        ):
            for index in chosen:
                self.model.zero_gradient()
                sample = moved(self.samples.batch(torch.tensor([index])), device)
                self.task.loss(self.model.module, sample).backward()  # type: ignore[no-untyped-call]
                self.model.gather_gradient()
                norm = torch.linalg.vector_norm(gradient, dtype=total.dtype).item()
                if math.isfinite(norm):
                    total += gradient * min(1.0, self.mechanism.clip / max(norm, 1e-30))
        return total

    def check_gradient(self, name: str) -> None:
        """Check the gradient of each sample, too.

        Raises:
            ConfigError: also if a sample changes the model's buffers.
        """
        super().check_gradient(name)
        module = self.model.module
        before = {key: buffer.clone() for key, buffer in module.named_buffers()}
        with drawing(0, user_code=self.samples.reads), torch.no_grad():
            self.task.loss(module, moved(self.samples.batch(torch.arange(1)), self.model.device))
        for key, buffer in module.named_buffers():
            if key not in before or not torch.equal(buffer, before[key]):
                buffer.data = before.get(key, buffer).to(buffer)
                raise ConfigError(
                    "privacy", f"the model stores statistics of the data in {key}, without noise",
                    "Use GroupNorm or LayerNorm instead of BatchNorm.",
                )  # fmt: skip
