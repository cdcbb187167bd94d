"""Pickled settings get today's keys. tests/released/test_objects.py loads real pickles."""

import pickle

import pytest

from hierfl import Topology
from hierfl.config import Config, make_config
from hierfl.config.data_section import Csv, Data, Sound
from hierfl.config.sections import Algorithm, Faults, Loss, Privacy
from hierfl.datastats.facts import Facts

EDGES = [{"name": "east", "devices": 2}]


def unpickle(section, without=(), **stored):
    """Return a section as it is loaded from a pickle that has other keys."""
    state = section.model_copy().__getstate__()
    for name in without:
        del state["__dict__"][name]
    state["__dict__"].update(stored)
    state["__pydantic_fields_set__"].update(stored)
    loaded = type(section).__new__(type(section))
    loaded.__setstate__(state)
    return loaded


@pytest.mark.parametrize(
    ("section", "stored_key", "key", "stored", "value"),
    [
        (Algorithm, "rates", "lr_factors", {"head": 2}, {"head": 2}),
        (Config, "reach", "allowed_edges", {"a": ("east",)}, {"a": ("east",)}),
        (Csv, "rules", "rules", "0.3.0", "basic"),
        (Csv, "rules", "rules", "current", "full"),
        (Data, "damaged", "max_damaged_share", 0.5, 0.5),
        (Data, "most_examples", "max_examples", 70, 70),
        (Faults, "shout", "scaled_sign_flip", {"a": 9}, {"a": 9}),
        (Privacy, "rate", "sample_rate", 0.1, 0.1),
        (Sound, "rules", "padding", "0.3.0", "zeros"),
        (Sound, "rules", "padding", "current", "background"),
        (Sound, "rules", "padding", None, None),
    ],
)
def test_a_renamed_key_keeps_its_meaning(section, stored_key, key, stored, value):
    loaded = unpickle(section.model_construct(), [key], **{stored_key: stored})
    assert getattr(loaded, key) == value
    assert loaded.model_fields_set == {key}
    assert vars(loaded).keys() <= section.model_fields.keys()


def test_a_removed_key_is_dropped():
    loaded = unpickle(Algorithm(), zeros="plus", decay_rule="summed")
    assert (vars(loaded), loaded.model_fields_set) == (vars(Algorithm()), set())
    assert vars(unpickle(Loss(), normalize="batch")) == vars(Loss())


def test_a_reader_from_before_its_rules_reads_as_it_did():
    csv = unpickle(Csv(), ["rules", "filling", "padding"])
    assert (csv.rules, csv.filling, csv.padding) == ("basic", "two-sided", None)
    assert unpickle(Sound(), ["padding"]).padding == "zeros"


@pytest.mark.parametrize("dataset", [{"csv": {"target": "y"}}, {"sound": {}}])
def test_a_configuration_of_this_release_is_unchanged(dataset):
    config = make_config({"edges": EDGES, "data": {"dataset": dataset}})
    loaded = pickle.loads(pickle.dumps(config))
    assert loaded.model_dump() == config.model_dump()
    assert loaded.model_dump(exclude_unset=True) == config.model_dump(exclude_unset=True)


def test_a_topology_with_a_renamed_key_gives_further_topologies():
    topology = Topology(edges=EDGES)
    topology._tree["algorithm"] = {"rates": {"head": 2}, "zeros": "plus"}
    del topology.given_strategy
    changed = pickle.loads(pickle.dumps(topology)).replace(seed=2)
    assert changed.config.algorithm.lr_factors == {"head": 2}


def test_facts_get_the_fields_that_they_lack():
    loaded = Facts.__new__(Facts)
    loaded.__setstate__({"examples": 9, "shape": (8, 8), "dtype": "uint8"})
    assert vars(loaded) == vars(Facts(9, (8, 8), "uint8"))
