from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from hierfl.config.types import NameWithOptions
from hierfl.errors import ConfigError, HierflError
from hierfl.learning.models.builder import set_training_mode, use_eval_mode
from hierfl.learning.models.flat_model import FlatModel
from hierfl.learning.training.tasks import Classification
from tests.unit.learning.conftest import build

OWN = """
from collections import namedtuple
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

def plain():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

def by_numpy():
    model = plain()
    model[1].weight.data = torch.from_numpy(np.random.rand(10, 64).astype(np.float32))
    return model

def asks(classes, seed=None):
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, classes))
    model.seed = seed
    return model

def takes_all(**given):
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, given["classes"]))
    model.given = given
    return model

def net(shape, classes, seed):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, classes))

def passes_on(**given):
    torch.rand(3)
    return net(**given)

def of_a_package(**given):
    return nn.Sequential(nn.Flatten(), wide(**given))

def wide(width):
    return nn.Linear(64, width)

def fails(**given):
    raise TypeError("mine")

def lazy():
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(10))

class Padded(nn.Linear):
    def forward(self, words):
        if not words.flatten(1).any(1).all():
            raise ValueError("an empty sequence")
        return super().forward(words.flatten(1))

def padded():
    return Padded(64, 10)

def demands(depth):
    return plain()

def empty():
    return nn.Sequential(nn.Flatten(), nn.AdaptiveAvgPool1d(10))

def frozen():
    return plain().requires_grad_(False)

class NoZeros(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(64, 10)

    def forward(self, inputs):
        assert inputs.flatten(1).any(1).all(), "an empty sample"
        return self.layer(inputs.flatten(1))

def wrong_classes():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 9))

def not_a_model():
    return 3

Pair = namedtuple("Pair", "logits aux")

@dataclass
class Output:
    loss: None
    logits: torch.Tensor

class Wrapped(nn.Linear):
    def __init__(self, kind):
        super().__init__(64, 10)
        self.kind = kind

    def forward(self, inputs):
        outputs = super().forward(inputs.flatten(1))
        return {
            "pair": (outputs, inputs),
            "tuple": Pair(outputs, inputs),
            "dict": {"out": outputs, "aux": inputs},
            "object": Output(None, outputs),
        }[self.kind]

def double():
    return plain().double()

number = 3
"""


@pytest.fixture(scope="module", autouse=True)
def own_nets(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder: Path = tmp_path_factory.mktemp("own")
    (folder / "some_nets.py").write_text(OWN)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield


def digits(name: NameWithOptions, seed: int = 0) -> torch.nn.Module:
    return build(name, seed=seed)


@pytest.mark.parametrize(("name", "d"), [("mlp", 101_770), ("cnn", 82_922), ("cnn-large", 985_938)])
def test_sizes_of_the_built_in_models(name: str, d: int) -> None:
    assert FlatModel(build(name, (1, 28, 28))).layout.d == d


@pytest.mark.parametrize("shape", [(1, 8, 8), (1, 28, 28), (3, 32, 32), (2, 13, 7), (1, 1, 1)])
@pytest.mark.parametrize("name", ["mlp", "cnn"])
def test_built_in_models_fit_any_image(name: str, shape: tuple[int, ...]) -> None:
    outputs = build(name, shape, 7)(torch.zeros(3, *shape))
    assert outputs.shape == (3, 7)


@pytest.mark.medium
def test_resnet18_has_no_buffers_and_keeps_small_images_large() -> None:
    model = build("resnet18", (3, 32, 32))
    assert list(model.buffers()) == []
    assert model.get_submodule("conv1")(torch.zeros(1, 3, 32, 32)).shape == (1, 64, 32, 32)
    assert FlatModel(model).layout.d == 11_173_962


@pytest.mark.parametrize(
    "name", ["mlp", "cnn", "some_nets:plain", "some_nets:lazy", "some_nets:by_numpy"]
)
def test_weights_depend_on_the_seed_alone(name: str) -> None:
    torch.manual_seed(1)
    first_weights = FlatModel(digits(name, 5)).weights
    torch.manual_seed(2)
    assert np.array_equal(FlatModel(digits(name, 5)).weights, first_weights)
    assert not np.array_equal(FlatModel(digits(name, 6)).weights, first_weights)


def test_torchs_random_state_is_left_alone() -> None:
    before = torch.get_rng_state()
    digits("cnn")
    assert torch.equal(torch.get_rng_state(), before)


def test_a_model_need_not_take_a_sequence_of_padding() -> None:
    assert digits("some_nets:padded").training


def test_an_own_model_may_fail_on_zeros() -> None:
    """A real batch shows whether it works; zeros are empty sequences, for example."""
    model = digits("some_nets:NoZeros")
    assert model.training and model(torch.ones(2, 1, 8, 8)).shape == (2, 10)


class Pretrained(nn.Module):
    """As a model of transformers: `from_pretrained` returns it in evaluation mode."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.dropout = nn.Linear(3, 3), nn.Dropout()

    @classmethod
    def from_pretrained(cls) -> Pretrained:
        return cls().eval()


def test_parts_in_evaluation_mode_remain_so() -> None:
    """A usual reason is a BatchNorm whose statistics must not change."""
    frozen = Pretrained.from_pretrained().requires_grad_(False)
    norm = nn.BatchNorm1d(3).eval()
    whole = set_training_mode(
        nn.Sequential(nn.Linear(3, 3), norm, frozen, Pretrained.from_pretrained())
    )
    modes = [part.training for part in whole.modules()]
    assert modes == [True, True, False, False, False, False, True, True, True]
    with use_eval_mode(whole):
        assert not any(part.training for part in whole.modules())
    assert [part.training for part in whole.modules()] == modes
    assert all(part.training for part in set_training_mode(whole.eval()).modules())


def test_own_functions_get_what_they_ask_for() -> None:
    assert digits("some_nets:plain").training
    assert digits("some_nets:asks", 9).seed == 9
    given = vars(digits("some_nets:takes_all"))["given"]
    assert {"shape": (1, 8, 8), "classes": 10, "seed": 0}.items() <= given.items()


def test_a_builder_that_forwards_all_arguments_need_not_know_newer_ones() -> None:
    """Builders of other packages know none of hierfl's arguments."""
    assert digits({"some_nets:of_a_package": {"width": 10}})
    with pytest.raises(HierflError, match="unexpected keyword argument 'widht'"):
        digits({"some_nets:of_a_package": {"widht": 10}})
    weights = FlatModel(digits("some_nets:passes_on", 3)).weights
    torch.manual_seed(3)
    torch.rand(3)
    assert torch.equal(torch.nn.Linear(64, 10).weight.flatten(), torch.tensor(weights[:640]))
    with pytest.raises(HierflError, match="mine"):
        digits("some_nets:fails")


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("cn", "no model 'cn'"),
        ("some_nets:demands", "requires the argument 'depth'"),
        ("some_nets:empty", "some_nets:empty has no trainable parameters"),
        ("some_nets:frozen", "some_nets:frozen has no trainable parameters"),
        ("some_nets:wrong_classes", r"must map 2 inputs to outputs of shape \(2, 10\)"),
        ("some_nets:not_a_model", "returned a int"),
        ("some_nets:number", "is a int, not a function"),
        ("some_nets:absent", "absent"),
    ],
)
def test_wrong_models_are_named(name: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said) as caught:
        digits(name)
    assert caught.value.path == "model"


@pytest.mark.parametrize(
    ("name", "said", "hint"),
    [
        ({"some_nets:Wrapped": {"kind": "pair"}}, "not tuple", "Wrap it in a module"),
        ("some_nets:double", "same dtype", "Return model.float()"),
    ],
)
def test_errors_of_third_party_models_have_a_hint(
    name: NameWithOptions, said: str, hint: str
) -> None:
    with pytest.raises(ConfigError, match=said) as caught:
        digits(name)
    assert hint in str(caught.value.hint)


@pytest.mark.parametrize("kind", ["tuple", "dict", "object"])
def test_models_that_return_more_than_logits_learn(kind: str) -> None:
    module, inputs = digits({"some_nets:Wrapped": {"kind": kind}}), torch.ones(2, 64)
    Classification().loss(module, (inputs, torch.tensor([1, 2]))).backward()
    assert all(parameter.grad is not None for parameter in module.parameters())
    assert set(Classification().scores(module, inputs)) == {"class", "probability"}


def test_a_near_miss_gets_the_right_name() -> None:
    with pytest.raises(ConfigError) as caught:
        digits("resnet-18")
    assert caught.value.hint == "did you mean resnet18?"
