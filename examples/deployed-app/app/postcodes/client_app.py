"""The ClientApp, which reads the folder that `scans` of its node config names."""

from functools import cache

import torch
from datasets import Dataset
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr_datasets.utils import divide_dataset

from postcodes.model import build_model

BATCH_SIZE = 32
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"

app = ClientApp()


@cache
def load_scans(folder: str):
    """Return the pixels and the digits for "train" and for "test"."""
    parts = divide_dataset(Dataset.from_json(f"{folder}/scans.jsonl"), {"train": 0.8, "test": 0.2})
    return {
        name: [torch.tensor(part[:][column], device=DEVICE) for column in ("pixels", "digit")]
        for name, part in parts.items()
    }


def receive_model(message: Message):
    model = build_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return model.to(DEVICE)


@app.train()
def train(message: Message, context: Context) -> Message:
    model = receive_model(message)
    pixels, digits = load_scans(context.node_config["scans"])["train"]
    optimizer = torch.optim.SGD(model.parameters(), context.run_config["learning-rate"])
    for batch in torch.randperm(len(digits)).split(BATCH_SIZE):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(pixels[batch]), digits[batch]).backward()
        optimizer.step()
    metrics = MetricRecord({"num-examples": len(digits)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    pixels, digits = load_scans(context.node_config["scans"])["test"]
    is_correct = receive_model(message)(pixels).argmax(1) == digits
    metrics = {"accuracy": is_correct.float().mean().item(), "num-examples": len(digits)}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)
