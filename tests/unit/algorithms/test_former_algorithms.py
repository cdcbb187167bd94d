"""Algorithms that were written for an earlier release do what they did there, or are refused."""

from __future__ import annotations

import importlib
from collections.abc import Sequence

import numpy as np
import pytest

from hierfl.algorithms import load_algorithm_class
from hierfl.algorithms.base import (
    EdgeRound,
    LocalSteps,
    Settings,
    State,
    Step,
    WeightedReport,
    count_local_steps,
)
from hierfl.algorithms.hier_fedavg import HierFedAvg
from hierfl.algorithms.hier_signsgd import HierSignSGD
from hierfl.algorithms.opening import EmptyRoundOpening, RoundOpening, get_round_opening
from hierfl.codecs import Sign
from hierfl.compat.adapters.algorithms import adapted
from hierfl.errors import ConfigError
from hierfl.link.link_grid import LinkGrid
from hierfl.numerics.layout import Layout

pytestmark = pytest.mark.filterwarnings("ignore:.* is now :FutureWarning")

LAYOUT = Layout(("w",), ((8,),))
AT = Step(1, "a", 1, 0, np.float32(0.1))


class Opened(HierSignSGD):
    """An algorithm with an opening, as it was written."""

    opening_batches = 2
    uplinks = ("tally",)

    def part(self, gradient: np.ndarray, at: Step) -> bytes:
        return gradient.astype("<f4").tobytes()

    def gather(self, shares: Sequence[float], parts: Sequence[bytes], at: Step) -> bytes:
        return parts[0]

    def respond(self, own: bytes, common: bytes, at: Step) -> bytes:
        return common

    def heed(self, state: State, answer: bytes, at: Step) -> None:
        state["heard"] = np.frombuffer(answer, "<f4")

    def opening_sizes(self) -> tuple[int, int, int, int]:
        return 32, 32, 32, 32

    def sizes(self) -> tuple[int, int, int]:  # type: ignore[override]
        return 1, 1, 1


def test_a_former_opening_takes_place() -> None:
    with pytest.warns(FutureWarning, match=r"Opened.part is now contribute.*RoundOpening"):
        kind = adapted(Opened)
    algorithm = kind(LAYOUT, Settings())
    opening = get_round_opening(algorithm)
    assert isinstance(opening, RoundOpening) and not isinstance(opening, EmptyRoundOpening)
    assert opening.opening_batches == 2 and kind.uplink_kind == "tally"
    payload = opening.contribute(np.ones(8, np.float32), AT)
    state: State = {}
    opening.accept(state, opening.respond(b"", opening.combine([1.0], [payload], AT), AT), AT)
    assert state["heard"].tolist() == [1.0] * 8
    assert algorithm.decision_size(3) == 1


class Twice(HierFedAvg):
    """A built-in algorithm whose local steps are twice as long."""

    def descend(self, state: State, weights: np.ndarray, gradient: np.ndarray, at: Step) -> None:
        super().descend(state, weights, gradient, at)  # type: ignore[misc]
        super().descend(state, weights, gradient, at)  # type: ignore[misc]


def test_former_local_steps_are_taken() -> None:
    algorithm = adapted(Twice)(LAYOUT, Settings(momentum=0.0))
    assert isinstance(algorithm, LocalSteps) and count_local_steps(algorithm) == 5
    weights = np.zeros(8, np.float32)
    algorithm.local_step(algorithm.device_state(), weights, np.ones(8, np.float32), AT)
    assert np.allclose(weights, -0.2)


class Lacking(HierSignSGD):
    """An opening of which only the devices' part was written."""

    opening_batches = 1

    def part(self, gradient: np.ndarray, at: Step) -> bytes:
        return b""


class Present(HierSignSGD, RoundOpening):
    """A present algorithm with methods of its own that have former names."""

    def part(self) -> bytes:
        return b""

    gather = HierSignSGD.ballot
    contribute = combine = respond = accept = opening_sizes = HierSignSGD.ballot  # type: ignore


def test_incomplete_algorithms_are_refused_and_current_ones_are_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert adapted(Present) is Present and adapted(HierFedAvg) is HierFedAvg
    monkeypatch.setattr("hierfl.algorithms.import_object", lambda name, key: Lacking)
    with pytest.raises(ConfigError, match="lacks accept, combine, opening_sizes, respond"):
        load_algorithm_class("mine:Lacking")


def test_a_report_without_its_step() -> None:
    with pytest.warns(FutureWarning, match=r"Counted.report\(self\) is now report\(self, at\)"):

        class Counted(EdgeRound):
            def add(self, device: int, ballot: bytes) -> None: ...

            def decide(self, at: Step) -> bytes:
                return b""

            def report(self) -> bytes:  # type: ignore[override]
                return b"7"

    assert Counted().report(AT) == b"7"  # type: ignore[call-arg]


def test_former_names_of_modules_and_classes() -> None:
    with pytest.warns(FutureWarning, match=r"hierfl\.link\.server is now hierfl\.link\.link_grid"):
        server = importlib.import_module("hierfl.link.server")
    assert server.LinkGrid is LinkGrid
    assert importlib.import_module("hierfl.link.responder").Responder, "a MemoryGrid needs it"
    sign = importlib.import_module("hierfl.numerics.quantize.sign")
    assert sign.Sign is Sign
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("hierfl.numerics.nothing")
    base = importlib.import_module("hierfl.algorithms.base")
    assert base.Report is WeightedReport


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("algorithms.air_mean", "AirMean"),
        ("algorithms.common_scales", "CommonScales"),
        ("algorithms.ef_signsgd", "ScaledSigns"),
        ("algorithms.local_steps", "LocalSteps"),
        ("codecs.registry", "make_codec"),
        ("numerics.bit_counter", "BitCounter"),
    ],
)
def test_names_of_merged_modules_stay_importable(module: str, name: str) -> None:
    assert callable(getattr(importlib.import_module(f"hierfl.{module}"), name))
