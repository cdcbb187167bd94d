"""The configuration: its defaults, its errors, and that nothing is lost on the way."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import get_args

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

import hierfl
from hierfl.config import (
    Algorithm,
    Cloud,
    Config,
    Data,
    Dirichlet,
    Downlink,
    Edge,
    Iid,
    Quorum,
    Security,
    Shards,
    Uplink,
    load_config,
    read_config,
)
from hierfl.errors import ConfigError
from hierfl.migrate.run_config import FORMAT_VERSION
from tests.unit.config.conftest import EDGES, Write

ROOT = Path(__file__).parents[3]


def test_the_defaults() -> None:
    stored = yaml.safe_load(load_config(None).to_yaml())
    assert (stored.pop("format"), stored.pop("release")) == (FORMAT_VERSION, hierfl.__version__)
    assert stored == yaml.safe_load("""
        name: demo
        folder: null
        seed: 1
        runtime: process
        restart: on-failure
        app: null
        task: classification
        model: cnn
        start_from: null
        start_matching: null
        data:
          dataset: fashion-mnist
          root: null
          partition: {kind: iid}
          validation: 0.0
          standardize: null
          constant: null
          glitches: null
          token_targets: null
          class_order: null
          transforms: []
          augment: []
          max_examples: null
          homes: null
          max_damaged_share: 0.1
          encoder: null
          window: null
          split: null
          stride: null
          horizon: null
        loss: {balance: false, error: null}
        evaluate: {at: null, every: 1, metric: loss, mode: null, stop_at: null, patience: null,
                   keep_best: false, prefer_best: false, false_alarms: null, recent_rows: null}
        adapt: null
        device: cpu
        threads: null
        algorithm:
          name: ef-muon
          lr: null
          adapt_lr: null
          schedule: cosine
          momentum: 0.9
          batch_size: 64
          edge_steps: 15
          round_time: null
          rounds: 40
          participation: 1.0
          selection: null
          tie: random
          largest_only: false
          clip: null
          weight_decay: 0.0
          warmup: 0
          lr_factors: {}
          fix_batch_norm: null
          options: {}
        weights: examples
        downlink: {codec: null, bits: null, fraction: null}
        uplink: {codec: null, bits: null, fraction: null}
        channel: null
        overlap: {rounds: 0}
        quorum: {devices: 1.0, edges: 1.0, step_timeout: 30.0, round_timeout: 600.0,
                 max_missed: 5, heartbeat: 10.0, wait_for_slow_edges: false, idle_heartbeat: null,
                 wait_for_slow_devices: null, late: null}
        security: {certs: null, revoked: null, insecure: false}
        faults: {sign_flip: [], random_vote: [], scaled_sign_flip: [], label_flip: [],
                 colluding: [], attack: null}
        cloud: {address: "127.0.0.1:0", min_edges: null, least: null, strategy: null}
        edges:
          - {name: east, address: "127.0.0.1:0", devices: [east-0, east-1, east-2], capacity: null}
          - {name: west, address: "127.0.0.1:0", devices: [west-0, west-1, west-2], capacity: null}
        notify: null
        repeat: null
        personal: []
        report_loss: true
        allow_differences: false
        proxy: null
        failover: null
        privacy: null
        ask_privacy: false
        hosts: {}
        machines: {}
        speeds: {}
        allowed_edges: {}
        mobility: null
        links:
          device: {up: null, down: null, delay: null, loss: null}
          edge: {up: null, down: null, delay: null, loss: null}
          nodes: {}
        metrics: {prometheus: null, tensorboard: false, mlflow: null, wandb: null, otlp: null}
        watts: {}
        radio_watts: {}
        meter: {}
        nodes_csv: null
        include_files: null
    """)


@pytest.mark.parametrize("path", sorted((ROOT / "examples").glob("**/*.yaml")), ids=str)
def test_the_examples_load(path: Path) -> None:
    assert load_config(path).tree.clusters


def test_a_file_has_the_defaults_but_for_edges(write: Write) -> None:
    file = write(EDGES)
    config = load_config(file)
    assert config == Config(folder=file.parent, edges=(Edge(name="east", devices=("a", "b")),))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-8"])
def test_a_file_in_an_encoding_of_windows(tmp_path: Path, encoding: str) -> None:
    (path := tmp_path / "topology.yaml").write_text(f"# Jardín\n{EDGES}", encoding)
    assert load_config(path).edges[0].name == "east"


def test_lookups_of_parents_and_children() -> None:
    config = load_config(None)
    assert config.tree.clusters == {
        "east": ("east-0", "east-1", "east-2"),
        "west": ("west-0", "west-1", "west-2"),
    }
    assert config.tree.find("west").node is config.edges[1]
    assert [config.tree.parent_of(name) for name in ("west-1", "east")] == ["west", "cloud"]
    with pytest.raises(ConfigError, match="no edge named 'eats'") as caught:
        config.tree.find("eats")
    assert caught.value.hint == "Did you mean east?"
    with pytest.raises(ConfigError, match="no device or edge named 'cloud'"):
        config.tree.parent_of("cloud")


@pytest.mark.parametrize(
    ("edges", "is_admitted"),
    [
        ("[{name: a, devices: 3}]", False),
        ("[{name: a, devices: 3, min_devices: 1}]", False),
        ("[{name: a, devices: 3, least: 3}]", False),
        ("[{name: r, least: 1, edges: [{name: a, devices: 1}, {name: b, devices: 1}]}]", False),
        ("[{name: a, devices: [x, y], least: 1}]", True),
        ("[{name: a, devices: 3}, {name: r, edges: [{name: b, devices: any}]}]", True),
    ],
)
def test_strangers_can_join_where_an_edge_has_free_names(edges: str, is_admitted: bool) -> None:
    assert load_config(None, [f"edges={edges}"]).admits_strangers == is_admitted


def test_a_config_is_immutable() -> None:
    with pytest.raises(ValidationError, match="frozen"):
        load_config(None).algorithm.lr = 1.0  # type: ignore[misc]


names = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", fullmatch=True)
texts = st.text(st.characters(codec="utf-8", exclude_categories=["C"]), min_size=1, max_size=20)
shares = st.floats(0, 1, exclude_min=True)
positive = st.floats(0, exclude_min=True, allow_infinity=False)
counts = st.integers(1, 2**40)
addresses = st.builds("{}:{}".format, st.sampled_from(["h", "[::1]", "10.0.0.1"]), st.just(0))
paths = st.none() | st.builds("/{}".format, names).map(Path)
scalars = texts | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.booleans()


@st.composite
def edges(draw: st.DrawFn) -> tuple[Edge, ...]:
    given = draw(st.lists(names, min_size=2, max_size=9, unique=True))
    given = [name for name in given if name != "cloud"] or ["e", "d"]
    given = given if len(given) > 1 else [*given, given[0] + "x"]
    cut = draw(st.integers(1, len(given) - 1))
    return tuple(
        Edge(name=name, address=draw(addresses), devices=tuple(given[cut + i :: cut]))
        for i, name in enumerate(given[:cut])
        if given[cut + i :: cut]
    )


configs = st.builds(
    Config,
    name=names,
    seed=st.integers(0, 2**63 - 1),
    runtime=st.sampled_from(get_args(Config.model_fields["runtime"].annotation)),
    restart=st.sampled_from(get_args(Config.model_fields["restart"].annotation)),
    model=texts,
    data=st.builds(
        Data,
        dataset=texts,
        root=paths,
        partition=st.just(Iid())
        | st.builds(Dirichlet, alpha=positive)
        | st.builds(Shards, classes=counts),
        validation=st.floats(0, 1, exclude_max=True),
    ),
    algorithm=st.builds(
        Algorithm,
        name=texts,
        lr=st.none() | positive,
        momentum=st.floats(0, 1, exclude_max=True),
        batch_size=counts,
        edge_steps=st.integers(1, 65535),
        rounds=counts,
        options=st.dictionaries(texts, scalars, max_size=4),
    ),
    downlink=st.builds(Downlink, codec=st.just("qsgd"), bits=st.none() | st.integers(2, 8))
    | st.builds(Downlink, codec=st.none() | st.just("topk"), fraction=st.none() | shares),
    uplink=st.builds(Uplink, codec=st.none() | texts),
    quorum=st.builds(
        Quorum, devices=shares, edges=shares, step_timeout=positive, round_timeout=positive
    ),
    security=st.builds(Security, certs=paths, revoked=paths, insecure=st.booleans()),
    cloud=st.builds(Cloud, address=addresses),
    edges=edges(),
)


@pytest.mark.medium
@given(config=configs)
def test_a_written_config_reads_back_equal(config: Config) -> None:
    again = read_config(config.to_yaml())
    assert again == config
    assert [type(value) for value in again.algorithm.options.values()] == [
        type(value) for value in config.algorithm.options.values()
    ]


@pytest.mark.some(8)
@pytest.mark.parametrize(
    ("option", "read"),
    [
        ("algorithm.lr=1e-3", lambda c: c.algorithm.lr == 1e-3),
        ("algorithm.lr=1", lambda c: c.algorithm.lr == 1.0),
        ("algorithm.options.depth=3", lambda c: c.algorithm.options == {"depth": 3}),
        ("algorithm.options={a: true}", lambda c: c.algorithm.options["a"] is True),
        ("algorithm.name=mine.algo:Mine", lambda c: c.algorithm.name == "mine.algo:Mine"),
        ("data.partition.kind=dirichlet", lambda c: c.data.partition == Dirichlet(alpha=0.3)),
        ("data.partition={kind: shards}", lambda c: c.data.partition == Shards(classes=2)),
        ("data.root=", lambda c: c.data.root is None),
        ("data.root=~/sets", lambda c: c.data.root == Path.home() / "sets"),
        ("data.root=trip #1", lambda c: c.data.root == Path("trip #1")),
        ("data.root=#1", lambda c: c.data.root == Path("#1")),
        ("data.root='trip' # the first", lambda c: c.data.root == Path("trip")),
        ("downlink.bits=3", lambda c: c.downlink == Downlink(bits=3)),
        ("edges.0.address=pi.local:9000", lambda c: c.edges[0].address == "pi.local:9000"),
        ("edges.west.address=[::1]:0", lambda c: c.edges[1].address == "[::1]:0"),
        ("edges.west.address='[::1]:0'", lambda c: c.edges[1].address == "[::1]:0"),
        ("edges.east.devices=2", lambda c: c.edges[0].devices == ("east-0", "east-1")),
        ("edges.east.devices.1=x", lambda c: c.edges[0].devices == ("east-0", "x", "east-2")),
        ("edges.east.capacity=9", lambda c: c.edges[0].capacity == 9),
        (
            "allowed_edges={east-0: [west, east]}",
            lambda c: c.allowed_edges == {"east-0": ("west", "east")},
        ),
        (
            "data.homes={a: [west-0, west-1, west-2, east-2], b: [east-1, east-0]}",
            lambda c: c.data.homes["b"] == ("east-1", "east-0"),
        ),
        ("edges=[{name: e, devices: 1}]", lambda c: c.tree.clusters == {"e": ("e-0",)}),
    ],
)
def test_set_reaches_every_key(option: str, read: Callable[[Config], object]) -> None:
    assert read(load_config(None, [option]))


@pytest.mark.parametrize("empty", ["null", "true", "false"])
def test_set_fills_a_section_that_is_null_or_a_switch(empty: str) -> None:
    config = load_config(
        None, [f"adapt={empty}", "failover=null", "adapt.steps=7", "failover.after=3"]
    )
    assert (config.adapt.steps, config.adapt.alone, config.failover.after) == (7, True, 3)


def test_the_last_set_wins_and_beats_the_file(write: Write) -> None:
    path = write("seed: 5\n" + EDGES)
    assert load_config(path).seed == 5
    assert load_config(path, ["seed=6", "seed=7"]).seed == 7


def test_a_name_that_looks_like_a_number_stays_a_name() -> None:
    config = load_config(None, ["name='0E0'"])
    assert config.name == "0E0"
    assert read_config(config.to_yaml()) == config


def test_a_custom_task_gives_its_name_to_the_default_model_and_data() -> None:
    assert load_config(None, ["task=mine:Task"]).data_name == "mine:Task"
    assert load_config(None, ["task=mine:Task", "data.dataset={csv: {}}"]).data_name == "csv"
    assert load_config(None).data_name == "fashion-mnist"
    assert load_config(None, ["task=mine:Task"]).model_name == "mine:Task"
    assert load_config(None, ["task=mine:Task", "model=mlp"]).model_name == "mlp"
    assert load_config(None).model_name == "cnn"
