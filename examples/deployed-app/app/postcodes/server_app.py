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
    # Its nodes are the edges, and one is enough.
    strategy = FedAvg(min_train_nodes=1, min_evaluate_nodes=1, min_available_nodes=1)
    arrays = ArrayRecord(build_model().state_dict())
    result = strategy.start(grid, arrays, context.run_config["num-server-rounds"])
    torch.save(result.arrays.to_torch_state_dict(), "final_model.pt")
