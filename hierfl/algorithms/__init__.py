"""The algorithms, one file each, and the lookup of an algorithm by its name in a topology."""

from __future__ import annotations

from difflib import get_close_matches

from hierfl.algorithms.base import Algorithm
from hierfl.algorithms.dc_hier_signsgd import DCHierSignSGD
from hierfl.algorithms.distributed_lion import DistributedLion, DistributedLionMean
from hierfl.algorithms.ef_fedavg import EFFedAvg
from hierfl.algorithms.ef_lion import EFLion
from hierfl.algorithms.ef_muon import EFMuon
from hierfl.algorithms.ef_signsgd import EFSignSGD
from hierfl.algorithms.hier_fedavg import HierFedAvg
from hierfl.algorithms.hier_qsgd import HierQSGD
from hierfl.algorithms.hier_sgd import HierSGD
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.algorithms.signsgd_fv import SignSGDFV
from hierfl.algorithms.sparse_signsgd import SparseSignSGD
from hierfl.algorithms.sparseloco import SparseLoCo
from hierfl.algorithms.sto_signsgd import StoSignSGD
from hierfl.algorithms.tally_corrected import TallyCorrected
from hierfl.algorithms.z_signfedavg import ZSignFedAvg
from hierfl.errors import ConfigError
from hierfl.loader import import_object

BUILT_IN_ALGORITHMS: dict[str, type[Algorithm]] = {
    "hier-signsgd": HierSignSGD,
    "dc-hier-signsgd": DCHierSignSGD,
    "hier-sgd": HierSGD,
    "ef-muon": EFMuon,
    "ef-lion": EFLion,
    "ef-signsgd": EFSignSGD,
    "tally-corrected": TallyCorrected,
    "sparse-signsgd": SparseSignSGD,
    "hier-qsgd": HierQSGD,
    "hier-fedavg": HierFedAvg,
    "ef-fedavg": EFFedAvg,
    "distributed-lion": DistributedLion,
    "distributed-lion-mean": DistributedLionMean,
    "z-signfedavg": ZSignFedAvg,
    "sto-signsgd": StoSignSGD,
    "signsgd-fv": SignSGDFV,
    "sparseloco": SparseLoCo,
}


def load_algorithm_class(name: str) -> type[Algorithm]:
    """Return an algorithm by the name of a built-in one or by a "module:attribute" reference.

    Raises:
        ConfigError: if the class does not exist, is not an algorithm or lacks methods.
    """
    if ":" not in name:
        if name in BUILT_IN_ALGORITHMS:
            return BUILT_IN_ALGORITHMS[name]
        close_matches = get_close_matches(name, BUILT_IN_ALGORITHMS, n=1)
        raise ConfigError(
            "algorithm.name",
            f"there is no algorithm {name!r}"
            + (f"; did you mean {close_matches[0]}?" if close_matches else ""),
            f"Built in are {', '.join(BUILT_IN_ALGORITHMS)}. "
            "For your own, use my_package.algo:MySign.",
        )
    loaded_class = import_object(name, "algorithm.name")
    if not (isinstance(loaded_class, type) and issubclass(loaded_class, Algorithm)):
        raise ConfigError(
            "algorithm.name",
            f"{name} is not a subclass of hierfl.Algorithm",
        )
    if missing := sorted(loaded_class.__abstractmethods__):
        raise ConfigError(
            "algorithm.name",
            f"{name} lacks {', '.join(missing)}",
            "hierfl.Algorithm describes these methods.",
        )
    return loaded_class
