"""The manual and the exporters agree with the table of per-node metrics."""

from pathlib import Path

from hierfl.telemetry.node_metrics import NODE_METRICS

MANUAL = Path(__file__).parents[3] / "docs/reference/run-files.md"


def test_the_manual_lists_each_key_and_exported_name():
    text = MANUAL.read_text(encoding="utf-8")
    names = [name for metric in NODE_METRICS for name in (metric.key, metric.exported_name) if name]
    assert len(set(names)) == len(names)
    assert [name for name in names if f"`{name}`" not in text] == []


def test_released_keys_keep_their_exported_names():
    released = {
        "cpu": "hierfl_node_cpu_ratio",
        "memory": "hierfl_node_memory_bytes",
        "celsius": "hierfl_node_celsius",
        "throttled": "hierfl_node_throttled",
        "watts": "hierfl_node_watts",
        "answer_s": "hierfl_node_answer_seconds",
    }
    exported = {metric.key: metric.exported_name for metric in NODE_METRICS}
    assert released.items() <= exported.items()
    assert {"crowded", "source", "devices", "gradient_s"} <= exported.keys()
