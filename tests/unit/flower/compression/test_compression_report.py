"""A run says what rounding did."""

import logging
import re

import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from hierfl.flower import Compressed, OneBit
from tests.unit.flower.compression.federation import Federation, draw, rms

ONE_NODE = {"fraction_evaluate": 0.0, "min_train_nodes": 1, "min_available_nodes": 1}


@pytest.fixture(autouse=True)
def _flower_log(_quiet_flower, monkeypatch, caplog):
    for name, value in {"disabled": False, "propagate": True}.items():
        monkeypatch.setattr(logging.getLogger("flwr"), name, value)
    caplog.set_level(logging.INFO, "flwr")


def train(strategy, rounds):
    federation = Federation(lambda index, got: [got[0], (2 * got[1] + draw(index)) / 3], 1)
    first = ArrayRecord([draw(8), draw(9)])
    return strategy.start(federation.link, first, num_rounds=rounds).arrays["1"].numpy()


def make_fedavg():
    return FedAvg(**ONE_NODE)


@pytest.mark.parametrize(("rounds", "warns"), [(1, True), (10, False)])
def test_the_last_lines_have_the_noise_and_warn_if_it_is_large(caplog, rounds, warns):
    plain = train(make_fedavg(), rounds)
    percent = 100 * rms(train(OneBit(make_fedavg()), rounds) - plain) / plain.std()
    (shown,) = re.findall(r"noise in the final model is about (\S+)% .* array 1\b", caplog.text)
    assert percent / 2 < float(shown) < 2 * percent
    assert ("exact_arrays=['1']" in caplog.messages[-1]) == warns


@pytest.mark.parametrize(("wrapper", "count"), [(OneBit, 1), (Compressed, 0)])
def test_only_one_bit_says_that_it_is_coarse_and_estimates_noise(caplog, wrapper, count):
    train(wrapper(make_fedavg()), 10)
    assert "bits per coordinate" in caplog.text
    assert len(re.findall("coarse.*regression.*--compress", caplog.text)) == count
    assert len(re.findall("noise.*does not mean that it is harmless", caplog.text)) == count


def test_the_remedy_of_the_warning_removes_the_noise(caplog):
    model = train(OneBit(make_fedavg(), exact_arrays=["1"]), 1)
    assert "no rounding noise" in caplog.messages[-1]
    assert rms(model - train(make_fedavg(), 1)) == 0


def test_an_exemption_that_matches_nothing_is_named_once(caplog):
    train(OneBit(make_fedavg(), exact_arrays=["centers", 0]), 4)
    assert caplog.text.count("no message has had an array centers;") == 1


def test_a_strategys_exception_mentions_compression():
    class Failing(FedAvg):
        def aggregate_train(self, server_round, replies):
            raise ValueError("not positive definite")

    with pytest.raises(ValueError, match="not positive definite") as caught:
        train(OneBit(OneBit(Failing(**ONE_NODE))), 1)
    assert ["compression" in note for note in caught.value.__notes__] == [True]


@pytest.mark.parametrize(
    ("error", "failing_round"),
    [(ValueError, 1), (ValueError, 2), (FileNotFoundError, None), (KeyError, None)],
)
def test_an_error_that_rounding_cannot_cause_has_no_advice_on_it(error, failing_round):
    rounds = []

    def fit(index, got):
        rounds.append(index)
        if len(rounds) == failing_round:
            raise FileNotFoundError("train.csv")
        return [got[0] + draw(index)]

    def evaluate(number, arrays):
        if number == (failing_round or 2):
            raise error

    link = Federation(fit, 1).link
    with pytest.raises(error) as caught:
        Compressed(make_fedavg()).start(link, ArrayRecord([draw(8)]), 2, evaluate_fn=evaluate)
    assert not hasattr(caught.value, "__notes__")
