"""`flower_run.py` in Flower's simulation: python FILE APP_FOLDER NODES ROUNDS."""

import sys
import tomllib
from copy import copy
from pathlib import Path

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.simulation import run_simulation

FOLDER = Path(sys.argv[1])
NODES = int(sys.argv[2])
ROUNDS = int(sys.argv[3])
CONFIG = tomllib.loads((FOLDER / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]

server = ServerApp()


class Client(ClientApp):
    """The app's ClientApp, with its run config, which `run_simulation` does not take."""

    def __call__(self, message, context):
        from digits.client_app import app

        context = copy(context)  # Flower fails a reply if the run config has changed
        context.run_config = CONFIG
        return app(message, context)


@server.main()
def main(grid, context):
    from digits.server_app import app

    context.run_config = {**CONFIG, "num-server-rounds": ROUNDS}
    app(grid, context)


if __name__ == "__main__":
    run_simulation(server, Client(), NODES)
