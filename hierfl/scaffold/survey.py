"""Reads a new project's data as a run would, to find their size and their errors."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

from hierfl.errors import DataError
from hierfl.learning.data.column_values import read_column_values
from hierfl.learning.data.readers.base import ReadRequest
from hierfl.learning.data.samples import as_samples
from hierfl.learning.data.statistics import split_inputs_and_targets
from hierfl.learning.training.tasks import BUILTIN_TASKS
from hierfl.scaffold.data_settings import build_reader_settings, choose_encoder
from hierfl.scaffold.detect import DetectedData

MEDIA_SAMPLE_VALUES = 4000
"""About the number of values in a small picture, or in the spectrogram of a second of sound."""

SOUND_SAMPLE_BYTES = 32_000
"""A second of sound with 16 bits at 16 kHz."""


@dataclass
class DataSurvey:
    """The size of all devices' data together.

    Attributes:
        samples: about how many samples there are; 0 if that is unknown.
        sample_values: the number of values in one input; 0 with an encoder.
        errors: what keeps devices from reading their data.
        most_samples: the samples of the device with the most; 0 if that is unknown.
        ranges: if asked for, the usual lowest and highest value of each numeric input and target.
    """

    samples: int = 0
    sample_values: int = 0
    errors: list[DataError] = field(default_factory=list)
    most_samples: int = 0
    ranges: dict[str, tuple[float, float]] = field(default_factory=dict)


def survey_data(data: DetectedData, task: str, with_ranges: bool = False) -> DataSurvey:
    """Read tables, arrays and texts; only count pictures and sound, which take long to decode."""
    has_encoder = choose_encoder(data, []) is not None
    if data.columns is None and data.format not in ("npz", "text"):
        count = data.num_samples or len(data.files)
        if data.format == "sound":
            count = sum(max(1, file.stat().st_size // SOUND_SAMPLE_BYTES) for file in data.files)
        return DataSurvey(count, 0 if has_encoder else MEDIA_SAMPLE_VALUES)
    options = build_reader_settings(data, task, [], has_encoder)
    reader = data.reader_class(data.reader_class.Settings(**options))
    keys = data.proposal.data
    request = ReadRequest(
        data.root,
        BUILTIN_TASKS[task].targets,
        window=keys.get("window"),
        has_encoder=has_encoder,
        stride=keys.get("stride"),
        horizon=keys.get("horizon"),
    )
    survey = DataSurvey()
    for device in data.devices or [""]:
        try:
            loaded = reader.read(replace(request, root=data.root / device, device=device))
            samples = as_samples(loaded.train)
            survey.samples += len(samples)
            survey.most_samples = max(survey.most_samples, len(samples))
            if len(samples) and not has_encoder:
                inputs, _ = split_inputs_and_targets(samples.get_batch(slice(0, 1)))
                survey.sample_values = 0 if inputs is None else inputs.numel()
                if with_ranges:
                    target = options.get("target") if data.columns is not None else None
                    _widen_ranges(survey.ranges, read_column_values(loaded, samples, task, target))
        except DataError as error:
            survey.errors.append(error)
    return survey


def _widen_ranges(ranges: dict[str, tuple[float, float]], columns: dict[str, np.ndarray]) -> None:
    for name, values in columns.items():
        if len(values := values[np.isfinite(values)]):
            low, high = np.quantile(values, [0.01, 0.99]).tolist()
            known_low, known_high = ranges.get(name, (low, high))
            ranges[name] = (min(low, known_low), max(high, known_high))
