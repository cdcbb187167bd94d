"""Describes the inputs, the scaling and the outputs of an exported model, as text and as JSON."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

import torch

from hierfl.config.types import get_spec_name
from hierfl.file_names import RunFiles
from hierfl.learning.inference.export_codes import can_blank_codes, describe_missing_codes
from hierfl.learning.inference.export_transforms import TransformingModel
from hierfl.learning.inference.output_units import find_output_scale
from hierfl.learning.inference.saved_model import SavedModel
from hierfl.learning.inference.target_names import list_prediction_columns, list_target_names
from hierfl.learning.models.encoder import ModelWithEncoder
from hierfl.learning.models.waveform_model import WaveformModel
from hierfl.learning.training.tasks import (
    Classification,
    NextToken,
    Reconstruction,
    Regression,
    Segmentation,
    list_output_names,
    predicts_one_class,
)
from hierfl.quoting import escape_unprintable
from hierfl.runs.model_choice import ModelChoice

MAX_PRINTED_MEANS = 64
"""The means of more features without names are not printed."""


@dataclass(frozen=True)
class TensorDescription:
    """What the input or the output of an exported model contains.

    Attributes:
        text: a sentence for people.
        shape: the shape for one sample, without the batch axis; None if unknown or variable.
        names: the names of the columns, classes or targets, in their order; empty if there are
            none.
        mean: the mean of each feature or channel, in the unit of the data; empty if the tensor is
            in that unit itself. The tensor holds (value - mean) / std.
        std: the standard deviation of each feature or channel, never 0; empty if `mean` is empty.
        error_std: for a reconstruction in the unit of the data, what the error of each feature or
            channel is divided by for the metric `mse`; otherwise empty.
    """

    text: str
    shape: Sequence[int] | None = None
    names: Sequence[str] = ()
    mean: Sequence[float] = ()
    std: Sequence[float] = ()
    error_std: Sequence[float] = ()

    def format_lines(self) -> list[str]:
        """Return printable lines: `text`, each named value's position and scaling, the shape."""
        text = self.text
        rows = [f"  {i}: {name}" for i, name in enumerate(self.names)]
        if len(self.mean) == len(rows):
            for i, (mean, std) in enumerate(zip(self.mean, self.std, strict=True)):
                rows[i] += f"  (mean {_format_mean(mean, std)}, std {std:.6g})"
        elif len(self.mean) > MAX_PRINTED_MEANS:
            text += ", with load_model(...).standard"
        elif self.mean:
            means = ", ".join(map(_format_mean, self.mean, self.std))
            deviations = ", ".join(f"{value:.6g}" for value in self.std)
            text += f": mean {means}; std {deviations}"
        lines = [f"{text}:" if rows else text, *rows]
        if self.shape is not None:
            lines.append(f"  shape [{', '.join(['n', *map(str, self.shape)])}] for n samples")
        return [escape_unprintable(line) for line in lines]


@dataclass(frozen=True)
class ExportDescription:
    """All that another program must know to use an exported file.

    Attributes:
        model: which model of which run it is. It has no path, since the file goes elsewhere.
        task: the name of the task.
        inputs: what the model takes.
        outputs: what the model returns.
    """

    model: str
    task: str
    inputs: TensorDescription
    outputs: TensorDescription

    def format_lines(self) -> list[str]:
        """Return the description of the inputs and outputs, for people."""
        return [*self.inputs.format_lines(), *self.outputs.format_lines()]

    def to_metadata(self) -> dict[str, str]:
        """Return the entries of an ONNX file's metadata; inputs and outputs are JSON objects."""
        return {
            "model": self.model,
            "task": self.task,
            "inputs": json.dumps(asdict(self.inputs), ensure_ascii=False),
            "outputs": json.dumps(asdict(self.outputs), ensure_ascii=False),
        }


def describe_exported_weights(run: SavedModel) -> ExportDescription:
    """Describe a .pt file, whose network converts neither its inputs nor its outputs."""
    inputs = _describe_model_inputs(run, standardizes=False)
    outputs = _describe_outputs(run, converts=False)
    return ExportDescription(_name_model(run), run.config.task, inputs, outputs)


def describe_exported_graph(run: SavedModel, module: torch.nn.Module) -> ExportDescription:
    """Describe an .onnx file; `module` is the result of `run.model(standardizes=True)`."""
    if isinstance(module, ModelWithEncoder):
        inputs = _describe_encoder_inputs(run, module)
    elif isinstance(module, WaveformModel):
        text = f"its inputs are sounds from -1 to 1, one channel of {module.rate} samples a second"
        inputs = TensorDescription(text, (module.samples,))
    else:
        inputs = _describe_model_inputs(run, standardizes=True, blanks_codes=can_blank_codes(run))
    outputs = _describe_outputs(run, converts=find_output_scale(run) is not None)
    return ExportDescription(_name_model(run), run.config.task, inputs, outputs)


def describe_raw_pictures(
    run: SavedModel, description: ExportDescription, module: TransformingModel
) -> ExportDescription:
    """Return the description of an .onnx file with the inputs that `module` takes."""
    kind = "bytes"
    if module.example.dtype != torch.uint8:
        kind = "the numbers of the data"
    shape: Sequence[int] | None = tuple(module.example.shape[1:])
    size = ""
    if module.dynamic_axes:
        shape = None
        size = " of any size"
    names = ", ".join(map(get_spec_name, run.config.data.transforms))
    text = (
        f"its inputs are pictures{size}, {kind} [n, {module.example.shape[1]}, height, width], to "
        f"which it applies data.transforms ({names}) itself"
    )
    return replace(description, inputs=TensorDescription(text, shape))


def describe_scores_graph(run: SavedModel, score_names: Sequence[str]) -> ExportDescription:
    """Describe a model folder's `scores.onnx`, whose outputs are the columns of `predict`."""
    text = f"its outputs are the columns of `hierfl predict`: {', '.join(score_names)}"
    names: Sequence[str] = ()
    if _has_scores_of(run, Regression):
        text += "; each is in the unit of its target"
        names = list_target_names(run.config, run.facts)
    elif _has_scores_of(run, Classification):
        text += "; class is a position among the names"
        names = _list_class_names(run)
    elif _has_scores_of(run, Reconstruction):
        text += "; mse is that of standardized inputs, and column a position among the inputs"
        if run.alarms.recent_past:
            text += "; only hierfl can apply it, which first removes the readings' recent levels"
    inputs = _describe_model_inputs(run, standardizes=True)
    outputs = TensorDescription(text, (), names)
    return ExportDescription(_name_model(run), run.config.task, inputs, outputs)


def _name_model(run: SavedModel) -> str:
    is_run = (run.folder / RunFiles.CONFIG).is_file()
    return ModelChoice(run.folder, run.file, is_run).describe(run.config.name)


def _describe_encoder_inputs(run: SavedModel, module: ModelWithEncoder) -> TensorDescription:
    text = f"its inputs are {module.input_description}"
    if run.facts.texts:
        text += f"; the texts are those of {', '.join(run.facts.texts)}"
    if module.other_columns:
        text += "; the columns are not standardized"
    return TensorDescription(text + _describe_preparation(run), names=module.other_columns)


def _describe_model_inputs(
    run: SavedModel, standardizes: bool, blanks_codes: bool = False
) -> TensorDescription:
    facts = run.facts
    standard = None if standardizes else run.standard
    text = "its inputs are those of the data"
    if standard is not None:
        text = "its inputs are (x - mean) / std"
    elif run.standard is not None:
        text += ", which it standardizes itself"
    if facts.encoding is not None:
        text += f", of vectors of {run.config.data.encoder}; an .onnx file makes them"
    elif (sound := run.config.data.dataset.sound) is not None:
        kind = "relative log-mel" if sound.levels == "relative" else "log-mel"
        text += f", of {kind} features [frames, bands] in dB; an .onnx file makes them"
    elif facts.dtype == "uint8":
        text += ", of bytes from 0 to 255"
    if facts.columns and len(facts.shape or ()) == 2:
        text += "; a sample is a window of consecutive rows, the oldest first"
    if run.config.data.fills_with_mean:
        text += f"; a missing number is {'NaN' if standardizes and run.standard else 0}"
    if facts.indicated_columns:
        text += ", and its COLUMN=<missing> is 1 instead of 0"
    if blanks_codes:
        text += "; like `hierfl predict`, it takes fault codes as missing numbers"
    text += _describe_preparation(run, blanks_codes)
    if facts.columns:
        text += "; the columns, in this order"
    shape = run.task.form(facts).shape
    if standard is None:
        return TensorDescription(text, shape, facts.columns)
    return TensorDescription(
        text, shape, facts.columns, _to_list(standard.mean), _to_list(standard.std)
    )


def _describe_preparation(run: SavedModel, blanks_codes: bool = False) -> str:
    """Return clauses on the steps that `predict` takes, but an exported file does not."""
    text = ""
    if not blanks_codes and (codes := describe_missing_codes(run)):
        text += f"; it would take {codes} as readings, so treat them as missing (NaN) first"
    if run.facts.categories:
        text += "; COLUMN=WORD is 1 if that column has the word, else 0"
    if (csv := run.config.data.dataset.csv) and csv.cycles:
        clock = "by the local clock" if csv.clock == "local" else "UTC if it has a zone"
        text += (
            "; <cycle>sin(day/k) is sin(2 pi k t), where t is the row's time in days since 1970 "
            f"({clock}), and likewise in weeks, and in years of 365.2425 days"
        )
    if transforms := run.config.data.transforms:
        text += f"; apply data.transforms first ({', '.join(map(get_spec_name, transforms))})"
    return text


def _describe_outputs(run: SavedModel, converts: bool) -> TensorDescription:
    """Describe the outputs; `converts` says whether the file undoes their standardization."""
    facts = run.facts
    if _has_scores_of(run, Regression):
        return _describe_regression_outputs(run, converts)
    if _has_scores_of(run, Reconstruction):
        return _describe_reconstruction_outputs(run, converts)
    logits = "its outputs are logits (softmax gives probabilities)"
    traits = run.task.model_traits
    if traits.activation == "softmax":
        logits = "its outputs are probabilities"
    if _has_scores_of(run, Classification) and predicts_one_class(run.task):
        if traits.output_shape in ((), (1,)):
            kind = "probability" if traits.activation else "logit (sigmoid gives the probability)"
            text = f"its output is the {kind} of the second of these classes"
            return TensorDescription(text, traits.output_shape, list_output_names(facts, 2))
        targets = list_target_names(run.config, facts)
        text = f"{logits} of the classes{f' of {targets[0]}' if targets else ''}"
    elif _has_scores_of(run, Segmentation):
        text = f"{logits} of each pixel; axis 1 has the classes"
    elif _has_scores_of(run, NextToken):
        shape = run.task.form(facts).outputs
        if shape and traits.output_shape:
            shape = (*shape[:-1], traits.output_shape[-1])
        return TensorDescription(f"{logits} of the token that follows each position", shape)
    else:
        text = f"its outputs are those that the task {run.config.task} trains"
        if converts:
            text += ", in the units of the data"
        return TensorDescription(text)
    shape = traits.output_shape or run.task.form(facts).outputs
    return TensorDescription(f"{text}, in this order", shape, _list_class_names(run))


def _describe_regression_outputs(run: SavedModel, converts: bool) -> TensorDescription:
    assert isinstance(run.task, Regression)
    names = list_target_names(run.config, run.facts) or list_prediction_columns(run.facts)
    subject = "the targets"
    if horizon := run.config.data.get_horizon(has_classes=False):
        subject += " of the next row" if horizon == 1 else f" {horizon} rows later"
    mean, std = map(_to_list, run.task.target_scale)
    # The shape is left open: a user's model may return [n] or [n, 1] for a single target.
    if converts or (not any(mean) and all(value == 1 for value in std)):
        return TensorDescription(f"its outputs are {subject}, in their units", names=names)
    text = f"its outputs are standardized: output * std + mean gives {subject}, in their units"
    return TensorDescription(text, None, names, mean, std)


def _describe_reconstruction_outputs(run: SavedModel, converts: bool) -> TensorDescription:
    subject = "inputs" if run.config.data.dataset.sound is None else "log-mel features"
    text = f"its outputs are the reconstructed {subject}"
    if (standard := run.standard) is None:
        return TensorDescription(f"{text}, in their units", names=run.facts.columns)
    if converts:
        text += ", in their units"
        return TensorDescription(text, names=run.facts.columns, error_std=_to_list(standard.std))
    text += ", standardized: output * std + mean gives them in their units"
    return TensorDescription(
        text, None, run.facts.columns, _to_list(standard.mean), _to_list(standard.std)
    )


def _has_scores_of(run: SavedModel, task_class: type) -> bool:
    """Return whether the run's task reads the model's outputs as a built-in task does."""
    return type(run.task).scores is getattr(task_class, "scores", None)


def _list_class_names(run: SavedModel) -> list[str]:
    """Return a name for each output. Classes that are numbers have their number as position."""
    shape = run.task.model_traits.output_shape
    return list_output_names(run.facts, max(2, shape[0]) if shape else 0)


def _to_list(values: torch.Tensor) -> list[float]:
    return values.flatten().tolist()


def _format_mean(mean: float, std: float) -> str:
    """Format a mean so that its rounding error is tiny beside `std`, also for a large offset."""
    extra_digits = int(math.log10(max(abs(mean) / std, 1.0)))
    return f"{mean:.{min(6 + extra_digits, 17)}g}"
