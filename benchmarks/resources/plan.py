"""Compares the cost model of `hierfl plan` with measurements of load tests.

hierfl loadtest --devices 1000 --out load-1000
python -m benchmarks.resources.plan load-1000/loadtest.json ...
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from hierfl.deploy.loadtest.load import LoadTestSettings, make_load_test_plan
from hierfl.planning.forecast import forecast_traffic
from hierfl.preflight.cost import MEASURED_CPU_COSTS, LinearCost
from hierfl.preflight.memory import estimate_model_memory

CHILD = LinearCost(2.56e-4, 2.0e-10)
"""The CPU time of a device's process per step. The ratio to the measured time shows the speed
of the machine: if others share it, the same work takes up to 1.6 times the CPU time."""


def rows(found: dict[str, Any]) -> list[tuple[str, float, float]]:
    """Return (name, computed, measured) values of a load test; CPU times are in ms."""
    d = found["parameters"]
    load = LoadTestSettings(found["devices"], found["edges"], d, found["steps"])
    config = load.build_config()
    sent = forecast_traffic(config, make_load_test_plan(config, d)).sum_payload_bytes()
    devices = load.devices / load.edges
    step = MEASURED_CPU_COSTS.ballot.evaluate(d) + MEASURED_CPU_COSTS.decision.evaluate(d) / devices
    round_ = (
        MEASURED_CPU_COSTS.base.evaluate(d) + MEASURED_CPU_COSTS.edge_round.evaluate(d) / devices
    )
    cloud = (
        MEASURED_CPU_COSTS.report.evaluate(d)
        + MEASURED_CPU_COSTS.cloud_round.evaluate(d) / load.edges
    )
    slowdown = found["child_cpu_s"] / CHILD.evaluate(d)
    return [
        ("edge, per device and step, ms", 1e3 * step, 1e3 * found["edge_cpu_s"]),
        ("the same, at this run's slowdown", 1e3 * step * slowdown, 1e3 * found["edge_cpu_s"]),
        ("edge, per device and round, ms", 1e3 * round_, 1e3 * found["edge_round_cpu_s"]),
        ("cloud, per edge and round, ms", 1e3 * cloud, 1e3 * found["cloud_cpu_s"]),
        ("payload, MB", (sent["device_up"] + sent["device_down"]) / 1e6, found["payload"] / 1e6),
        (
            "edge's memory per device, kB",
            estimate_model_memory(make_load_test_plan(config, d), "edge", round(devices))
            / devices
            / 1e3,
            found["edge_peak"] / 1e3,
        ),
    ]


def main(files: list[str]) -> None:
    """Print the comparison as a table."""
    print("devices  edges  parameters  what                             computed  measured   ratio")
    for file in files:
        found = json.loads(Path(file).read_text())
        for what, computed, measured in rows(found):
            print(
                f"{found['devices']:7}  {found['edges']:5}  {found['parameters']:10}  {what:31}  "
                f"{computed:8.3f}  {measured:8.3f}  {computed / measured:6.2f}"
            )


if __name__ == "__main__":
    main(sys.argv[1:])
