"""The Flower ServerApp."""

import json
from pathlib import Path

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

import hierfl
from digits_onebit.task import Net

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    torch.manual_seed(1)
    strategy = hierfl.flower.Compressed(FedAvg(fraction_train=1.0))
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(Net().state_dict()),
        train_config=ConfigRecord({"lr": context.run_config["learning-rate"]}),
        num_rounds=context.run_config["num-server-rounds"],
    )
    if results := context.run_config["results"]:
        rounds = {
            "train": result.train_metrics_clientapp,
            "evaluate": result.evaluate_metrics_clientapp,
        }
        Path(results).write_text(
            json.dumps({k: {n: dict(m) for n, m in v.items()} for k, v in rounds.items()}),
            encoding="utf-8",
        )
