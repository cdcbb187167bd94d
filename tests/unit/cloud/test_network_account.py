"""A run's IP bytes add up over tiers and restarts; tests/system compares them with the kernel."""

from __future__ import annotations

from hierfl.cloud.network_account import NetworkAccount
from hierfl.config import load_config
from hierfl.link import link_pb2 as pb
from hierfl.link.network_meter import LINK_NAMES, NetworkMeter

PAYLOAD = dict.fromkeys(LINK_NAMES[:4], 1000)


def test_reports_count_once_and_a_resumed_run_goes_on() -> None:
    region = NetworkMeter({"east": "edge", "pi": "device"})
    cloud = NetworkMeter({"north": "region"})
    account = NetworkAccount(load_config(None), cloud)
    account.resume_from({"network_bytes": {"device_up": 100, "edge_up": 7}})
    for child in ("east", "pi", "east"):  # a device has nothing below it
        region.add_report(child, pb.NetworkUse(counts=[1, 2]))
        cloud.add_report("north", region.take_report())
    assert [*account.count_bytes(PAYLOAD, PAYLOAD).values()] == [102, 4, 7, 0]
    assert not account.is_estimate


def test_rounds_that_were_not_counted_are_estimated() -> None:
    meter = NetworkMeter({"east": "edge"})
    meter.add_call(pb.Hello(name="east"), "peer", False, (5.0, 5.0))
    account = NetworkAccount(load_config(None), meter)
    account.resume_from({"round": 3})
    assert account.is_estimate and min(account.count_bytes(PAYLOAD, PAYLOAD).values()) > 1000
