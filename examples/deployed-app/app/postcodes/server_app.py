"""The ServerApp, which saves the model into its working folder."""

import torch
from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from postcodes.model import build_model

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    print(f"training with PyTorch {torch.__version__}")
    strategy = FedAvg()
    arrays = ArrayRecord(build_model().state_dict())
    result = strategy.start(grid, arrays, context.run_config["num-server-rounds"])
    torch.save(result.arrays.to_torch_state_dict(), "final_model.pt")
