"""Replies become rows of nodes.csv, on a clock that the test moves."""

import math
import time

import pytest

from hierfl.config import load_config
from hierfl.link import link_pb2 as pb
from hierfl.link import usage_ledger
from hierfl.link.frames import MAX_FRAMING_BYTES, parse_frame
from hierfl.link.link_grid import LinkGrid
from hierfl.link.network_meter import ConnectionMeter
from hierfl.link.usage_ledger import UsageLedger
from hierfl.link.usage_reporter import SharedProcess, UsageReporter
from hierfl.runs.node_recorder import NodeRecorder, PhaseEnergy
from hierfl.runs.node_table import read_node_table
from hierfl.telemetry.costs import open_usage_ledger


class Root:
    """The cloud's end, with children whose names begin with their role."""

    def __init__(self, file):
        self.file = file
        self.ledger = UsageLedger()
        self.ledger.open(lambda child, node, parent: True)
        self.energy = PhaseEnergy()
        own = UsageReporter(pb.Usage, SharedProcess(), self.ledger)
        self.recorder = NodeRecorder(
            file, self.ledger, own, self.energy, lambda name: name.partition("-")[0]
        )

    def reply(self, child="device-0", seconds=1.0, connection=None, **usage):
        self.ledger.record_reply(child, connection, seconds, pb.Usage(**usage) if usage else None)

    def read_rows(self):
        self.recorder.finish_phase()
        return {row.node: row for row in read_node_table(self.file)}


@pytest.fixture
def wait(monkeypatch):
    """Return a function that moves the monotonic clock by some seconds."""
    waits = []
    monkeypatch.setattr(time, "monotonic", lambda: sum(waits))
    return waits.append


@pytest.fixture
def root(tmp_path, wait):
    root = Root(tmp_path / "nodes.csv")
    root.recorder.enter_phase(1, "train")
    return root


def test_a_phase_is_divided_into_computing_transfer_and_waiting(root, wait):
    wait(1)
    root.ledger.clock.set_waiting("messages", True)
    wait(9)
    root.reply("device-0", 3.0, compute_s=2.0)
    root.reply("device-0", 3.0, compute_s=2.5)
    root.reply("edge-0", 9.0, compute_s=1.0, held_s=7.0)
    rows = root.read_rows()
    times = {name: (row.compute_s, row.transfer_s, row.wait_s) for name, row in rows.items()}
    assert times == {"cloud": (1, None, 9), "edge-0": (1, 2, 7), "device-0": (4.5, 1.5, 4)}


def test_a_message_that_waits_behind_a_late_ballot_is_not_in_transfer(root, wait):
    wait(4.25)
    root.reply(seconds=4.25, compute_s=4.0)
    wait(0.75)
    root.reply(seconds=4.0, compute_s=0.5)  # sent a second after the step's request
    row = root.read_rows()["device-0"]
    assert (row.compute_s, row.transfer_s) == (4.5, 0.5)


def test_a_message_that_waits_for_a_slow_minibatch_is_not_in_transfer(root, wait):
    device = UsageReporter(pb.Usage, SharedProcess())
    device.time_step(wait, 3)
    root.ledger.record_reply("device-0", None, 3.25, device.take_message_usage(0.0))
    row = root.read_rows()["device-0"]
    assert (row.compute_s, row.transfer_s) == (3, 0.25)


def test_of_nodes_that_report_nothing_only_a_devices_response_time_is_known(root, wait):
    wait(5)
    root.reply("device-0", 3.0)
    root.reply("edge-0", 4.0)
    _, edge, device = root.read_rows().values()
    assert (device.compute_s, device.transfer_s, device.estimated) == (3, None, ("compute_s",))
    assert (edge.compute_s, edge.transfer_s, edge.wait_s, edge.estimated) == (None, None, None, ())


def test_devices_of_one_process_wait_for_each_other_and_share_the_bytes(root, wait):
    process = SharedProcess(2)
    devices = [UsageReporter(pb.Usage, process) for _ in range(2)]
    connection = ConnectionMeter([0, 0], False, (math.inf, math.inf))
    connection.is_shared = True
    for _ in range(2):  # the first device learns the other's time one step later
        wait(0.5)
        connection.take_bytes()
        root.ledger.take_entries()
        for number, device in enumerate(devices):
            device.time_step(wait, 1 + 2 * number)
            root.ledger.record_reply(f"device-{number}", connection, 4.5, device.take_step_usage())
    connection.add_bytes((100, 60))
    _, *rows = root.read_rows().values()
    assert [(row.compute_s, row.transfer_s, row.bytes_up) for row in rows] == [
        (1, 0.5, 50),
        (3, 0.5, 50),
    ]
    assert rows[0].estimated == ("bytes_up", "bytes_down")


def test_measured_power_is_integrated_and_estimated_power_is_marked(root, wait):
    for watts in (6.0, 2.0):
        wait(2)
        root.energy.record_costs({"device-0": {"watts": watts}})
    wait(6)
    root.reply("device-0", compute_s=1.0, watts=6.0)
    root.reply("device-1", compute_s=1.0, watts=3.0)
    root.reply("device-2", cpu_s=2.0, core_watts=2.5)
    energy = [(row.joules, row.estimated) for row in root.read_rows().values()]
    assert energy == [(None, ()), (6 * 4 + 2 * 6, ()), (30, ()), (5, ("joules",))]


def test_phases_in_a_long_gap_of_a_meter_have_estimates(root, wait):
    for round_, is_read in enumerate([True, False, True, True], 2):
        wait(10)
        root.energy.record_costs({"device-0": {"watts": 5.0} if is_read else {}})
        root.reply(compute_s=1.0)
        root.recorder.enter_phase(round_, "train")
    energy = [(row.joules, row.estimated) for row in read_node_table(root.file)[1::2]]
    assert energy == [(50, ()), (50, ()), (50, ("joules",)), (50, ())]


def test_a_resumed_run_replaces_the_rows_that_it_repeats_and_a_torn_line(tmp_path):
    phases = [(round_, name) for round_ in (1, 2, 3) for name in ("train", "evaluate")]
    file = tmp_path / "nodes.csv"
    for live in (phases[:5], phases[3:4], phases[4:]):
        root = Root(file)
        for phase in phases[: phases.index(live[-1]) + 1]:
            root.recorder.enter_phase(*phase)
            if phase in live:  # an app takes the earlier replies from its journal
                root.reply()
        root.recorder.finish_phase()
        assert file.read_text().count("\n") == len(read_node_table(file)) + 1
        file.write_text(file.read_text() + "3,device-0,dev")
    assert [(row.round, row.phase) for row in read_node_table(file)][::2] == phases


def test_a_resumed_run_continues_a_file_that_a_spreadsheet_has_saved(tmp_path):
    saved = "node;round;role;phase;compute_s\nb;2;device;train;0,5\na;1;device;train;0,25"
    (tmp_path / "nodes.csv").write_text(saved)
    root = Root(tmp_path / "nodes.csv")
    root.recorder.enter_phase(2, "train")
    root.reply()
    rows = root.read_rows()
    assert ([*rows], rows["a"].compute_s) == (["a", "cloud", "device-0"], 0.25)
    assert (tmp_path / "nodes.saved.csv").read_text() == saved


def test_the_run_goes_on_if_the_file_cannot_be_written(root, caplog):
    root.file.mkdir()
    for round_ in (2, 3):
        root.reply()
        root.recorder.enter_phase(round_, "train")
    root.file.rmdir()
    root.reply()
    assert root.read_rows()["device-0"].round == 3
    assert caplog.text.count("lacks rows from round 1") == 1


def test_invalid_figures_of_a_child_are_left_out(root, monkeypatch):
    root.reply("device-0", compute_s=math.nan)
    root.reply("device-1", celsius=math.inf, throttled="=1+1", watts=-1.0, core_watts=math.nan)
    bad = [pb.NodeUsage(name="device-2", transfer_s=-1), pb.NodeUsage(name="device-\n")]
    root.ledger.record_nodes_below("edge-0", bad)
    monkeypatch.setattr(usage_ledger, "MAX_ENTRIES", 2)
    root.ledger.record_nodes_below("edge-0", [pb.NodeUsage(name="device-3")])
    _, first, second = root.read_rows().values()
    assert first.estimated == ("compute_s",)
    assert (second.celsius, second.throttled, second.joules) == (None, None, None)


def test_an_edge_passes_on_a_thousand_devices_in_frames_that_any_parent_accepts(root):
    edge = UsageLedger()
    for number in range(1000):
        edge.record_reply(f"device-{number}".ljust(128, "é"), None, 1.0, pb.Usage(compute_s=0.25))
    for frame in UsageReporter(pb.Usage, SharedProcess(), edge).take_frames_below():
        assert len(frame) < MAX_FRAMING_BYTES
        root.ledger.record_nodes_below("edge-0", parse_frame(frame).usage_below.nodes)
    _, *rows = root.read_rows().values()
    assert [(row.parent, row.transfer_s) for row in rows] == [("edge-0", 0.75)] * 1000


def test_a_child_can_report_only_the_nodes_below_it():
    ledger = UsageLedger()
    open_usage_ledger(load_config(None, []), "cloud", ledger)
    claims = [("east-0", ""), ("west-0", ""), ("west-0", "west"), ("cloud", ""), ("stranger", "")]
    ledger.record_nodes_below("east", [pb.NodeUsage(name=a, parent=b) for a, b in claims])
    assert [(entry.name, entry.parent) for entry in ledger.take_entries()] == [("east-0", "east")]


def test_with_privacy_an_edge_records_nothing_of_its_devices():
    ledger = UsageLedger()
    open_usage_ledger(load_config(None, ["privacy.kind=secure-sum"]), "east", ledger)
    assert not ledger.is_open


@pytest.mark.parametrize(
    ("settings", "is_written"),
    [
        (["repeat.every=24h"], True),
        (["algorithm.options={local_steps: 20}"], True),
        (["repeat.every=24h", "algorithm.options={local_steps: 20}"], False),
        (["repeat.every=24h", "algorithm.options={local_steps: 20}", "nodes_csv=true"], True),
    ],
)
def test_repeated_runs_with_local_steps_write_the_file_only_on_request(settings, is_written):
    assert load_config(None, ["algorithm.name=ef-fedavg", *settings]).writes_nodes_csv == is_written


def test_waiting_for_children_between_exchanges_is_no_work(wait):
    grid = LinkGrid("127.0.0.1:0", ["pi"])
    clock = grid.roster.usage.clock
    grid.requests.inbox.call(wait, 60)
    with clock.count_work():
        wait(2)
        grid.wait_for_event(math.inf)
    assert clock.take_seconds() == 2


def test_usage_that_is_sent_again_before_its_reply_counts_once() -> None:
    ledger = UsageLedger()
    ledger.open(lambda child, node, parent: True)
    for attempts in (2, 1):
        for _ in range(attempts):
            ledger.record_nodes_below("east", [pb.NodeUsage(name="pi", vote_steps=4)])
        ledger.record_reply("east", None, 1.0, None)
    assert {entry.name: entry.vote_steps for entry in ledger.take_entries()} == {"pi": 8, "east": 0}
