"""hierfl: hierarchical federated learning on real machines, one bit per coordinate and step.

The public API. Each name is imported at its first use, so that `import hierfl` is fast, and edges
do not import torch:

    Algorithm        base class of your own algorithms (`algorithm.name: my_app.algo:Mine`)
    RoundOpening     mixin for an algorithm with an exchange at the start of a round
    LocalSteps       mixin for an algorithm whose ballots need several gradients
    Abstention       raised by an algorithm's `ballot` if a device does not vote in a step
    Codec            the interface of your own codecs (`downlink.codec: my_app.codecs:Mine`)
    RandomizedCodec  base class of your own codecs that draw random numbers
    PayloadSizes     the result of a codec's `sizes()`
    Task             base class of your own tasks (`task: my_app.task:Mine`)
    Classification   the built-in default task, with cross-entropy and accuracy
    Regression       the built-in task for real-valued targets
    Reconstruction   the built-in task for autoencoders
    Segmentation     the built-in task for a class per pixel
    NextToken        the built-in task for language models
    Reader           base class of your own file formats (`data.dataset.format: my_app.logs:Mine`)
    Data             the result of a task's `load`
    Node             the argument of a task's `load`
    Facts            the argument of a task's `build`: a summary of all nodes' data
    LinkGrid         Flower's Grid over hierfl's links, for any Flower Strategy
    LinkClient       connects any Flower ClientApp to a LinkGrid
    run              runs a federation on this machine, and returns its `Run`
    load_run         reads a run folder, and returns its `Run`
    load_model       loads a trained model: `load_model("runs/garden").predict(table)`
    load_node_state  reads the `context.state` that a node of a Flower app has saved
    compare          runs several algorithms with several seeds
    Run              metrics, plot, model and summary of a run, with a display for notebooks
    Comparison       the result of `compare`
    Topology         a topology built in Python, with the keys and errors of the YAML file
    Callback         receives the events of `run`
    flower           compression in a Flower app: `flower.onebit()`, `flower.Compressed(strategy)`
    optim            votes in a Flower app: `optim.vote(optimizer)`, `optim.SignSGD(parameters)`
    load_config      reads and checks a topology file
    Config           the result of `load_config`
    HierflError      base class of all errors that a user can correct
    ResultWarning    the category of the warnings about a result of `run` or `compare`
"""

from __future__ import annotations

import os as _os
import sys as _sys

# gRPC reads this variable at import. By default, gRPC's fork handlers restart its threads in a
# forked child (such as a DataLoader worker), where they crash on the parent's connections.
if "grpc" not in _sys.modules:
    _os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# gRPC prints a line for each failed handshake, past all limits on log lines: for TLS at the level
# INFO, for a proxy at the level ERROR. The status of a failed call has the reason too.
_os.environ.setdefault("GRPC_VERBOSITY", "NONE")

TYPE_CHECKING = False  # type checkers assume True; the import of typing would take time
if TYPE_CHECKING:
    from hierfl import flower, optim
    from hierfl.algorithms.base import Abstention, Algorithm, LocalSteps
    from hierfl.algorithms.opening import RoundOpening
    from hierfl.api.run import Callback, Run, load_run, run
    from hierfl.api.topology import Topology
    from hierfl.apps.saved_state import load_node_state
    from hierfl.codecs.base import Codec, PayloadSizes, RandomizedCodec
    from hierfl.config import Config, load_config
    from hierfl.datastats.facts import Facts
    from hierfl.errors import HierflError, ResultWarning
    from hierfl.experiments.comparison import Comparison, compare
    from hierfl.flower.link.voting_client import LinkClient
    from hierfl.flower.link_grid import LinkGrid
    from hierfl.learning.data.readers.base import Reader
    from hierfl.learning.data.types import Data, Node
    from hierfl.learning.inference.saved_model import load_model
    from hierfl.learning.training.tasks import (
        Classification,
        NextToken,
        Reconstruction,
        Regression,
        Segmentation,
        Task,
    )

    __version__: str

__all__ = [
    "Abstention",
    "Algorithm",
    "Callback",
    "Classification",
    "Codec",
    "Comparison",
    "Config",
    "Data",
    "Facts",
    "HierflError",
    "LinkClient",
    "LinkGrid",
    "LocalSteps",
    "NextToken",
    "Node",
    "PayloadSizes",
    "RandomizedCodec",
    "Reader",
    "Reconstruction",
    "Regression",
    "ResultWarning",
    "RoundOpening",
    "Run",
    "Segmentation",
    "Task",
    "Topology",
    "__version__",
    "compare",
    "flower",
    "load_config",
    "load_model",
    "load_node_state",
    "load_run",
    "optim",
    "run",
]

# An installation has the packages cloud, edge, clients and deploy in this folder. In a clone they
# are one level up. The symlinks to them serve linters and type checkers, but are missing in
# Flower's app bundles and with Git on Windows.
if not _os.path.isdir(f"{__path__[0]}/cloud"):
    __path__.append(f"{__path__[0]}/..")

_MODULES = {
    "Abstention": "hierfl.algorithms.base",
    "Algorithm": "hierfl.algorithms.base",
    "Classification": "hierfl.learning.training.tasks",
    "Codec": "hierfl.codecs.base",
    "Config": "hierfl.config",
    "Data": "hierfl.learning.data.types",
    "Facts": "hierfl.datastats.facts",
    "HierflError": "hierfl.errors",
    "ResultWarning": "hierfl.errors",
    "LinkClient": "hierfl.flower.link.voting_client",
    "LinkGrid": "hierfl.flower.link_grid",
    "LocalSteps": "hierfl.algorithms.base",
    "NextToken": "hierfl.learning.training.tasks",
    "Node": "hierfl.learning.data.types",
    "PayloadSizes": "hierfl.codecs.base",
    "RandomizedCodec": "hierfl.codecs.base",
    "Reconstruction": "hierfl.learning.training.tasks",
    "Reader": "hierfl.learning.data.readers.base",
    "Regression": "hierfl.learning.training.tasks",
    "RoundOpening": "hierfl.algorithms.opening",
    "Segmentation": "hierfl.learning.training.tasks",
    "Task": "hierfl.learning.training.tasks",
    "Comparison": "hierfl.experiments.comparison",
    "Run": "hierfl.api.run",
    "Topology": "hierfl.api.topology",
    "Callback": "hierfl.api.run",
    "compare": "hierfl.experiments.comparison",
    "flower": "hierfl.flower",
    "load_config": "hierfl.config",
    "load_model": "hierfl.learning.inference.saved_model",
    "load_node_state": "hierfl.apps.saved_state",
    "load_run": "hierfl.api.run",
    "optim": "hierfl.optim",
    "run": "hierfl.api.run",
}


def __getattr__(name: str) -> object:
    if name == "__version__":
        from hierfl.version import __version__

        value: object = __version__
    elif name in _MODULES:
        from importlib import import_module

        home = import_module(_MODULES[name])
        value = home if home.__name__ == f"{__name__}.{name}" else getattr(home, name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
