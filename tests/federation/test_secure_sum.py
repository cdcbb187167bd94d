"""Votes that no edge can read: the same bits as without masks, and no vote shown by a failure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hierfl.algorithms import BUILT_IN_ALGORITHMS
from hierfl.algorithms.schedule import encode_learning_rate as rate_bits
from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients import masked
from hierfl.clients.masked import MaskingVoter
from hierfl.config import load_config
from hierfl.errors import ConfigError, PayloadError, RunFailed
from hierfl.link import link_pb2 as pb
from hierfl.link.steps import AnswerOutcome, EncodedStepRequest, StepRound
from hierfl.planning.forecast import forecast_traffic
from hierfl.planning.plan import resolve_config
from hierfl.protocol.messages import Base
from hierfl.protocol.vectors import hash_model, vector_to_bytes
from hierfl.secure.keys import bitmap_to_positions, generate_private_key, positions_to_bitmap
from hierfl.tls.authority import make_certificates
from hierfl.tls.identity import NodeIdentity
from tests.federation.crashing_nodes import MOMENTS, run
from tests.federation.toy import LAYOUT, MASKED, TARGETS, Toy, ToyModel, toy, toy_device
from tests.support.suite.effort import cases

FEEDBACK = {"ef-muon", "ef-lion", "ef-signsgd", "ef-fedavg"}
"""Their ballots have another form; see tests/unit/algorithms/test_common_scales.py."""
SUITABLE = [
    "hier-signsgd",
    "tally-corrected",
    "sparse-signsgd",
    "distributed-lion",
    "distributed-lion-mean",
    "z-signfedavg",
    "sto-signsgd",
]


def trained(*sets: str, **kwargs: Any) -> Toy:
    federation = toy(sets, targets=TARGETS, **kwargs)
    federation.run()
    return federation


@pytest.fixture
def masks(monkeypatch: pytest.MonkeyPatch) -> dict[frozenset[bytes], bytes]:
    """Check that no masks cover two votes, and that no sum has fewer than three of them."""
    covered: dict[frozenset[bytes], bytes] = {}
    hide = masked.mask_ballot

    def watched(planes: Any, words: Any, *rest: Any, added: Any, subtracted: Any) -> bytes:
        keys = frozenset([*added, *subtracted])
        vote = b"".join(plane.tobytes() for plane in planes) + words.tobytes()
        assert len(keys) >= 2
        assert covered.setdefault(keys, vote) == vote
        return hide(planes, words, *rest, added=added, subtracted=subtracted)

    monkeypatch.setattr(masked, "mask_ballot", watched)
    return covered


@pytest.mark.some(4)
@pytest.mark.parametrize("name", sorted(BUILT_IN_ALGORITHMS.keys() - FEEDBACK))
def test_an_edge_that_counts_gets_the_same_counts(name: str) -> None:
    sets = [f"algorithm.name={name}", "edges.1.devices=5", "algorithm.participation=0.8"]
    if name not in SUITABLE:
        with pytest.raises(ConfigError, match=f"{name}, whose edges need"):
            toy([*sets, MASKED])
        return
    plain, masked = (trained(*sets, *more, buffers=3) for more in ([], [MASKED]))
    assert hash_model(plain.strategy.base) == hash_model(masked.strategy.base)
    for plain_result, masked_result in zip(plain.results, masked.results, strict=True):
        assert plain_result.loss == pytest.approx(masked_result.loss, abs=1e-8)
        assert (plain_result.examples, plain_result.voters) == (
            masked_result.examples,
            masked_result.voters,
        )
    assert (
        masked.traffic.count_by_link("payload")["device_up"]
        == forecast_traffic(masked.config, masked.plan).sum_payload_bytes()["device_up"]
    )
    buffers = [finished.strategy.rounds.state.buffers for finished in (plain, masked)]
    np.testing.assert_allclose(*buffers, rtol=1e-6)


NOISE = ["privacy={kind: secure-sum, epsilon: 8, delta: 1e-5, noise_multiplier: 1}"]


@pytest.mark.some(2)
@pytest.mark.parametrize("name", sorted(FEEDBACK))
def test_the_bytes_of_integer_ballots_are_as_planned(name: str) -> None:
    masked = toy([f"algorithm.name={name}", MASKED])
    masked.run()
    planned = forecast_traffic(masked.config, masked.plan).sum_payload_bytes()
    for link in ("device_up", "device_down"):
        assert masked.traffic.count_by_link("payload")[link] == planned[link]


@pytest.mark.medium
@pytest.mark.parametrize("sets", [[], ["overlap.rounds=1"], ["quorum.devices=0.5"]])
def test_crashes_show_no_vote_and_change_no_bit(
    sets: list[str], masks: dict[frozenset[bytes], bytes]
) -> None:
    sets = ["algorithm.name=hier-signsgd", "edges.0.devices=3", "edges.1.devices=4", *sets]
    names = [name for name in load_config(None, sets).tree.roles if name != "cloud"]
    with TemporaryDirectory() as folder:
        expected, _ = run({}, False, sets, Path(folder))
    restarted = 0

    @settings(max_examples=cases(24), derandomize=True, deadline=None)
    @given(st.dictionaries(st.sampled_from(names), MOMENTS, min_size=1, max_size=4), st.booleans())
    def check(crashes: dict[str, dict[int, str]], machine: bool) -> None:
        nonlocal restarted
        with TemporaryDirectory() as folder:
            copies = {name: dict(moments) for name, moments in crashes.items()}
            base, restarts = run(copies, machine, [*sets, MASKED], Path(folder))
        assert base == expected
        restarted += restarts

    check()
    assert restarted > 1 and masks


@pytest.mark.medium
@pytest.mark.parametrize("sets", [["algorithm.name=ef-muon", MASKED], NOISE])
def test_a_crash_changes_no_bit_of_other_ballots_either(sets: list[str]) -> None:
    sets, found = ["edges.0.devices=3", "edges.1.devices=4", *sets], set()
    for machine, crashes in (
        (False, {}),
        (False, {"east-0": {7: "after", 9: "before"}, "east": {4: "after"}, "west": {3: "before"}}),
        (True, {"west-0": {4: "after", 12: "before"}, "east-1": {6: "before"}}),
    ):
        with TemporaryDirectory() as folder:
            found.add(run(crashes, machine, sets, Path(folder))[0])
    assert len(found) == 1


class Late(StepRound):
    """The steps of a round with devices of which some answers do not arrive.

    Args:
        round_: the round.
        late: (step, whether the answer has a ballot, node id, the how-manieth such answer it is).
    """

    def __init__(self, round_: StepRound, late: set[tuple[int, bool, int, int]]) -> None:
        self._round = round_
        self._late = late
        self._seen: Counter[tuple[int, bool, int]] = Counter()

    @property
    def patient(self) -> bool:
        return self._round.patient

    def voters(self) -> Iterable[int]:
        return self._round.voters()

    def request(self, node_id: int) -> EncodedStepRequest | None:
        return self._round.request(node_id)

    def receive(self, node_id: int, answer: pb.Ballot | pb.OutOfSync) -> AnswerOutcome:
        assert isinstance(answer, pb.Ballot)
        what = answer.step, bool(answer.ballot), node_id
        self._seen[what] += 1
        if (*what, self._seen[what]) in self._late:
            return AnswerOutcome.ANSWERED
        return self._round.receive(node_id, answer)

    def lose(self, node_id: int, reason: str) -> None:
        self._round.lose(node_id, reason)

    def close(self) -> bool:
        return self._round.close()


def with_late(federation: Toy, late: set[tuple[int, bool, int, int]]) -> Toy:
    grid = federation.grids["east"]
    steps = grid.steps
    grid.steps = lambda round_, timeout: steps(Late(round_, late), timeout)  # type: ignore[method-assign]
    federation.run()
    return federation


FIVE = ["edges.0.devices=5", "quorum.devices=0.6"]


@pytest.mark.medium
def test_a_late_device_sends_no_ballot(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: dict[tuple[int, int], set[str]] = defaultdict(set)
    vote = MaskingVoter.vote

    def watched(self: MaskingVoter, request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
        answer = vote(self, request)
        if isinstance(answer, pb.Ballot) and answer.ballot:
            asked[request.round, request.step].add(self._device.start.node)
        return answer

    monkeypatch.setattr(MaskingVoter, "vote", watched)
    open_ = with_late(toy(FIVE), {(2, True, 5, 1), (3, True, 1, 1), (3, True, 2, 1)})
    masked = with_late(toy([*FIVE, MASKED]), {(2, False, 5, 1), (3, False, 1, 1), (3, False, 2, 1)})
    assert hash_model(open_.strategy.base) == hash_model(masked.strategy.base)
    for round_ in (1, 2, 3):
        assert "east-4" not in asked[round_, 2]
        assert not {"east-0", "east-1"} & asked[round_, 3]
        assert {"east-0", "east-4"} <= asked[round_, 4]


def test_with_a_quorum_the_keys_are_sent_once_in_a_round(monkeypatch: pytest.MonkeyPatch) -> None:
    deliveries = Counter[tuple[str, int]]()
    vote = MaskingVoter.vote

    def watched(self: MaskingVoter, request: pb.StepRequest) -> pb.Ballot | pb.OutOfSync:
        deliveries[self._device.start.node, request.round] += bool(request.keys)
        return vote(self, request)

    monkeypatch.setattr(MaskingVoter, "vote", watched)
    with_late(toy([*FIVE, MASKED]), set())
    assert {*deliveries.values()} == {1}


@pytest.mark.medium
def test_a_ballot_that_is_lost_is_sent_again(masks: dict[frozenset[bytes], bytes]) -> None:
    for sets in ([], FIVE):
        expected = hash_model(trained(*sets).strategy.base)
        federation = toy([*sets, MASKED], targets=TARGETS)
        lost = {(2, True, 3, 1), (2, False, 3, 2)}  # its ballot, and that it is ready again
        assert hash_model(with_late(federation, lost).strategy.base) == expected


@pytest.mark.medium
def test_devices_that_cannot_vote_are_left_out_of_the_sum() -> None:
    hashes = []
    for more in ([], [MASKED]):
        federation = toy(["edges.0.devices=5", *more], targets=TARGETS)
        federation.trainers["east-1"].poison |= {2, 3, 7}
        _, faults = federation.run()
        hashes.append(hash_model(federation.strategy.base))
        assert faults.abstained >= 3
    assert hashes[0] == hashes[1]


def test_a_sum_of_two_is_never_taken() -> None:
    federation = toy([MASKED])
    federation.trainers["east-1"].poison |= {2}
    with pytest.raises(RunFailed, match="only 2 devices of east could vote in step 2 of round 1"):
        federation.run()
    for sets in (["edges.1.devices=2"], ["algorithm.participation=0.5"]):
        with pytest.raises(ConfigError, match="fewer than three devices"):
            resolve_config(load_config(None, [*sets, MASKED]))


# -- an edge that does not follow the protocol ---------------------------------------------------


class Edge:
    """What an edge can ask of five devices that are at the first base."""

    def __init__(self, folder: Path, certs: Path | None = None) -> None:
        self.federation = toy(["edges.0.devices=5", MASKED], targets=TARGETS)
        self.folder, self.certs = folder, certs
        self.devices: dict[int, MaskingVoter] = {}
        self.keys: dict[int, pb.SignedKey] = {}
        for position in range(5):
            self.start(position)

    def start(self, position: int) -> None:
        """Start a device, or start it again."""
        name, config = f"east-{position}", self.federation.config
        trainer, store = self.federation.trainers[name], CheckpointStore(self.folder, name)
        device = toy_device(name, config, self.federation.plan, trainer, store)
        device.join_run("run")
        model = vector_to_bytes(ToyModel(LAYOUT).weights)
        device.apply_base(1, Base(rate_bits(np.float32(0.01)), model=model))
        identity = None if self.certs is None else NodeIdentity.from_folder(self.certs, name)
        self.devices[position] = MaskingVoter(device, identity)
        self.keys[position] = self.key(position)

    def ask(self, position: int, step: int = 1, **fields: Any) -> pb.Ballot:
        first = {"examples": 50, "devices": 5} if step == 1 else {}
        request = pb.StepRequest(round=1, step=step, **first, **fields)
        answer = self.devices[position].vote(request)
        assert isinstance(answer, pb.Ballot)
        return answer

    def key(self, position: int) -> pb.SignedKey:
        return self.ask(position).key

    def ballot(self, position: int, among: Iterable[int], **fields: Any) -> pb.Ballot:
        voters = sorted(among)
        keys = [self.keys[other] for other in voters]
        return self.ask(position, voters=positions_to_bitmap(voters), keys=keys, **fields)


@pytest.fixture
def edge(tmp_path: Path) -> Edge:
    return Edge(tmp_path)


def test_an_edge_can_claim_once_in_a_round_that_a_device_is_missing(edge: Edge) -> None:
    assert edge.ballot(0, range(5)).ballot
    assert edge.ballot(0, [0, 1, 2, 3]).ballot  # the last device may really be lost
    with pytest.raises(PayloadError, match="with and without east-4"):
        edge.ballot(0, range(5))
    assert edge.ballot(0, [0, 1, 2, 3]).ballot
    assert edge.ballot(0, [0, 1, 2]).ballot  # another one


def test_a_repeated_round_is_voted_on_by_the_same_devices(edge: Edge) -> None:
    decision = bytes(edge.federation.plan.algorithm.sizes().decision)
    everyone = positions_to_bitmap(range(5))
    assert edge.ballot(0, range(5)).ballot
    later = {"step": 2, "decisions": [decision]}
    assert edge.ask(0, **later, voters=everyone).ballot
    again = edge.ask(0)  # the edge has started again
    assert again.key != edge.keys[0] and bitmap_to_positions(again.voters) == [0, 1, 2, 3, 4]
    edge.keys[0] = again.key
    assert edge.ballot(0, [0, 1, 2, 3]).ballot
    with pytest.raises(PayloadError, match="with and without east-4"):
        edge.ballot(0, [0, 1, 2, 3], **later)


def test_a_device_that_starts_again_knows_with_whom_it_has_voted(edge: Edge) -> None:
    decision = bytes(edge.federation.plan.algorithm.sizes().decision)
    later = {"step": 2, "decisions": [decision]}
    assert edge.ballot(0, range(5)).ballot
    assert edge.ask(0, **later, voters=positions_to_bitmap(range(5))).ballot
    edge.start(0)
    assert bitmap_to_positions(edge.ask(0).voters) == [0, 1, 2, 3, 4]
    assert edge.ballot(0, [0, 1, 2, 3]).ballot  # the last device has not come back
    edge.start(0)
    with pytest.raises(PayloadError, match="with and without east-4"):
        edge.ballot(0, [0, 1, 2, 3], **later)


@pytest.mark.parametrize(
    ("among", "reason"), [([0, 1], "sum of 2 ballots"), ([0, 1, 2, 9], "sum of 4 ballots")]
)
def test_a_sum_of_too_few_or_of_strangers_is_refused(
    edge: Edge, among: list[int], reason: str
) -> None:
    edge.keys[9] = edge.keys[1]
    with pytest.raises(PayloadError, match=reason):
        edge.ballot(0, among)


def test_a_device_whose_own_key_is_misstated_sends_no_ballot(edge: Edge) -> None:
    edge.keys[0] = edge.keys[1]
    answer = edge.ballot(0, range(5))
    assert not answer.ballot and answer.key


def test_with_certificates_an_edge_cannot_hand_out_its_own_keys(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    make_certificates(load_config(None, ["edges.0.devices=5"]), certs)
    edge = Edge(tmp_path, certs)
    assert edge.ballot(0, range(5)).ballot
    edge.keys[3] = pb.SignedKey(key=generate_private_key().public_key().public_bytes_raw())
    with pytest.raises(PayloadError, match="a key of east-3 that east-3 has not signed"):
        edge.ballot(0, range(5))
