"""What clients and strategies of Flower's scripts do: the table of `test_behaviours.py`."""

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np
from flwr.common import Code, Parameters, Status, ndarrays_to_parameters, parameters_to_ndarrays

CLIENTS = 6  # more than the streams that a connection to a topology's node may have

# The large arrays of the table are of the kinds that compression must not round.
WEIGHTS = np.linspace(-1, 1, 12, dtype=np.float32).reshape(3, 4)
MASK = np.triu(np.full((64, 64), -np.inf, np.float32), 1)
GAPS = np.where(np.arange(4096) % 7, np.linspace(0, 1, 4096), np.nan)

SCALARS = {
    "true": True,
    "false": False,
    "zero": 0,
    "lowest": -(2**63),
    "highest": 2**64 - 1,
    "whole": 1.0,
    "numpy": np.float64(0.1),
    "infinite": -np.inf,
    "nan": np.nan,
    "text": "größe\n\0",
    "": "",
    "bytes": b"\xff\0",
    "no bytes": b"",
}
OWN_NAMES = {"loss": 3.0, "num_examples": 4, "num-examples": 5, "server-round": 9, "metrics.a": 1}


def pack(*arrays):
    return ndarrays_to_parameters([np.asarray(array) for array in arrays])


def train_first_array(index, model):
    first, *others = parameters_to_ndarrays(model)
    return pack(first + index, *others)


def echo(index, model):
    return model


def replace_one(reply):
    return lambda index, model: reply if index == 0 else train_first_array(index, model)


def pack_bytes(data):
    return Parameters([data], "numpy.ndarray")


def raise_in_one(index):
    if index == 0:
        raise LookupError("no data")
    return {}


@dataclass(frozen=True)
class Behaviour:
    """One round of training and evaluation. A field may be a function of the client's index.

    Attributes:
        model: the strategy's parameters.
        config: the strategy's config.
        asked: the clients that the strategy samples.
        train: returns a client's parameters for its index and those that it has received.
        examples: a client's number of examples.
        metrics: a client's metrics and properties.
        loss: a client's loss.
        status: a client's status.
        calls_proxies: whether the strategy also calls each method of one `ClientProxy` itself.
        dismisses: a client that the strategy tells to leave before the round.
        has_mean: whether an edge that is one client can stand for the clients.
        damaged: the clients whose models such an edge leaves out.
    """

    model: object = field(default_factory=lambda: pack(WEIGHTS))
    config: object = field(default_factory=dict)
    asked: range = range(CLIENTS)
    train: Callable = train_first_array
    examples: object = lambda index: index + 1
    metrics: object = field(default_factory=dict)
    loss: object = lambda index: index / 4
    status: object = field(default_factory=lambda: Status(Code.OK, "Success"))
    calls_proxies: bool = False
    dismisses: int | None = None
    has_mean: bool = True
    damaged: tuple[int, ...] = ()

    def get(self, name, index):
        value = getattr(self, name)
        return value(index) if callable(value) else value


FILE = pack(WEIGHTS).tensors[0]
DAMAGED = {
    "truncated array": pack_bytes(FILE[:-5]),
    "broken header": pack_bytes(FILE.replace(b"}", b"(", 1)),
    "array of no bytes": pack_bytes(b""),
    "array that begins as a zip file": pack_bytes(b"PK\x03\x04 and no more"),
    "array of text": pack(np.full((3, 4), "a")),
    "array of dates": pack(np.zeros((3, 4), "datetime64[s]")),
    "complex array": pack(WEIGHTS * 1j),
    "other shape": pack(WEIGHTS.T),
    "array more": pack(WEIGHTS, WEIGHTS),
    "reply without arrays": pack(),
    "diverged model": pack(WEIGHTS * np.nan),
}

BEHAVIOURS = {
    "plain": Behaviour(),
    # Models
    "mask of -inf": Behaviour(pack(WEIGHTS, MASK)),
    "constant nan and inf": Behaviour(pack(WEIGHTS, GAPS, np.inf)),
    "trained array with -inf": Behaviour(pack(MASK)),
    "mask that only clients have": Behaviour(pack(np.zeros((64, 64))), train=lambda *_: pack(MASK)),
    "empty first model": Behaviour(pack(), train=lambda index, _: pack(WEIGHTS + index, MASK)),
    "all diverge": Behaviour(train=lambda *_: pack(WEIGHTS * np.nan)),
    "values whose sum overflows": Behaviour(pack(WEIGHTS, np.full(4096, 1e306))),
    "dtypes": Behaviour(
        pack(WEIGHTS, *(np.ones(4096, kind) for kind in ("?", "u1", "i8", "f2", ">f4", "c8")))
    ),
    "shapes": Behaviour(pack(WEIGHTS, 2.5, np.zeros((0, 3)), np.asfortranarray(MASK))),
    "many arrays": Behaviour(pack(*np.arange(120.0))),
    "long message": Behaviour(pack(WEIGHTS, np.zeros(600_000, np.int64))),
    "reply longer than the model": Behaviour(train=lambda *_: pack(WEIGHTS, np.ones(600_000))),
    "no arrays": Behaviour(pack(), train=echo, metrics=lambda index: {"count": index}),
    "only metrics return": Behaviour(train=lambda *_: pack(), metrics={"count": 2}),
    "own tensor_type": Behaviour(Parameters([FILE], "torch"), train=echo),
    "bytes": Behaviour(
        Parameters([b"{}", b""], ""),
        train=lambda index, _: Parameters([b"tree" * index], ""),
        has_mean=False,
    ),
    "arrays of text": Behaviour(pack(WEIGHTS, ["cat", "dog"], [b"a"]), has_mean=False),
    "structured array": Behaviour(pack(WEIGHTS, np.ones(4096, "f4,i2")), has_mean=False),
    **{
        f"one {name}": Behaviour(train=replace_one(reply), damaged=(0,))
        for name, reply in DAMAGED.items()
    },
    "one diverged model with a mask": Behaviour(
        pack(),
        train=lambda index, _: pack(WEIGHTS * (index or np.nan), MASK),
        damaged=(0,),
    ),
    # Examples, metrics and statuses
    "no examples": Behaviour(examples=0, train=echo, loss=0.0, metrics={"accuracy": 0.0}),
    "some without examples": Behaviour(examples=lambda index: index % 2),
    "many examples": Behaviour(examples=2**40),
    "negative examples": Behaviour(examples=-1, has_mean=False),
    "scalars": Behaviour(config=SCALARS, metrics=SCALARS, calls_proxies=True),
    "names that hierfl uses": Behaviour(config=OWN_NAMES, metrics=OWN_NAMES),
    "metrics that some have": Behaviour(metrics=lambda index: {f"class {index % 2}": index}),
    "equal values of other types": Behaviour(
        metrics=lambda index: {"a": [0, 0.0, -0.0, False, "", b""][index]}, has_mean=False
    ),
    "infinite loss": Behaviour(loss=np.inf),
    "nan loss": Behaviour(loss=np.nan),
    "whole loss": Behaviour(loss=2),
    "numpy loss": Behaviour(loss=np.float64(0.5)),
    "status with a text": Behaviour(status=Status(Code.OK, "battery low")),
    "some lack the method": Behaviour(
        status=lambda index: Status(
            Code.OK if index % 2 else Code.GET_PROPERTIES_NOT_IMPLEMENTED, "no"
        )
    ),
    # Strategies
    "a sample": Behaviour(asked=range(1, CLIENTS, 3), has_mean=False),
    "a model and a config for each": Behaviour(
        lambda index: pack(np.arange(index + 1.0)), lambda index: {"own": index}, has_mean=False
    ),
    # No list: unlike Flower, hierfl delivers one to a client with its import.
    "configs that cannot be sent": Behaviour(
        config=lambda index: {"a": [None, {}, np.float32(1), 2**64, 1, 2][index]}, has_mean=False
    ),
    # The last, since their clients do not return
    "one is dismissed": Behaviour(dismisses=CLIENTS - 1, has_mean=False),
    "one raises": Behaviour(metrics=raise_in_one, has_mean=False),
}
