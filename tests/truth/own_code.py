"""Ordinary loaders, models and losses, each with what plain PyTorch computes from them.

A topology names a row of `COMBINATIONS` or `REFUSALS` by its key, through `load` and `build`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pack_sequence, pad_sequence
from torch.utils.data import DataLoader, StackDataset, TensorDataset, default_collate

import hierfl

NAMES = ["walk", "run", "sit"]
END = 9
"""The token that ends a text; 0 is the padding."""


def make_rows(make_targets, count):
    inputs = torch.randn(count, 6)
    return DataLoader(TensorDataset(inputs, make_targets(inputs)), 16)


def rows(make_targets):
    return partial(make_rows, make_targets)


three_classes = rows(lambda x: x[:, :3].argmax(1))
two_classes = rows(lambda x: (x[:, 0] > 0).long())
float_classes = rows(lambda x: (x[:, 0] > 0).float())
several_labels = rows(lambda x: (x[:, :4] > 0).float())
values = rows(lambda x: 2 + 3 * x[:, 0])
grids = rows(lambda x: (x * torch.arange(1, 7) + 5).reshape(-1, 3, 2))


def make_bytes(count):
    images = torch.randint(256, (count, 1, 2, 3), dtype=torch.uint8)
    return DataLoader(TensorDataset(images, (images[:, 0, 0, 0] > 127).long()), 16)


def make_masks(count, void=-100):
    images = torch.randn(count, 2, 4, 4)
    masks = images.argmax(1).masked_fill(images[:, 0] > 1, void)
    return DataLoader(TensorDataset(images, masks), 16)


def make_triples(count):
    left, right = torch.randn(2, count, 3)
    return DataLoader(TensorDataset(left, right, (left + right).argmax(1)), 16)


def make_dicts(count):
    left, right, labels = make_triples(count).dataset.tensors
    return DataLoader(StackDataset(left=left, right=right, label=labels), 16)


def draw_texts(count):
    lengths = torch.randint(2, count // 4, (count,)).tolist()
    return [torch.randint(1, END, (length,)) for length in lengths]


def collated(collate):
    return lambda count: DataLoader(draw_texts(count), 16, collate_fn=collate)


def pad(texts, value=0):
    return pad_sequence(texts, batch_first=True, padding_value=value)


def label_texts(texts):
    return torch.stack([text[0] % 3 for text in texts])


def shift_texts(texts):
    return pad(texts), pad([functional.pad(text[1:], (0, 1), value=END) for text in texts], -100)


def draw_padded_tokens(count):
    tokens = torch.randint(1, END, (count, 8))
    return tokens * (torch.arange(8) < torch.randint(3, 9, (count, 1)))


def make_token_pairs(count):
    texts = [row[row > 0] for row in draw_padded_tokens(count)]
    return DataLoader(TensorDataset(*shift_texts(texts)), 16)


def make_masked_tokens(count):
    tokens = draw_padded_tokens(count)
    return DataLoader(TensorDataset(tokens, (tokens > 0).long()), 16)


def make_tokenizer_dicts(count):
    tokens = draw_padded_tokens(count).flip(1)
    labels = tokens.masked_fill(tokens == 0, -100)
    return DataLoader(StackDataset(input_ids=tokens, attention_mask=tokens > 0, labels=labels), 16)


def make_named(count, **options):
    samples = [(x, int(y), f"{at}.png") for at, (x, y) in enumerate(three_classes(count).dataset)]
    return DataLoader(samples, 16, **options)


def collate_whole_batch(samples):
    assert len(samples) == 16
    return default_collate(samples)


def collate_and_squeeze(samples):
    return [part.squeeze() for part in default_collate(samples)[:2]]


def make_mixed_pairs(count):
    """Only the 120 training samples are mixed, which gives them soft labels."""

    def mix(samples):
        inputs, labels = default_collate(samples)
        parts = (inputs, functional.one_hot(labels, 3).float())
        return [part.lerp(part.unflatten(0, (-1, 2)).flip(1).flatten(0, 1), 0.3) for part in parts]

    return DataLoader(three_classes(count).dataset, 16, collate_fn=mix if count == 120 else None)


def make_unpadded_tests(count, collates_tests=True):
    """Only the 120 training samples are padded."""
    samples = [(text, text[0] % 3) for text in draw_texts(count)]

    def collate(samples):
        return pad([text for text, _ in samples]), torch.stack([label for _, label in samples])

    if count == 120:
        return DataLoader(samples, 16, collate_fn=collate)
    return DataLoader(samples, 1, collate_fn=collate if collates_tests else None)


class Net(nn.Module):
    """Layers, and a function of them and the inputs."""

    def __init__(self, function, *layers):
        super().__init__()
        self.function = function
        self.layers = nn.ModuleList(layers)

    def forward(self, *inputs, **options):
        return self.function(*self.layers, *inputs, **options)


class TiedModel(nn.Module):
    def __init__(self, tokens=12):
        super().__init__()
        self.embedding = nn.Embedding(tokens, 4)
        self.head = nn.Linear(4, tokens)
        self.head.weight = self.embedding.weight

    def forward(self, tokens, attention_mask=None):
        vectors = self.embedding(tokens)
        if attention_mask is not None:
            vectors = vectors * attention_mask[..., None]
        return self.head(vectors.cumsum(1).tanh())


def linear(width, *after):
    return lambda: nn.Sequential(nn.Linear(6, width), *after)


def build_pretrained():
    """A frozen body, and a head that knows the three classes by their numbers, among 1000."""
    model = nn.Sequential(nn.Linear(6, 6, bias=False), nn.BatchNorm1d(6), nn.Linear(6, 1000))
    nn.init.eye_(model[0].weight).requires_grad_(False)
    nn.init.eye_(model[2].weight)
    return model


def build_for_bytes():
    return Net(lambda layer, images: layer(images.flatten(1) / 255), nn.Linear(6, 2))


def build_with_features(width=3):
    return Net(lambda body, head, x: (body(x), head(body(x))), nn.Linear(6, 8), nn.Linear(8, width))


def build_for_two_inputs():
    return Net(lambda layer, left, *, right: layer(left + right), nn.Linear(3, 3))


def build_for_texts(axis=1):
    return Net(lambda table, tokens: table(tokens).sum(axis), nn.Embedding(END, 3, padding_idx=0))


def call_with_pair(model, batch):
    return model(batch[0]), batch[1]


def call_with_triple(model, batch):
    return model(batch[0], right=batch[1]), batch[2]


def call_with_dict(model, batch):
    return model(batch["left"], right=batch["right"]), batch["label"]


def call_for_second(model, batch):
    return model(batch[0])[1], batch[1]


def call_with_tokens(model, batch):
    tokens = batch[0].long()
    return model(tokens[:, :-1]), tokens.masked_fill(tokens == 0, -100)[:, 1:]


def call_like_transformers(model, batch):
    return model(batch["input_ids"], batch["attention_mask"])[:, :-1], batch["labels"][:, 1:]


# Each of these returns a run's metrics and the columns of `predict`, given outputs and targets.


def judge_classes(logits, labels):
    probability, predicted = logits.softmax(1).max(1)
    metrics = {
        "loss": functional.cross_entropy(logits, labels),
        "accuracy": (predicted == labels).float().mean(),
    }
    return metrics, {"class": predicted, "probability": probability}


def judge_probabilities(outputs, labels):
    return judge_classes(outputs, labels)[0], {"probability": outputs.amax(1)}


def judge_one_probability(outputs, labels):
    outputs = outputs.flatten()
    labels = labels.flatten().float()
    metrics = {
        "loss": functional.binary_cross_entropy(outputs, labels),
        "accuracy": (outputs.round() == labels).float().mean(),
    }
    return metrics, {"class": outputs.round(), "probability": outputs.maximum(1 - outputs)}


def judge_one_logit(logits, labels):
    return judge_one_probability(logits.sigmoid(), labels)


def judge_values(outputs, targets):
    columns = outputs.reshape(len(outputs), -1).T
    errors = outputs.reshape_as(targets) - targets
    name = "prediction" if len(columns) == 1 else f"prediction_{len(columns) - 1}"
    return {"mse": errors.square().mean(), "mae": errors.abs().mean()}, {name: columns[-1]}


def judge_pixels(logits, masks):
    predicted = logits.argmax(1)
    metrics = {
        "loss": functional.cross_entropy(logits, masks),
        "accuracy": (predicted == masks)[masks >= 0].float().mean(),
    }
    return metrics, {"share_1": (predicted == 1).float().mean((1, 2))}


def judge_tokens(logits, targets):
    losses = functional.cross_entropy(logits.mT, targets, reduction="none")
    known = targets >= 0
    metrics = {
        "perplexity": losses[known].mean().exp(),
        "accuracy": (logits.argmax(2) == targets)[known].float().mean(),
    }
    return metrics, {"perplexity": (losses.sum(1) / known.sum(1)).exp()}


def judge_reconstruction(outputs, inputs):
    errors = (outputs - inputs).square()
    return {"mse": errors.mean()}, {"mse": errors.mean(1)}


@dataclass(frozen=True)
class Combination:
    """A user's code.

    Attributes:
        make_loader: returns a DataLoader with a number of samples.
        build: returns the model.
        judge: see `judge_classes`.
        task: the name of a built-in task, or a class.
        call: returns the outputs and the targets, given the model and a batch.
        data: keys of the topology's section `data`.
        labels: the names of the classes.
        said: a part of each line that `validate` and the summary must have.
    """

    make_loader: Callable[[int], Any]
    build: Callable[[], nn.Module]
    judge: Callable[..., Any] = judge_classes
    task: Any = "classification"
    call: Callable[..., Any] = call_with_pair
    data: Mapping[str, Any] = field(default_factory=dict)
    labels: list[str] | None = None
    said: tuple[str, ...] = ()


def with_loss(row, base, criterion, said=()):
    """Return a row whose task replaces only the loss."""

    class OwnLoss(base):
        def loss(self, model, batch):
            return criterion(*row.call(model, batch))

    return replace(row, task=OwnLoss, said=(*said, OWN_LOSS))


def with_task(row, base, criterion):
    """Return a row whose task defines everything, given a loss with the argument `reduction`."""

    def compute_losses(outputs, targets):
        return criterion(outputs, targets, reduction="none").reshape(len(targets), -1).sum(1)

    class OwnTask(base):
        def loss(self, model, batch):
            return compute_losses(*row.call(model, batch)).mean()

        def metrics(self, model, batch):
            return {"examples": len(row.call(model, batch)[1])}

        def scores(self, model, batch):
            return {"error": compute_losses(*row.call(model, batch))}

    def judge(outputs, targets):
        losses = compute_losses(outputs, targets)
        return {"loss": losses.mean()}, {"error": losses}

    return replace(row, task=OwnTask, judge=judge, said=())


class ScaledHuber(hierfl.Regression):
    def loss(self, model, batch):
        mean, deviation = self.target_scale
        return functional.huber_loss(model(batch[0])[:, 0], (batch[1] - mean) / deviation)


class Detector(nn.Sequential):
    """Like torchvision's detectors, it returns losses in training mode, and else predictions."""

    def __init__(self):
        super().__init__(nn.BatchNorm1d(6), nn.Linear(6, 3))

    def forward(self, inputs, labels=None):
        logits = super().forward(inputs)
        return {"classes": cross_entropy(logits, labels)} if self.training else logits


class Detection(hierfl.Classification):
    def loss(self, model, batch):
        return model(*batch)["classes"]

    def metrics(self, model, batch):
        logits = model(batch[0])
        return {"examples": len(logits), "error": cross_entropy(logits, batch[1], reduction="sum")}


class SwitchingDetection(Detection):
    def loss(self, model, batch):
        return super().loss(model.train(), batch)


def judge_detections(logits, labels):
    return {"error": cross_entropy(logits, labels)}, judge_classes(logits, labels)[1]


def build_for_mean_of_text():
    return Net(lambda table, tokens: table(tokens).mean(1), nn.Embedding(END, 3))


class RawMetric(hierfl.Regression):
    def metrics(self, model, batch):
        distance = (model(batch[0])[:, 0] - batch[1]).abs().sum()
        return super().metrics(model, batch) | {"distance": distance}


OWN_LOSS = "unless your task defines `metrics`"
SCALED_TARGETS = "the targets are standardized"
SCALED_BYTES = "standardized bytes"
UNSCALED = {"standardize": "none"}

cross_entropy = functional.cross_entropy
binary_entropy = functional.binary_cross_entropy_with_logits
flat = nn.Flatten(0)

CLASSES = Combination(three_classes, linear(3))
ONE_LOGIT = Combination(float_classes, linear(1, flat), judge_one_logit)
LABELS = Combination(several_labels, linear(4))
TUPLE = Combination(three_classes, build_with_features, call=call_for_second)
TRIPLES = Combination(make_triples, build_for_two_inputs, call=call_with_triple)
DICTS = Combination(make_dicts, build_for_two_inputs, call=call_with_dict)
VALUES = Combination(values, linear(1), judge_values, "regression", said=(SCALED_TARGETS,))
FLAT_VALUES = replace(VALUES, build=linear(1, flat))
GRIDS = replace(VALUES, make_loader=grids, build=linear(6, nn.Unflatten(1, (3, 2))))
PIXELS = Combination(make_masks, lambda: nn.Conv2d(2, 5, 1), judge_pixels, "segmentation")
VOID_PIXELS = replace(PIXELS, make_loader=partial(make_masks, void=255))
TOKENS = Combination(make_token_pairs, TiedModel, judge_tokens, "next-token")
TIME_FIRST = Combination(
    collated(lambda texts: (pad(texts).T, label_texts(texts))), partial(build_for_texts, 0)
)
SIGMOID_OF_PAIRS = Combination(
    lambda count: DataLoader([((x[:3], x[3:]), y) for x, y in float_classes(count).dataset], 16),
    lambda: Net(lambda layer, pair: layer(torch.cat(pair, 1))[:, 0].sigmoid(), nn.Linear(6, 1)),
)

COMBINATIONS = {
    "classes": CLASSES,
    "named classes": replace(CLASSES, labels=NAMES),
    "more names than outputs": replace(CLASSES, labels=[*NAMES, "lie"]),
    "more outputs than names": replace(CLASSES, build=linear(62), labels=NAMES),
    "classes without samples": Combination(
        rows(lambda x: 4 * x[:, :3].argmax(1)), linear(10), said=("6 of the class numbers",)
    ),
    "pretrained head": replace(CLASSES, build=build_pretrained, labels=NAMES),
    "log_softmax": replace(CLASSES, build=linear(3, nn.LogSoftmax(1))),
    "softmax": Combination(
        three_classes, linear(3, nn.Softmax(1)), judge_probabilities, said=("final softmax",)
    ),
    "one logit": Combination(two_classes, linear(1), judge_one_logit),
    "one logit, flat": ONE_LOGIT,
    "one logit, column of targets": Combination(
        rows(lambda x: (x[:, :1] > 0).float()), linear(1), judge_one_logit
    ),
    "one logit, own loss": with_loss(ONE_LOGIT, hierfl.Classification, binary_entropy),
    "sigmoid, own loss": with_loss(
        Combination(float_classes, linear(1, nn.Sigmoid(), flat), judge_one_probability),
        hierfl.Classification,
        functional.binary_cross_entropy,
        ("ends in a sigmoid",),
    ),
    "sigmoid, own task": with_task(SIGMOID_OF_PAIRS, hierfl.Task, functional.binary_cross_entropy),
    "bytes": Combination(make_bytes, build_for_bytes, said=(SCALED_BYTES,)),
    "bytes, unscaled": Combination(make_bytes, build_for_bytes, data=UNSCALED),
    "several labels": with_task(LABELS, hierfl.Task, binary_entropy),
    "several labels, subclass": with_task(LABELS, hierfl.Classification, binary_entropy),
    "soft labels": with_task(
        Combination(rows(lambda x: x.softmax(1)), linear(6)), hierfl.Classification, cross_entropy
    ),
    "unlabelled samples": with_task(
        Combination(rows(lambda x: x[:, :4].argmax(1) - 1), linear(3)),
        hierfl.Classification,
        partial(cross_entropy, ignore_index=-1),
    ),
    "tuple of outputs": with_loss(TUPLE, hierfl.Classification, cross_entropy, ("outputs[1]",)),
    "two arguments": with_task(TRIPLES, hierfl.Classification, cross_entropy),
    "dicts": with_task(DICTS, hierfl.Classification, cross_entropy),
    "padding": Combination(
        collated(lambda texts: (pad(texts), label_texts(texts))), build_for_texts
    ),
    "padding, time first": with_task(TIME_FIRST, hierfl.Task, cross_entropy),
    "packed sequences": with_task(
        Combination(
            collated(
                lambda texts: (
                    pack_sequence([text[:, None] / END for text in texts], enforce_sorted=False),
                    label_texts(texts),
                )
            ),
            lambda: Net(lambda gru, packed: gru(packed)[1][0], nn.GRU(1, 3)),
        ),
        hierfl.Task,
        cross_entropy,
    ),
    "padded tags": with_task(
        Combination(
            collated(lambda texts: (pad(texts), pad([text % 3 for text in texts], -100))),
            lambda: Net(lambda table, tokens: table(tokens).mT, nn.Embedding(END, 3)),
        ),
        hierfl.Task,
        cross_entropy,
    ),
    "padded values": with_task(
        Combination(
            collated(lambda texts: (pad(texts), pad(texts) / 2)),
            lambda: nn.Sequential(nn.Embedding(END, 1, padding_idx=0), nn.Flatten()),
        ),
        hierfl.Regression,
        functional.mse_loss,
    ),
    "values": VALUES,
    "values, flat": FLAT_VALUES,
    "values, unscaled": replace(VALUES, data=UNSCALED, said=()),
    "values in their shape": GRIDS,
    "raw loss": with_loss(FLAT_VALUES, hierfl.Regression, functional.huber_loss),
    "raw loss in their shape": with_loss(GRIDS, hierfl.Regression, functional.l1_loss),
    "raw loss of a tuple": with_loss(
        replace(VALUES, build=partial(build_with_features, 1), call=call_for_second),
        hierfl.Regression,
        lambda outputs, targets: functional.mse_loss(outputs[:, 0], targets),
        ("outputs[1]",),
    ),
    "standardized loss": replace(VALUES, task=ScaledHuber, said=(SCALED_TARGETS, OWN_LOSS)),
    "loss of another scale": with_loss(
        FLAT_VALUES,
        hierfl.Regression,
        lambda outputs, targets: functional.mse_loss(outputs, targets / 100),
        (SCALED_TARGETS, "a trial does not show"),
    ),
    "raw metric": replace(VALUES, task=RawMetric, said=(SCALED_TARGETS, "metrics (distance)")),
    "autoencoder with a code": with_loss(
        Combination(
            values,
            partial(build_with_features, 6),
            judge_reconstruction,
            call=lambda model, batch: (model(batch[0])[1], batch[0]),
        ),
        hierfl.Reconstruction,
        functional.l1_loss,
        ("outputs[1]",),
    ),
    "pixels": PIXELS,
    "void pixels": replace(
        with_task(VOID_PIXELS, hierfl.Segmentation, partial(cross_entropy, ignore_index=255)),
        said=("253 of the class numbers",),
    ),
    "tied weights, bytes as tokens": replace(
        TOKENS,
        make_loader=lambda n: DataLoader(TensorDataset(torch.randint(1, END, (n, 8)).byte()), 16),
        call=call_with_tokens,
    ),
    "tokens with targets": TOKENS,
    "tokens with a mask": replace(TOKENS, make_loader=make_masked_tokens, call=call_with_tokens),
    "tokens of a tokenizer": replace(
        TOKENS, make_loader=make_tokenizer_dicts, call=call_like_transformers
    ),
    "padded tokens": replace(TOKENS, make_loader=collated(shift_texts)),
    "detector": Combination(three_classes, Detector, judge_detections, Detection),
    "loss calls train()": Combination(
        three_classes, Detector, judge_detections, SwitchingDetection
    ),
    "file names": Combination(make_named, linear(3)),
    "file names, own task": with_task(
        Combination(make_named, linear(3)), hierfl.Task, cross_entropy
    ),
    "mixup": with_task(Combination(make_mixed_pairs, linear(3)), hierfl.Task, cross_entropy),
    "mixup, subclass": with_task(
        Combination(make_mixed_pairs, linear(3)), hierfl.Classification, cross_entropy
    ),
    "whole batches": Combination(partial(make_named, collate_fn=collate_whole_batch), linear(3)),
    "squeezed batches": Combination(partial(make_named, collate_fn=collate_and_squeeze), linear(3)),
    "unpadded tests": Combination(make_unpadded_tests, build_for_mean_of_text),
    "uncollated tests": Combination(
        partial(make_unpadded_tests, collates_tests=False), build_for_mean_of_text
    ),
}

LAST_LAYER = "Change its last layer"

REFUSALS = {
    "too few outputs": (replace(CLASSES, build=linear(2)), LAST_LAYER, "classes"),
    "too few for the names": (
        replace(CLASSES, build=linear(2), labels=NAMES),
        LAST_LAYER,
        "named classes",
    ),
    "one logit for three": (replace(CLASSES, build=linear(1)), LAST_LAYER, "classes"),
    "swapped axes": (
        replace(GRIDS, build=linear(6, nn.Unflatten(1, (2, 3)))),
        LAST_LAYER,
        "values in their shape",
    ),
    "too few tokens": (
        replace(TOKENS, build=partial(TiedModel, END)),
        LAST_LAYER,
        "tokens with targets",
    ),
    "float64": (replace(CLASSES, build=lambda: linear(3)().double()), "model.float()", "classes"),
    "tuple without a loss": (TUPLE, "define the loss yourself", "tuple of outputs"),
    "labels without a loss": (LABELS, "subclass of hierfl.Task", "several labels"),
    "labels without metrics": (
        with_loss(LABELS, hierfl.Classification, binary_entropy),
        "Define metrics",
        "several labels, subclass",
    ),
    "arguments without metrics": (
        with_loss(TRIPLES, hierfl.Classification, cross_entropy),
        "Define metrics",
        "two arguments",
    ),
    "dicts without a loss": (DICTS, "a task of your own", "dicts"),
    "time first without a loss": (TIME_FIRST, "batch_first=True", "padding"),
    "void without a loss": (VOID_PIXELS, "need the target -100", "pixels"),
    "hidden sigmoid": (SIGMOID_OF_PAIRS, "subclass of hierfl.Task", "sigmoid, own task"),
}
"""What is refused, the remedy that the error names, and the combination that follows it."""

ROWS = COMBINATIONS | {name: refusal[0] for name, refusal in REFUSALS.items()}
TASK_NAMES = {name: f"Task{number}" for number, name in enumerate(ROWS)}
globals().update({TASK_NAMES[name]: row.task for name, row in ROWS.items()})


def load(row, name=""):
    """Return the same data at each call; with a `name`, a device's own."""
    make_loader = ROWS[row].make_loader
    with torch.random.fork_rng():
        torch.manual_seed(sum(name.encode()))
        return hierfl.Data(make_loader(120), make_loader(80), labels=ROWS[row].labels)


def load_shared(row):
    return load(row)


def build(row):
    return ROWS[row].build()
