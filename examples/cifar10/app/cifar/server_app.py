"""The Flower ServerApp."""

from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from cifar.model import build_resnet
from cifar.task import load_samples, measure_accuracy

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    rounds = config["num-server-rounds"]
    test = load_samples(Path(config["data"], "test.npz"))
    torch.manual_seed(config["seed"])
    net = build_resnet(config["width"]).to(config["device"])

    def evaluate(round_: int, arrays: ArrayRecord) -> MetricRecord | None:
        if round_ == 0 or (round_ < rounds and round_ % config["evaluate-every"]):
            return None
        net.load_state_dict(arrays.to_torch_state_dict())
        return MetricRecord({"accuracy": measure_accuracy(net, test, config["device"])})

    strategy = FedAvg(fraction_evaluate=0)
    strategy.start(grid, ArrayRecord(net.state_dict()), rounds, evaluate_fn=evaluate)
    if config["model-file"]:  # the last evaluation has loaded the final weights
        torch.save(net.cpu().state_dict(), config["model-file"])
