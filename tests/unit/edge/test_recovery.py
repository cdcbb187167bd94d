"""What an edge's checkpoint brings back, and where it finds its last round's decisions."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest

from hierfl.algorithms.base import Step
from hierfl.algorithms.schedule import encode_learning_rate
from hierfl.checkpoint.store import CheckpointStore
from hierfl.edge.cluster_model import ClusterModel
from hierfl.edge.journal import DecisionJournal
from hierfl.edge.recovery import ClusterRecovery
from hierfl.edge.run_account import ClusterAccount
from hierfl.errors import PayloadError
from hierfl.link.memory_grid import MemoryGrid
from hierfl.link.traffic import FaultCounts
from hierfl.numerics.layout import Layout
from hierfl.protocol.messages import Base, Redo
from tests.federation.toy import toy

BEFORE = Step(0, "east", 0, 0, np.float32(0))
LR = np.float32(0.25)


@pytest.fixture(scope="module")
def start_edge():
    config = toy().config

    def start(weights=None):
        model = ClusterModel(config)
        if weights is not None:
            layout = Layout(("w",), ((len(weights),),)).to_json()
            whole = Base(0, model=np.array(weights, "<f4").tobytes(), layout=layout)
            model.apply_base(whole, is_first_round=True)
        account = ClusterAccount(MemoryGrid({}), print, print)
        return ClusterRecovery(model, account, None, max_lost_steps=4), model, account

    return start


def test_a_new_process_has_the_model_and_sends_the_same_change(start_edge):
    recovery, model, _ = start_edge([1, 2, 3])
    change = model.plan.downlink.encode(np.array([1, -1, 1], np.float32))
    base = Base(encode_learning_rate(LR), change, placement='{"serial":2}')
    model.apply_base(base, is_first_round=False)
    recovery.parent_opening = b"mean gradient"
    checkpoint = recovery.make_checkpoint("run", 2)

    recovery, model, _ = start_edge()
    assert recovery.resume_from_checkpoint(checkpoint, BEFORE) == replace(BEFORE, round=2, lr=LR)
    assert model.weights.tolist() == [2, 1, 4]
    assert model.make_message(evaluate=False) == base
    assert recovery.parent_opening == b"mean gradient"


def test_the_hash_follows_each_way_of_replacing_the_base(start_edge):
    recovery, model, _ = start_edge([1, 2, 3])
    checkpoint = recovery.make_checkpoint("run", 1)
    change = model.plan.downlink.encode(np.array([1, -1, 1], np.float32))

    def assert_hash_of(weights):
        assert model.hash == hashlib.sha256(np.array(weights, "<f4").tobytes()).hexdigest()

    model.hash_during(lambda: None)
    assert_hash_of([1, 2, 3])
    model.apply_base(Base(0, change), is_first_round=False)
    assert_hash_of([2, 1, 4])
    model.take_rate(Base(0, change, model=np.array([5, 6, 7], "<f4").tobytes()))
    assert_hash_of([5, 6, 7])
    recovery.restore_checkpoint(checkpoint, BEFORE)
    assert_hash_of([1, 2, 3])


def test_only_a_new_process_takes_the_checkpoints_counts(start_edge):
    recovery, _, account = start_edge([1])
    account.resume_counts(account.count_traffic(), FaultCounts(abstained=7))
    checkpoint = recovery.make_checkpoint("run", 1)

    recovery, _, account = start_edge()
    recovery.restore_checkpoint(checkpoint, BEFORE)
    assert account.count_faults().abstained == 0
    recovery.resume_from_checkpoint(checkpoint, BEFORE)
    assert account.count_faults().abstained == 7


def test_a_checkpoint_of_another_model_changes_nothing(start_edge):
    other = start_edge([1, 2])[0].make_checkpoint("run", 1)
    recovery, model, _ = start_edge([5])
    with pytest.raises(PayloadError, match="layout differs"):
        recovery.restore_checkpoint(other, BEFORE)
    assert model.weights.tolist() == [5]


def test_the_last_rounds_decisions_outlast_the_process(start_edge, tmp_path):
    recovery, *_ = start_edge([1])
    journal = DecisionJournal(3, (30, 3, 0), b"answer")
    for decision in (b"a", b"b", b"c"):
        journal.close_step(decision)
    recovery.keep_round(journal, b"")
    expected = Redo(30, 3, [b"a", b"b"], b"answer", 0)  # the next base has the last one's effect
    assert recovery.find_redo(3, None) == expected
    files = CheckpointStore(tmp_path, "east").join_run("run")
    files.write(recovery.make_checkpoint("run", 3))
    recovery.save_decisions("run", 3, files)

    recovery, *_ = start_edge()
    assert recovery.find_redo(3, files) == expected
    assert recovery.find_redo(4, files) is None
    assert recovery.find_redo(3, None) is None


def test_a_recovery_costs_a_model_and_the_lost_decisions(start_edge):
    assert start_edge([0] * 16)[0].count_recovery_bytes(devices=3) == 16 * 4 + 4 * 2
