"""With this folder on PYTHONPATH, `Strategy.start` polls in every process; see polling_start.py.

Flower is changed when it is imported, so that processes without it start as fast as ever.
"""

import sys
from importlib.machinery import PathFinder

STRATEGY_MODULE = "flwr.serverapp.strategy.strategy"


class PollingFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != STRATEGY_MODULE:
            return None
        spec = PathFinder.find_spec(name, path)
        load = spec.loader.exec_module

        def load_and_change(module):
            load(module)
            from polling_start import make_polling_start

            module.Strategy.start = make_polling_start(module.Strategy.start)

        spec.loader.exec_module = load_and_change
        return spec


sys.meta_path.insert(0, PollingFinder)
