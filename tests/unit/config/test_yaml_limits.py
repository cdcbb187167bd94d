"""Topologies that would take all memory or all stack are refused early, in one line."""

from __future__ import annotations

import cProfile
import resource
from pathlib import Path

import pytest
import yaml

from hierfl.config import load_config, yaml_dialect
from hierfl.config.read import parse_yaml
from hierfl.config.yaml_dialect import MAX_NESTING_DEPTH
from hierfl.errors import ConfigError, format_error

LAUGHS = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"a{i}: &a{i} [{', '.join([f'*a{i - 1}'] * 9)}]\n" for i in range(1, 10)
)
MERGED = "a0: &a0 {k: 1}\n" + "".join(
    f"a{i}: &a{i} {{{', '.join(f'k{j}: *a{i - 1}' for j in range(9))}}}\n" for i in range(1, 10)
)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (LAUGHS + "edges: *a9\n", "more than 1,000,000 values after expanding aliases"),
        (MERGED + "edges: *a9\n", "more than 1,000,000 values after expanding aliases"),
        (
            "edges: " + "[" * 20_000 + "]" * 20_000,
            f"more than {MAX_NESTING_DEPTH} lists and mappings",
        ),
        ("edges: " + "{a: " * 20_000 + "1" + "}" * 20_000, f"more than {MAX_NESTING_DEPTH} lists"),
        (
            "edges:\n" + "".join(" " * i + "- \n" for i in range(1, 2000)),
            f"more than {MAX_NESTING_DEPTH}",
        ),
        ("edges: &a [*a]\n", "an alias that refers to its own container"),
        ("edges: &a {b: &b [*a]}\n", "an alias that refers to its own container"),
        ("seed: " + "9" * 5000, "a number has too many digits"),
        ("a: " + "x" * 5_000_000, "has 5,000,003 characters; 4,194,304 is the limit"),
        ("a: \x01", "it has the character '\\x01' at 3"),
    ],
)
def test_oversized_yaml_is_refused_in_one_line(tmp_path: Path, text: str, words: str) -> None:
    file = tmp_path / "topology.yaml"
    file.write_text(text)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with pytest.raises(ConfigError) as caught, cProfile.Profile() as profile:
        load_config(file)
    assert sum(entry.callcount for entry in profile.getstats()) < 1_000_000
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 100 * 1024  # KiB
    assert words in caught.value.message
    assert len(format_error(caught.value).splitlines()) == 1


@pytest.mark.parametrize("key", ["seed", "algorithm.rounds", "algorithm.batch_size"])
def test_a_number_of_4000_digits_is_too_large(key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(None, [f"{key}={'9' * 4000}"])
    assert "should be less than" in caught.value.message
    assert len(format_error(caught.value)) < 6000


def test_aliases_and_nesting_within_reason_are_read(tmp_path: Path) -> None:
    file = tmp_path / "topology.yaml"
    file.write_text(
        "data: &data {dataset: digits}\n"
        "edges:\n  - {name: a, devices: &names [x, y]}\n  - {name: b, devices: 500}\n"
        "allowed_edges: {x: &both [a, b], y: *both}\n"
    )
    config = load_config(file)
    assert config.allowed_edges["x"] == config.allowed_edges["y"]


@pytest.mark.parametrize("has_libyaml", [yaml.__with_libyaml__, False])
def test_either_parser_counts_each_key_value_and_container(has_libyaml, monkeypatch) -> None:
    monkeypatch.setattr(yaml, "__with_libyaml__", has_libyaml)
    monkeypatch.setattr(yaml_dialect, "MAX_YAML_VALUES", 10)
    assert parse_yaml("a: &a [&b 1, *b]\nc: [*a]", "t") == {"a": [1, 1], "c": [[1, 1]]}
    with pytest.raises(ConfigError, match="t:2:9: more than 10 values"):
        parse_yaml("a: &a [&b 1, *b]\nc: [*a, 2]", "t")


@pytest.mark.skipif(not yaml.__with_libyaml__, reason="PyYAML was built without libyaml")
@pytest.mark.parametrize("text", ["[" + "1,\t" * 100 + "]", "- 1\n" * 100], ids=["flow", "block"])
def test_too_many_values_are_refused_without_the_slow_parser(text, monkeypatch) -> None:
    monkeypatch.setattr(yaml_dialect, "MAX_YAML_VALUES", 100)
    monkeypatch.delattr(yaml.scanner.Scanner, "fetch_more_tokens")
    with pytest.raises(ConfigError, match="more than 100 values"):
        parse_yaml(text, "t")
