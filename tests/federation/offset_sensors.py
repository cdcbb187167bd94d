"""The logs and the topology of two sensors that are calibrated differently."""

import numpy as np

OFFSETS = {"a": 0, "b": 30}


def write_offset_sensors(tmp_path):
    """Write the logs, and return the topology. The class is the sign of the true level."""
    generator = np.random.default_rng(0)
    for name, offset in OFFSETS.items():
        rows = [f"{x + offset:.3f},{'up' if x > 0 else 'down'}" for x in generator.normal(size=300)]
        (tmp_path / name).mkdir()
        (tmp_path / name / "log.csv").write_text("\n".join(["level,state", *rows]))
    return {
        "model": "linear",
        "runtime": "memory",
        "data": {
            "root": f"{tmp_path}/{{name}}",
            "dataset": {"csv": {"target": "state"}},
            "partition": {"kind": "own"},
            "validation": 0.1,
            "standardize": "device",
        },
        "algorithm": {"name": "ef-lion", "lr": 0.05, "edge_steps": 10, "rounds": 5},
        "edges": [{"name": "e", "devices": [*OFFSETS]}],
    }
