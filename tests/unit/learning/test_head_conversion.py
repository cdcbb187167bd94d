"""A model with a linear and a deep path computes the same after its data have changed."""

import pytest
import torch

from hierfl.learning.data.types import ModelShapes
from hierfl.learning.models.layer_conversion import ValueMap, convert_network
from hierfl.learning.models.zoo import BUILTIN_MODELS


def make_map(sources, factor=1.0, offset=0.0):
    ones = torch.ones(len(sources), dtype=torch.float64)
    return ValueMap(torch.tensor(sources), factor * ones, offset * ones, (2,))


@pytest.mark.parametrize(("are_classes", "factor", "offset"), [(True, 1, 0), (False, 3, -2)])
def test_columns_and_outputs_are_added_moved_and_rescaled(are_classes, factor, offset):
    torch.manual_seed(0)
    former, new = (BUILTIN_MODELS["wide-deep"](ModelShapes((n,), n, (n,))) for n in (2, 3))
    for parameter in former.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    maps = make_map([1, -1, 0], 2, 0.5), make_map([-1, 1, 0], factor, offset)
    new.load_state_dict(convert_network(former, new, *maps, are_classes))
    inputs = torch.randn(50, 3)
    expected = former(2 * inputs[:, [2, 0]] + 0.5)
    torch.testing.assert_close(factor * new(inputs)[:, [2, 1]] + offset, expected)
    assert not are_classes or new(inputs).argmax(1).all()  # the new class never wins
