"""Fingerprints grow with the user's model, code, classes and tree, but a small model's frames do
not. Such nodes connect, and those that differ are still refused by name."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest
from flwr.clientapp import ClientApp

from hierfl.config.digest import ConfigDigest
from hierfl.config.environment import EnvironmentFingerprint
from hierfl.errors import PeerRefused
from hierfl.flower.link.voting_client import LinkClient
from hierfl.link import frames
from hierfl.link.connector import ParentConnector
from hierfl.link.enrolment import EnrolmentServer
from hierfl.link.enrolment_client import EnrolmentClient
from hierfl.link.environment_query import query_environment
from hierfl.link.link_grid import LinkGrid
from hierfl.link.listener import ParentListener
from tests.link.raw import RawChild, hello
from tests.link.trees import LIMIT_S

MAX_FRAME = frames.compute_frame_limit(100)


def make_fingerprint(words: int, **changes: str) -> EnvironmentFingerprint:
    vocabulary = {f"Net.words.word{number}": str(number) for number in range(words)}
    return EnvironmentFingerprint(options={"Dropout.p": "0.5", **vocabulary, **changes})


@contextmanager
def connect_device(
    pool: ThreadPoolExecutor,
    cloud: EnvironmentFingerprint,
    device: EnvironmentFingerprint,
    plan: str = "",
) -> Iterator[tuple[LinkGrid, Future[Any]]]:
    with LinkGrid("127.0.0.1:0", ["pi"], plan=plan) as grid:
        address = grid.open(model="model", max_frame=MAX_FRAME, common=cloud.to_text())
        options: dict[str, Any] = {"plan": plan, "common": device.to_text(), "patience": LIMIT_S}
        client = LinkClient(
            address, "pi", ClientApp(), model="model", max_frame=MAX_FRAME, **options
        )
        yield grid, pool.submit(client.serve)


CODE = {f"project/layers/module_{number}.py": "0123456789ab" for number in range(3000)}
CLASSES = " ".join(f"Species of plant {number}" for number in range(10_000))
LARGE_TREE = ConfigDigest({f"edges.site-{number}": "0123456789ab" for number in range(4000)})


@pytest.mark.parametrize(
    ("words", "parts", "plan"),
    [
        pytest.param(3000, {}, "", id="vocabulary"),
        pytest.param(150_000, {}, "", id="huge-vocabulary", marks=pytest.mark.medium),
        pytest.param(0, {"code": CODE}, "", id="code"),
        pytest.param(0, {"classes": CLASSES}, "", id="classes"),
        pytest.param(0, {}, LARGE_TREE.to_text(), id="tree"),
    ],
)
def test_a_device_with_long_fingerprints_takes_part(
    pool: ThreadPoolExecutor, words: int, parts: dict[str, Any], plan: str
) -> None:
    cloud = replace(make_fingerprint(words), **parts)
    with connect_device(pool, cloud, replace(cloud, classes=""), plan) as (grid, serving):
        assert grid.wait_for_children(LIMIT_S) == []
    serving.result(LIMIT_S)


@pytest.mark.parametrize(
    ("cloud_words", "words", "changes", "named"),
    [
        (3000, 3000, {"Net.words.word7": "8"}, r"Net.words \(all entries\) is 3000 values"),
        (3000, 3001, {}, "3001 values with the hash .* at pi and 3000 values"),
        (10, 9000, {}, "9000 values with the hash .* at pi and 10 values"),
        (3000, 3000, {"Dropout.p": "0.1"}, "Dropout.p is 0.1 at pi and 0.5 at the cloud:"),
        (1000, 1000, {"Net.words.word7": "8"}, "Net.words.word7 is 8 at pi and 7 at the cloud"),
    ],
)
def test_a_difference_is_refused_by_name(
    pool: ThreadPoolExecutor, cloud_words: int, words: int, changes: dict[str, str], named: str
) -> None:
    device = make_fingerprint(words, **changes)
    with (
        connect_device(pool, make_fingerprint(cloud_words), device) as (_, serving),
        pytest.raises(PeerRefused, match=named),
    ):
        serving.result(LIMIT_S)


def test_a_hello_that_fits_is_not_shortened() -> None:
    common = make_fingerprint(3000).to_text()
    assert frames.build_hello("pi", common=common, max_bytes=1 << 30).common == common


def test_a_hello_that_is_not_shortened_is_compared() -> None:
    with LinkGrid("127.0.0.1:0", ["pi"]) as grid:
        address = grid.open(max_frame=MAX_FRAME, common=make_fingerprint(3000).to_text())
        other = make_fingerprint(3000, **{"Net.words.word7": "8"}).to_text()
        with RawChild(address, hello("pi", model="model", common=other)) as child:
            assert "Net.words.word7 is 8 at pi" in child.dismissed().reason


def test_edges_and_queries_get_all_classes() -> None:
    common = replace(make_fingerprint(3000), classes=CLASSES).to_text()
    with LinkGrid("127.0.0.1:0", ["edge"]) as grid:
        address = grid.open(max_frame=MAX_FRAME, common=common)
        assert query_environment(ParentConnector(address, "edge", patience=LIMIT_S)) == common
        with RawChild(address, hello("edge")) as child:
            assert child.welcomed().common == common


def test_a_late_child_can_send_a_long_summary_during_the_run() -> None:
    enrolment = EnrolmentServer(ParentListener("127.0.0.1:0", ["pi"]))
    with LinkGrid("", ["pi"], enrolment=enrolment) as grid:
        enrolment.publish_summary(b"all facts", lambda child, summary: "")
        client = EnrolmentClient(grid.open(max_frame=MAX_FRAME), "pi", patience=LIMIT_S)
        assert client.enrol(bytes(1 << 20)) == b"all facts"


def test_a_device_gets_the_descent_of_a_fingerprint_that_is_too_long() -> None:
    common = replace(make_fingerprint(3000), descent={"runs": 2}).to_text()
    with LinkGrid("127.0.0.1:0", ["pi"]) as grid:
        address = grid.open(model="model", max_frame=MAX_FRAME, common=common)
        with RawChild(address, hello("pi", model="model")) as child:
            assert child.welcomed().common == '{"descent":{"runs":2}}'
