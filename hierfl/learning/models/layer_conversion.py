"""Converts a trained network to other input columns, outputs and scales, with the same function.

Reordering and rescaling are affine maps, so they can be merged into the first and the last layer.
Whether a network allows that is not assumed: the result is compared with the original network.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn

from hierfl.datastats.name_matching import ABSENT_COLUMN
from hierfl.learning.models.builder import compute_output, use_eval_mode
from hierfl.learning.models.head import WideAndDeepHead
from hierfl.learning.models.state_snapshot import preserve_state
from hierfl.learning.models.weights_file import get_tensor_state
from hierfl.learning.models.window_conversion import WINDOW_CONVERTERS
from hierfl.learning.runtime.seeding import seeded_rng

_AFFINE_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)

_PROBE_SAMPLES = 4

_PROBE_TOLERANCE = 1e-3
"""The largest difference between two networks' outputs, relative to the largest output."""

_NEW_CLASS_MARGIN = 0.01
"""How far the logit of a new class starts below the mean logit, so that it never wins a tie."""


class ConversionError(Exception):
    """The error that a network cannot be converted; the message gives the reason."""


@dataclass(frozen=True)
class ValueMap:
    """Relates a new network's inputs or outputs to a former network's inputs or outputs.

    For each new value i that has a source: former[sources[i]] = factor[i] * new[i] + offset[i].

    Attributes:
        sources: the position of each new value among the flattened former values, or
            `ABSENT_COLUMN`; int64, in the shape of one new input or output.
        factor: the factor of each new value; float64, in the shape of `sources`.
        offset: the offset of each new value; float64, in the shape of `sources`.
        former_shape: the shape of one former input or output.
    """

    sources: torch.Tensor
    factor: torch.Tensor
    offset: torch.Tensor
    former_shape: tuple[int, ...]

    @property
    def is_known(self) -> torch.Tensor:
        """A mask, shaped like `sources`, of the new values that the former network also has."""
        return self.sources != ABSENT_COLUMN

    @property
    def keeps_positions(self) -> bool:
        """Whether both networks have the same values at the same positions."""
        positions = torch.arange(self.sources.numel())
        return self.sources.shape == self.former_shape and self.sources.flatten().equal(positions)

    @property
    def is_identity(self) -> bool:
        """Whether the new and the former network have the same value positions and scales."""
        return self.keeps_positions and bool((self.factor == 1).all() and (self.offset == 0).all())

    def select_features(self) -> ValueMap:
        """Return the map of one step of a series [steps, f], or one pixel of an image [f, ...]."""
        if self.sources.ndim == 2:
            count = self.former_shape[-1]
            last = self.sources[-1]
            sources = torch.where(last == ABSENT_COLUMN, last, last % count)
            return ValueMap(sources, self.factor[-1], self.offset[-1], (count,))
        count = len(self.sources)
        factor, offset = (part.reshape(count, -1)[:, 0] for part in (self.factor, self.offset))
        return ValueMap(torch.arange(count), factor, offset, (count,))

    def to_former(self, values: torch.Tensor) -> torch.Tensor:
        """Return new values [k, ...] as former ones, float32; those without a match are 0."""
        known = self.is_known
        former = torch.zeros(len(values), *self.former_shape)
        scaled = (values * self.factor + self.offset).float()
        former.view(len(values), -1)[:, self.sources[known]] = scaled[:, known]
        return former


def convert_network(
    former: nn.Module,
    new: nn.Module,
    inputs: ValueMap,
    outputs: ValueMap | None,
    outputs_are_classes: bool,
) -> dict[str, torch.Tensor]:
    """Return the tensors with which a new network computes what a former network computes.

    A new input gets zero weights. A new output starts at 0, and a new class just below the mean of
    the others. If no output has a source, the last layer keeps the new network's values.

    Args:
        former: the trained network.
        new: a network of the same architecture for the new inputs and outputs; it is not changed.
        inputs: the map of the inputs.
        outputs: the map of the outputs; None: they are unchanged.
        outputs_are_classes: whether the outputs are logits [k, classes, ...].

    Raises:
        ConversionError: if the network does not allow the conversion.
    """
    tensors = get_tensor_state(former)
    generator = torch.Generator().manual_seed(0)
    probe = torch.randn(_PROBE_SAMPLES, *inputs.sources.shape, generator=generator)
    former_probe = inputs.to_former(probe)
    with _record_layer_calls(former) as layers:
        expected = _apply_network(former, former_probe)
    if not layers:
        raise ConversionError("the model has no linear layer")
    if not inputs.is_identity and type(former) in WINDOW_CONVERTERS:
        if inputs.sources.ndim != 2:
            raise ConversionError("its inputs are no windows of columns")
        columns = inputs.select_features()
        WINDOW_CONVERTERS[type(former)](tensors, columns.sources, columns.factor, columns.offset)
    elif not inputs.is_identity:
        _convert_first_layer(tensors, *layers[0], inputs)
        if _find_head(former, layers[0][0]):  # its hidden layer takes the inputs too
            _convert_first_layer(tensors, *layers[1], inputs)
    if outputs is not None and not outputs.is_identity:
        for prefix, part in _divide_outputs(former, layers[-1][0], outputs).items():
            _convert_last_layer(tensors, prefix, part, outputs_are_classes, new)
    _check_tensors(tensors, new)
    with _use_tensors(new, tensors):
        actual = _apply_network(new, probe)
    _check_outputs(expected, actual, outputs, outputs_are_classes)
    return tensors


def _find_head(module: nn.Module, prefix: str) -> WideAndDeepHead | None:
    """Return the head to which the layer with this prefix belongs; None if there is none."""
    parent = module.get_submodule(prefix.removesuffix(".").rpartition(".")[0])
    return parent if isinstance(parent, WideAndDeepHead) else None


def _divide_outputs(module: nn.Module, last_prefix: str, outputs: ValueMap) -> dict[str, ValueMap]:
    """Return a map for each layer that adds to the outputs, by prefix; only one has the offset."""
    if (head := _find_head(module, last_prefix)) is None:
        return {last_prefix: outputs}
    linear_prefix = last_prefix.removesuffix("output.") + "linear."
    return {
        linear_prefix: replace(outputs, offset=outputs.offset / head.linear_gain),
        last_prefix: replace(outputs, offset=torch.zeros_like(outputs.offset)),
    }


@contextmanager
def _record_layer_calls(module: nn.Module) -> Iterator[list[tuple[str, nn.Module]]]:
    """Yield a list that receives each affine or recurrent layer that is called, with its prefix."""
    calls: list[tuple[str, nn.Module]] = []

    def record(prefix: str, layer: nn.Module, arguments: object) -> None:
        calls.append((prefix, layer))

    with ExitStack() as hooks:
        for name, layer in module.named_modules():
            if isinstance(layer, (*_AFFINE_LAYERS, nn.RNNBase)):
                prefix = f"{name}." if name else ""
                hooks.enter_context(layer.register_forward_pre_hook(partial(record, prefix)))
        yield calls


@contextmanager
def _use_tensors(module: nn.Module, tensors: dict[str, torch.Tensor]) -> Iterator[None]:
    """Give a module other values within the block."""
    state = get_tensor_state(module)
    original = {name: tensor.clone() for name, tensor in state.items()}
    try:
        for name, tensor in state.items():
            tensor.copy_(tensors[name])
        yield
    finally:
        for name, tensor in state.items():
            tensor.copy_(original[name])


def _apply_network(module: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    device = next(module.parameters()).device
    try:
        with (
            seeded_rng(0, user_code=True),
            preserve_state(module),
            torch.no_grad(),
            use_eval_mode(module),
        ):
            return compute_output(module, inputs.to(device)).cpu().double()
    except Exception as error:  # a user's model can need other arguments, and fail in any way
        raise ConversionError("the model does not map one tensor to another") from error


def _get_layer_tensors(
    tensors: dict[str, torch.Tensor], weight_name: str, bias_name: str
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a layer's weight and bias as float64; the bias is 0 if the layer has none."""
    if weight_name not in tensors:
        raise ConversionError(f"{weight_name} is computed from other tensors")
    weight = tensors[weight_name].double()
    return weight, tensors.get(bias_name, torch.zeros(len(weight))).double()


def _set_layer_tensors(tensors: dict[str, torch.Tensor], values: dict[str, torch.Tensor]) -> None:
    for name in values.keys() & tensors.keys():
        tensors[name] = values[name].to(tensors[name].dtype)


def _convert_first_layer(
    tensors: dict[str, torch.Tensor], prefix: str, layer: nn.Module, inputs: ValueMap
) -> None:
    """Merge the map of the inputs into a layer: W (a x + c) + b = (W a) x + (W c + b)."""
    suffixes = [""]
    if isinstance(layer, nn.RNNBase):
        suffixes = ["_ih_l0", "_ih_l0_reverse"] if layer.bidirectional else ["_ih_l0"]
    for suffix in suffixes:
        weight_name = f"{prefix}weight{suffix}"
        bias_name = f"{prefix}bias{suffix}"
        weight, bias = _get_layer_tensors(tensors, weight_name, bias_name)
        takes_all_values = weight.shape[1] == torch.Size(inputs.former_shape).numel()
        values = inputs if takes_all_values or inputs.sources.ndim < 2 else inputs.select_features()
        if weight.shape[1] != torch.Size(values.former_shape).numel():
            raise ConversionError(f"{weight_name} does not take the inputs as they are")
        per_input = (1, -1) + (1,) * (weight.ndim - 2)
        selected = weight[:, values.sources.flatten()] * values.is_known.reshape(per_input)
        shift = (selected * values.offset.reshape(per_input)).flatten(1).sum(1)
        scaled = selected * values.factor.reshape(per_input)
        _set_layer_tensors(tensors, {weight_name: scaled, bias_name: bias + shift})


def _convert_last_layer(
    tensors: dict[str, torch.Tensor],
    prefix: str,
    outputs: ValueMap,
    are_classes: bool,
    new: nn.Module,
) -> None:
    """Merge the map of the outputs into a layer: (W h + b - c) / a."""
    weight_name = f"{prefix}weight"
    bias_name = f"{prefix}bias"
    weight, bias = _get_layer_tensors(tensors, weight_name, bias_name)
    if len(weight) != torch.Size(outputs.former_shape).numel():
        raise ConversionError(f"{weight_name} does not have a row for each output")
    known = outputs.is_known.flatten()
    if not known.any():
        initial = get_tensor_state(new)
        names = initial.keys() & {weight_name, bias_name}
        _set_layer_tensors(tensors, {name: initial[name].cpu() for name in names})
        return
    sources = outputs.sources.flatten()
    factor = outputs.factor.flatten()
    weight = weight[sources] / factor.reshape(-1, *(1,) * (weight.ndim - 1))
    bias = (bias[sources] - outputs.offset.flatten()) / factor
    # The mean of some logits is never above the largest, so no predicted class changes.
    weight[~known] = weight[known].mean(0) if are_classes else 0.0
    bias[~known] = bias[known].mean() - _NEW_CLASS_MARGIN if are_classes else 0.0
    _set_layer_tensors(tensors, {weight_name: weight, bias_name: bias})


def _check_tensors(tensors: dict[str, torch.Tensor], new: nn.Module) -> None:
    """Check that converted tensors can be the values of the new network at all nodes."""
    frozen = {name for name, parameter in new.named_parameters() if not parameter.requires_grad}
    for name, tensor in get_tensor_state(new).items():
        if name not in tensors or tensors[name].shape != tensor.shape:
            raise ConversionError(f"the shape of {name} depends on the data, too")
        if name in frozen and not tensors[name].equal(tensor.cpu()):
            raise ConversionError(f"{name} is frozen")


def _check_outputs(
    expected: torch.Tensor, actual: torch.Tensor, outputs: ValueMap | None, are_classes: bool
) -> None:
    """Check that the converted network gives the same outputs as the former network."""
    if outputs is not None and not outputs.is_identity:
        known = outputs.is_known.flatten()
        if not known.any():
            return
        if actual[0].numel() % len(known) or (are_classes and actual.shape[1] != len(known)):
            raise ConversionError("the model does not have one output for each class or value")
        actual = actual.reshape(len(actual), len(known), -1)
        actual = actual * outputs.factor.reshape(-1, 1) + outputs.offset.reshape(-1, 1)
        actual = actual[:, known]
        expected = expected.reshape(len(expected), -1, actual.shape[-1])
        expected = expected[:, outputs.sources.flatten()[known]]
        if are_classes:  # a final softmax shifts all logits if there are other classes
            actual = actual.log_softmax(1)
            expected = expected.log_softmax(1)
    tolerance = _PROBE_TOLERANCE * max(1.0, float(expected.abs().max()))
    if actual.shape != expected.shape or not (actual - expected).abs().max() <= tolerance:
        raise ConversionError("its first and last layer alone cannot make up for the change")
