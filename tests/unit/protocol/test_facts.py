"""Merged summaries are the same as the summary of all data together."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from hierfl.datastats.facts import Facts, FactsConflict, FeatureMoments, merge_facts
from hierfl.errors import PayloadError

VALUES = st.floats(-1e6, 1e6, allow_nan=False)
TABLES = st.integers(1, 4).flatmap(
    lambda f: st.lists(
        st.integers(1, 8).flatmap(lambda n: npst.arrays(np.float64, (n, f), elements=VALUES)),
        min_size=1,
        max_size=6,
    )
)


def facts(table: np.ndarray, labels: tuple[int, ...] = ()) -> Facts:
    shape = (table.shape[1],)
    return Facts(len(table), shape, "float32", labels=labels, inputs=FeatureMoments.of(table))


@pytest.mark.medium
@given(TABLES)
def test_moments_of_parts_are_those_of_the_whole(tables: list[np.ndarray]) -> None:
    whole = np.concatenate(tables)
    merged = merge_facts({f"pi-{i}": facts(table) for i, table in enumerate(tables)})
    assert merged.examples == len(whole)
    assert merged.inputs is not None and merged.inputs.count == len(whole)
    scale = 1e-9 * (1 + np.abs(whole).max())
    assert merged.mean is not None and merged.deviation is not None
    np.testing.assert_allclose(merged.mean, whole.mean(axis=0), rtol=1e-9, atol=scale)
    np.testing.assert_allclose(merged.deviation, whole.std(axis=0), rtol=1e-6, atol=1e-3 * scale)


@pytest.mark.medium
@given(TABLES)
def test_the_order_of_nodes_does_not_change_the_result(tables: list[np.ndarray]) -> None:
    told = {f"pi-{i}": facts(table) for i, table in enumerate(tables)}
    assert merge_facts(told) == merge_facts(dict(reversed(told.items())))


def test_large_values_with_small_deviations_keep_them() -> None:
    rng = np.random.default_rng(0)
    table = 1e8 + rng.normal(0, 0.01, (1000, 1))
    merged = merge_facts({f"{i}": facts(part) for i, part in enumerate(np.split(table, 10))})
    assert merged.deviation is not None
    np.testing.assert_allclose(merged.deviation, table.std(axis=0), rtol=1e-6)


def test_labels_are_the_union() -> None:
    facts_a, facts_b = (Facts(3, (2,), "float32", labels=labels) for labels in ((0, 2), (1,)))
    merged = merge_facts({"a": facts_a, "b": facts_b})
    assert (merged.labels, merged.classes) == ((0, 1, 2), 3)
    facts_a, facts_b = (
        Facts(3, (2,), "float32", labels=labels) for labels in (("cat",), ("ant", "cat"))
    )
    merged = merge_facts({"a": facts_a, "b": facts_b})
    assert (merged.labels, merged.classes) == (("ant", "cat"), 2)


def test_columns_are_matched_by_name() -> None:
    facts_a, facts_b = facts(np.array([[1.0, 20.0]])), facts(np.array([[40.0, 3.0]]))
    told = {
        "a": replace(facts_a, columns=("hour", "grams")),
        "b": replace(facts_b, columns=("Grams", "hour")),
    }
    merged = merge_facts(told)
    assert merged.columns == ("Grams", "hour")
    assert merged.mean is not None and merged.mean.tolist() == [30, 2]
    alike = merge_facts({"a": told["a"], "b": told["a"]})
    assert alike.columns == ("hour", "grams")  # not sorted: what was learnt stays as it was


def test_times_in_other_units_are_no_common_column():
    told = {
        name: replace(facts(np.array([[1.79e9 * factor], [1.8e9 * factor]])), columns=("time",))
        for name, factor in (("a", 1), ("b", 1000), ("c", 1.001))
    }
    with pytest.raises(FactsConflict, match="'time' counts milliseconds since 1970 at b and sec"):
        merge_facts(told)
    assert merge_facts({name: told[name] for name in "ac"}).examples == 4


def test_a_column_of_words_has_one_column_for_each_word_of_all_nodes() -> None:
    town = {
        name: replace(
            facts(np.array([[area, 0.0]])),
            columns=("area", f"town={word}"),
            categories={"town": (word,)},
        )
        for name, area, word in (("a", 1.0, "Oslo"), ("b", 3.0, "Bern"))
    }
    town = {
        name: replace(node_facts, inputs=node_facts.inputs.at([0, -1]))
        for name, node_facts in town.items()
    }  # type: ignore[union-attr]
    merged = merge_facts(town)
    assert (merged.columns, merged.shape) == (("area", "town=Bern", "town=Oslo"), (3,))
    assert merged.mean is not None and merged.mean.tolist() == [2, 0, 0]
    assert merged.deviation is not None and merged.deviation.tolist() == [1, 1, 1]
    assert merged.sources == ("area", "town") and merged.categories == {"town": ("Bern", "Oslo")}
    assert Facts.from_bytes(merged.to_bytes()) == merged


def test_evaluation_data_add_classes_but_no_samples() -> None:
    device = facts(np.ones((5, 2)), labels=(0, 1))
    cloud = facts(np.full((9, 2), 100.0), labels=(2,)).without_samples()
    merged = merge_facts({"cloud": cloud, "east": device})
    assert (merged.examples, merged.labels) == (5, (0, 1, 2))
    assert merged.inputs == device.inputs


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"shape": (3,)}, r"inputs have shape \(3,\) at pi-2 and \(2,\) at pi-1"),
        ({"dtype": "int64"}, "inputs are of type int64 at pi-2 and float32 at pi-1"),
        ({"columns": ("x",)}, "column 'y' is missing at pi-2"),
        ({"columns": ("x", "y", "z")}, "column 'z' is missing at pi-1"),
        ({"columns": ("x",), "shape": (1,), "categories": {"y": ()}}, "'y' has words at pi-2"),
        ({"target_shape": ()}, r"targets have shape \(\) at pi-2 and none at pi-1"),
        ({"labels": ("a",)}, "names like 'a' at pi-2 and 0 at pi-1"),
    ],
)
def test_the_error_for_incompatible_facts_names_both_nodes(
    change: dict[str, Any], said: str
) -> None:
    common = Facts(1, (2,), "float32", columns=("x", "y"), labels=(0,))
    with pytest.raises(FactsConflict, match=said) as caught:
        merge_facts({"pi-2": replace(common, **change), "pi-1": common})
    assert (caught.value.name, caught.value.other) == ("pi-2", "pi-1")
    assert "the data of pi-2 and pi-1" in str(caught.value)


MOMENTS = st.integers(1, 3).flatmap(
    lambda f: st.builds(
        FeatureMoments,
        st.integers(1, 2**40),
        st.tuples(*[st.floats(allow_nan=False, allow_infinity=False)] * f),
        st.tuples(*[st.floats(0, 1e300)] * f),
    )
)
LABELS = st.one_of(
    st.sets(st.integers(0, 2**40), max_size=5), st.sets(st.text(max_size=20), max_size=5)
).map(lambda labels: tuple(sorted(labels)))
FACTS = st.builds(
    Facts,
    st.integers(0, 2**40),
    st.none() | st.tuples(st.integers(1, 9), st.integers(1, 9)),
    st.sampled_from(["float32", "uint8", "int64", "bool", ""]),
    st.lists(st.text(max_size=20), max_size=3).map(tuple),
    LABELS,
    st.none() | st.integers(0, 2**40),
    st.none() | st.tuples(st.integers(0, 9)),
    st.none() | MOMENTS,
    st.none() | MOMENTS,
)


@pytest.mark.medium
@given(FACTS)
def test_the_wire_keeps_every_bit(sent_facts: Facts) -> None:
    assert Facts.from_bytes(sent_facts.to_bytes()) == sent_facts


@given(FACTS, st.data())
def test_no_bytes_of_a_peer_raise_anything_else(sent_facts: Facts, data: st.DataObject) -> None:
    text = bytearray(sent_facts.to_bytes())
    for _ in range(data.draw(st.integers(1, 3))):
        text[data.draw(st.integers(0, len(text) - 1))] = data.draw(st.integers(0, 255))
    with suppress(PayloadError):
        Facts.from_bytes(bytes(text))


@pytest.mark.parametrize(
    "change",
    [
        {"examples": -1},
        {"examples": True},
        {"examples": 1.5},
        {"examples": None},
        {"shape": [-1]},
        {"shape": "ab"},
        {"shape": [1] * 17},
        {"dtype": "object"},
        {"labels": [1, 0]},
        {"labels": [0, "a"]},
        {"labels": [-1]},
        {"labels": ["x" * 201]},
        {"labels": list(range(65537))},
        {"columns": [3]},
        {"highest": 0.5},
        {"more": 1},
        {"inputs": {"count": 0, "mean": [0.0], "m2": [0.0]}},
        {"inputs": {"count": 1, "mean": [0.0], "m2": [-1.0]}},
        {"inputs": {"count": 1, "mean": [1e999], "m2": [1.0]}},
        {"inputs": {"count": 1, "mean": [0.0, 0.0], "m2": [0.0]}},
        {"inputs": {"count": 1, "mean": [[0.0]], "m2": [[0.0]]}},
        {"inputs": {"count": 1}},
        {"inputs": 3},
    ],
)
def test_malformed_facts_are_refused(change: dict[str, Any]) -> None:
    tree = {**json.loads(Facts(1, (2,), "float32").to_bytes()), **change}
    with pytest.raises(PayloadError):
        Facts.from_bytes(json.dumps(tree).encode())


@pytest.mark.parametrize("mean", [1e308, -1e308])
def test_no_summary_makes_the_merged_one_malformed(mean: float) -> None:
    """Else the edge would fail, or its parent would refuse it instead of the device."""
    max_int64 = 2**63 - 1
    dishonest = Facts(
        max_int64, (1,), "float32", inputs=FeatureMoments(max_int64, (mean,), (1e308,))
    )
    dishonest = Facts.from_bytes(dishonest.to_bytes())
    merged = merge_facts({"a": facts(np.ones((3, 1))), "b": dishonest, "c": dishonest})
    assert Facts.from_bytes(merged.to_bytes()) == merged


@pytest.mark.parametrize(
    ("facts", "kind"),
    [
        (Facts(1, (9,), "int64", highest=7), "tokens"),
        (Facts(1, (9,), "int64"), "readings"),
        (Facts(1, (24, 3), "float32"), "readings"),
        (Facts(1, (8, 8), "uint8"), "pixels"),
        (Facts(1, (3, 8, 8), "float32"), "pixels"),
        (Facts(1), None),
    ],
)
def test_the_kind_of_inputs_is_inferred_unless_it_is_given(facts: Facts, kind: str | None) -> None:
    assert facts.input_kind == kind
    assert Facts.from_bytes(replace(facts, input_kind="texts").to_bytes()).input_kind == "texts"


@pytest.mark.medium
def test_an_edge_needs_no_torch_for_it() -> None:
    code = "import sys, hierfl, hierfl.datastats.facts; hierfl.Facts; print('torch' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"
