"""The types that a user's type checker must infer. mypy checks this file; nothing runs it."""

from typing import assert_type

from flwr.app import ArrayRecord
from flwr.server import strategy as older
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result

from hierfl.flower import Compressed, OneBit


def check_compressing_strategies(grid: Grid) -> None:
    assert_type(Compressed(FedAvg()), Compressed)
    assert_type(Compressed(FedAvg(), exact_arrays=["bias"]).start(grid, ArrayRecord()), Result)
    assert_type(OneBit(FedAvg(), codec="sign"), OneBit)
    # mypy reports an `ignore` that is not needed, so these calls must be errors.
    Compressed(FedAvg(), codec="sign")  # type: ignore[call-overload]
    Compressed(FedAvg)  # type: ignore[call-overload]


def check_older_strategy() -> None:
    _: older.Strategy = Compressed(older.FedAvg())
