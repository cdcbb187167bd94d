"""What a device's checkpoint brings back, and which ballots it computes again."""

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest

from hierfl.algorithms.base import Step
from hierfl.checkpoint.store import CheckpointStore
from hierfl.clients.location import DeviceLocation
from hierfl.clients.recovery import DeviceRecovery
from hierfl.clients.replica import ModelReplica
from hierfl.clients.round_state import DeviceRoundState
from hierfl.errors import CheckpointError
from hierfl.protocol.placement import DevicePlacement
from tests.federation.toy import LAYOUT, ToyTrainer, toy

BEFORE = Step(0, "east-1", 0, 0, np.float32(0))
START = replace(BEFORE, round=2, lr=np.float32(0.25))


@pytest.fixture(scope="module")
def start_device():
    federation = toy(["failover={}", "algorithm.momentum=0.9"])
    plan = federation.plan

    def start():
        replica = ModelReplica(ToyTrainer(0.5, 10, LAYOUT), plan.algorithm, plan.downlink)
        location = DeviceLocation("east-1", federation.config)
        return DeviceRecovery(replica, location, last_step=4), replica, location

    return start


def test_a_new_process_gets_the_weights_the_momentum_and_the_cluster(start_device):
    recovery, replica, location = start_device()
    replica.trainer.model.weights[:] = 3
    replica.state["momentum"][:] = 5
    location.join_cluster(DevicePlacement(away={"east-1": "west"}).to_text(), "9")
    checkpoint = recovery.make_checkpoint("run", START, DeviceRoundState(rests=True))

    recovery, replica, location = start_device()
    assert recovery.restore_checkpoint(checkpoint, BEFORE) == (START, DeviceRoundState(rests=True))
    assert {*replica.trainer.model.weights} == {3} and {*replica.state["momentum"]} == {5}
    assert (location.edge, location.selected) == ("west", "9")
    assert recovery.has_gone_back


def test_a_slow_device_repeats_nothing(start_device):
    recovery, *_ = start_device()
    recovery.note_vote()
    behind = DeviceRoundState(applied=1, voted=1)
    assert not recovery.has_lost_ballot(behind)
    assert not recovery.must_repeat_round(behind)


def test_a_device_that_has_gone_back_computes_each_lost_ballot_once(start_device):
    recovery, *_ = start_device()
    recovery.note_vote()
    recovery.note_repeated_round()
    assert recovery.has_lost_ballot(DeviceRoundState())
    assert not recovery.has_lost_ballot(DeviceRoundState(voted=1))


def test_a_device_has_lost_no_ballot_in_the_steps_that_close_while_it_catches_up(start_device):
    recovery, *_ = start_device()
    recovery.note_repeated_round()
    recovery.note_vote()
    assert not recovery.has_lost_ballot(DeviceRoundState(applied=3, voted=3))


def test_a_repeated_round_must_be_finished_even_after_catching_up(start_device):
    recovery, *_ = start_device()
    recovery.note_repeated_round()
    recovery.note_vote()
    assert recovery.must_repeat_round(DeviceRoundState(voted=3))
    assert not recovery.must_repeat_round(DeviceRoundState(voted=4))
    assert not recovery.must_repeat_round(DeviceRoundState(rests=True))
    recovery.note_next_round()
    assert not recovery.must_repeat_round(DeviceRoundState(voted=3))


@pytest.mark.parametrize("has_files", [False, True])
def test_the_base_outlasts_the_rounds_steps(start_device, tmp_path, has_files):
    recovery, replica, _ = start_device()
    weights = replica.trainer.model.weights
    weights[:] = 3
    checkpoint = recovery.make_checkpoint("run", START, DeviceRoundState())
    files = CheckpointStore(tmp_path, "east-1").join_run("run") if has_files else None
    if files:
        files.write(checkpoint)
    recovery.keep_base(checkpoint, files)
    weights[:] = 4
    assert {value for _, block in replica.base.read_blocks() for value in block} == {3}


def test_another_process_continues_in_the_middle_of_a_round(start_device):
    recovery, *_ = start_device()
    start = replace(START, weight=1.5)
    progress = DeviceRoundState(applied=1, voted=2, weighted=True, answered_steps=[2], first_step=2)
    recovery.note_vote()
    state = deepcopy(recovery.export_state("run", start, progress))
    assert (state.values["in_step"], state.values["repeated"]) == (True, False)

    recovery, *_ = start_device()
    with pytest.raises(CheckpointError, match="applied"):
        recovery.import_state(recovery.make_checkpoint("run", START, progress), BEFORE)
    assert recovery.import_state(state, BEFORE) == (start, progress)
    assert not recovery.must_repeat_round(progress)
