"""`hierfl run`: real processes on real data, and nothing left behind."""

from __future__ import annotations

import hashlib
import json
import math
import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file

from hierfl.process.ports import PortReservations
from tests.support.nodes.harness import DIGITS, TINY, hierfl, metrics, nodes, started, summary
from tests.support.waiting.events import LIMIT_S, line_with, wait_gone

pytestmark = pytest.mark.system
LONG = [
    "--set",
    "algorithm.rounds=100000",
    "--set",
    "edges.0.devices=1",
    "--set",
    "edges.1.devices=2",
]


@pytest.mark.medium
def test_processes_and_memory_give_the_same_bits_run_after_run(tmp_path: Path) -> None:
    rounds = [*DIGITS, "--set", "algorithm.rounds=3", "--set", "algorithm.name=hier-signsgd"]
    runs = {"process": [], "memory": ["--set", "runtime=memory"]}
    for name, sets in runs.items():
        done = hierfl("run", *rounds, *sets, "--out", str(tmp_path / name))
        assert done.returncode == 0, done.stderr
        assert not nodes(tmp_path / name)
    again = hierfl(
        "run",
        str(tmp_path / "process" / "config.yaml"),
        "--set",
        "runtime=memory",
        "--out",
        str(tmp_path / "again"),
    )
    assert again.returncode == 0, again.stderr
    first_run, second_run, third_run = (summary(tmp_path / name) for name in (*runs, "again"))
    assert first_run["model_sha256"] == second_run["model_sha256"] == third_run["model_sha256"]
    assert first_run["bytes"] == second_run["bytes"] == third_run["bytes"]
    _check_folder(tmp_path / "process")


@pytest.mark.slow
def test_a_warm_start_with_a_few_devices_at_a_time_gives_the_same_bits_too(tmp_path: Path) -> None:
    memory = ["--set", "runtime=memory", "--set", "algorithm.rounds=2"]
    first = hierfl("run", *DIGITS, *memory, "--out", str(tmp_path / "first"))
    assert first.returncode == 0, first.stderr
    sets = [
        *DIGITS,
        "--set",
        f"start_from={tmp_path / 'first' / 'model.safetensors'}",
        "--set",
        "algorithm.participation=0.5",
        "--set",
        "algorithm.rounds=3",
    ]
    for name, more in {"process": [], "memory": ["--set", "runtime=memory"]}.items():
        done = hierfl("run", *sets, *more, "--out", str(tmp_path / name))
        assert done.returncode == 0, done.stderr
    process_run, memory_run = (summary(tmp_path / name) for name in ("process", "memory"))
    assert (
        process_run["model_sha256"]
        == memory_run["model_sha256"]
        != summary(tmp_path / "first")["model_sha256"]
    )
    assert process_run["bytes"] == memory_run["bytes"]
    # Four of six devices voted in each round; all six were brought to each of the four bases.
    whole = [4 * process_run["parameters"] * 6, summary(tmp_path / "first")["bytes"]["device_up"]]
    assert process_run["bytes"]["device_up"] == whole[1] / 2 * 3 * 4 / 6
    assert process_run["bytes"]["device_down"] > whole[0]


def _check_folder(out: Path) -> None:
    """Check every figure in the run folder against an independent computation."""
    done, lines = summary(out), metrics(out)
    config = yaml.safe_load((out / "config.yaml").read_text())
    tensors = load_file(out / "model.safetensors")
    d, steps, rounds = done["parameters"], config["algorithm"]["edge_steps"], 3
    assert d == sum(tensor.size for tensor in tensors.values())
    flat = np.concatenate([tensors[name].ravel() for name in _order(config)])
    assert done["model_sha256"] == hashlib.sha256(flat.astype("<f4").tobytes()).hexdigest()
    assert (done["devices"], done["edges"], done["rounds"]) == (6, 2, rounds)
    assert done["steps"] == rounds * steps
    sign, down = math.ceil(d / 8), math.ceil(d / 8) + 4 * len(tensors)
    assert done["bytes"] == {
        "device_up": 6 * rounds * steps * sign,
        "device_down": 6 * rounds * ((steps - 1) * sign + down),
        "edge_up": 2 * rounds * math.ceil(math.log2(steps + 1)) * sign,
        "edge_down": 2 * (4 * d + rounds * down),
    }
    frames = {"device_up": 6 * (rounds * (steps + 1) + 1), "edge_up": 2 * (2 * rounds + 1)}
    for link, count in frames.items():
        framing = done["messages"][link] - done["bytes"][link]
        assert 0 < framing <= 300 * count
    assert done["faults"] == dict.fromkeys(done["faults"], 0)
    assert [line["round"] for line in lines] == [1, 2, 3]
    assert [line["steps"] for line in lines] == [steps, 2 * steps, 3 * steps]
    assert lines[-1]["accuracy"] == done["accuracy"] == pytest.approx(_accuracy(config, tensors))
    assert all(line["quorum"] == {"east": 3, "west": 3} for line in lines)
    assert {path.stem for path in (out / "logs").iterdir()} == {
        "cloud",
        "east",
        "west",
        *(f"{e}-{i}" for e in ("east", "west") for i in range(3)),
    }


def _order(config: dict[str, str]) -> list[str]:
    return [name for name, _ in _module(config).named_parameters()]


def _module(config: dict[str, str]) -> Any:
    from hierfl.config import load_config
    from hierfl.learning.training.setup import build_flat_model, load_task_and_facts

    digits = load_config(None, ["data.dataset=digits", f"model={config['model']}"])
    return build_flat_model(digits, *load_task_and_facts(digits)).module


def _accuracy(config: dict[str, str], tensors: dict[str, np.ndarray]) -> float:
    import torch

    from hierfl.config import load_config
    from hierfl.learning.training.node_data import load_node_data, require_facts
    from hierfl.learning.training.setup import prepare_evaluation_samples

    module = _module(config)
    module.load_state_dict({name: torch.from_numpy(x) for name, x in tensors.items()})
    digits = load_config(None, ["data.dataset=digits"])
    data = load_node_data(digits)
    held_out = prepare_evaluation_samples(digits, data, require_facts(data))
    assert held_out is not None
    inputs, labels = held_out.get_batch(slice(None))
    with torch.no_grad():
        return float((module(inputs).argmax(1) == labels).float().mean())


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_however_the_launcher_ends_no_process_is_left(how: signal.Signals, tmp_path: Path) -> None:
    with started("run", *TINY, *LONG, "--out", str(tmp_path)) as run:
        line_with(run, "accuracy")
        left = nodes(tmp_path)
        assert len(left) == 6
        run.send_signal(how)
        run.wait(LIMIT_S)
        wait_gone(list(left))
        assert run.returncode == (-how if how == signal.SIGKILL else 130)
    assert not nodes(tmp_path)
    assert metrics(tmp_path)[0]["round"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["west-1", "east", "cloud"])
def test_a_node_that_dies_ends_the_run_and_is_named(name: str, tmp_path: Path) -> None:
    with started("run", *TINY, *LONG, "--set", "restart=never", "--out", str(tmp_path)) as run:
        line_with(run, "accuracy")
        left = nodes(tmp_path)
        victim = next(pid for pid, text in left.items() if f"--name {name} " in f"{text} ")
        os.kill(victim, signal.SIGKILL)
        _, errors = run.communicate(timeout=LIMIT_S)
        wait_gone(list(left))
    assert run.returncode == 1
    assert f"{name} ended with signal SIGKILL" in errors
    assert "Traceback" not in errors and len(errors.splitlines()) < 40


REGION = "{name: north, rounds: 2, edges: [{name: a, devices: 1}, {name: b, devices: 1}]}"
PLAIN_REGION = "{name: south, rounds: 1, edges: [{name: c, devices: 1}]}"
NESTED_REGIONS = f"edges=[{{name: land, rounds: 2, edges: [{REGION}, {PLAIN_REGION}]}}]"


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        ["algorithm.participation=0.5"],
        ["algorithm.name=dc-hier-signsgd"],
        ["algorithm.name=ef-lion"],
        ["overlap.rounds=1"],
        [f"edges=[{REGION}, {{name: south, devices: 1}}]"],
        [NESTED_REGIONS],
        ["algorithm.name=ef-muon", NESTED_REGIONS],
        ["algorithm.name=tally-corrected", NESTED_REGIONS],
        ["algorithm.name=tally-corrected", "evaluate.keep_best=true", NESTED_REGIONS],
    ],
    ids=" ".join,
)
def test_a_finished_run_goes_on_to_the_bits_of_a_longer_one(keys, tmp_path):
    sets = [*TINY, *(f"--set={key}" for key in keys), "--set", "algorithm.schedule=constant"]
    for rounds, out in ((2, "more"), (5, "once")):
        where = ["--set", f"algorithm.rounds={rounds}", "--out", str(tmp_path / out)]
        if out == "once":
            where += ["--set", "runtime=memory"]
        done = hierfl("run", *sets, *where)
        assert done.returncode == 0, done.stderr
    more = ["--resume", "--out", str(tmp_path / "more"), "--set", "algorithm.rounds=5"]
    done = hierfl("run", *more)
    assert done.returncode == 0, done.stderr
    whole, first = summary(tmp_path / "once"), tmp_path / "more" / "summary-2.json"
    assert summary(tmp_path / "more")["model_sha256"] == whole["model_sha256"]
    assert [line["round"] for line in metrics(tmp_path / "more")] == [1, 2, 3, 4, 5]
    assert json.loads(first.read_text())["rounds"] == 2
    assert summary(tmp_path / "more")["faults"]["restarts"] == 0
    done = hierfl("run", *more)
    assert done.returncode == 2 and "the run has 5 rounds already" in done.stderr


@pytest.mark.medium
def test_an_extended_run_names_its_saved_best_model_although_a_device_was_late(tmp_path):
    sets = [*TINY, "--set=evaluate.keep_best=true", "--set=algorithm.rounds=2"]
    assert hierfl("run", *sets, "--out", str(tmp_path)).returncode == 0
    assert summary(tmp_path)["best"]["round"] == 2
    first, last = metrics(tmp_path)
    # As if the last model had won on the devices that were in time, against a very good one.
    first["loss"] = first["metrics"]["loss"] = 0.01
    common = {"samples": 50, "new": 0.001, "earlier": 0.01, "has_joined": False}
    last["evaluated_on"] |= {"samples": 50, "missing": 1, "late": 1, "versus_best": common}
    (tmp_path / "metrics.jsonl").write_text(f"{json.dumps(first)}\n{json.dumps(last)}\n")
    done = hierfl("run", "--resume", "--out", str(tmp_path), "--set=algorithm.rounds=3")
    assert done.returncode == 0, done.stderr
    saved_round = json.loads((tmp_path / "best.json").read_text())["round"]
    assert summary(tmp_path)["best"]["round"] == saved_round


@pytest.mark.slow
def test_roles_started_by_hand_on_fixed_ports_do_the_same(tmp_path: Path) -> None:
    rounds = [*TINY, "--set", "algorithm.rounds=2"]
    with PortReservations() as ports:
        sets = [
            *rounds,
            "--set",
            f"cloud.address={ports.reserve_port('', '127.0.0.1:0')}",
            "--set",
            f"edges.0.address={ports.reserve_port('', '127.0.0.1:0')}",
            "--set",
            f"edges.1.address={ports.reserve_port('', '127.0.0.1:0')}",
        ]
        topology = tmp_path / "two.yaml"
        topology.write_text("edges:\n- {name: a, devices: [a0]}\n- {name: b, devices: [b0]}\n")
        state = ["--state", str(tmp_path / "state")]
        # The devices first: whoever comes too early waits for its parent.
        with (
            started("device", str(topology), "--name", "a0", *sets, *state) as a0,
            started("device", str(topology), "--name", "b0", *sets, *state) as b0,
            started("edge", str(topology), "--name", "a", *sets, *state) as a,
            started("edge", str(topology), "--name", "b", *sets, *state) as b,
            started("cloud", str(topology), "--out", str(tmp_path / "by-hand"), *sets) as cloud,
        ):
            for process in (cloud, a, b, a0, b0):
                _, errors = process.communicate(timeout=LIMIT_S)
                assert process.returncode == 0, errors
    done = hierfl(
        "run", str(topology), *rounds, "--set", "runtime=memory", "--out", str(tmp_path / "memory")
    )
    assert done.returncode == 0, done.stderr
    assert (
        summary(tmp_path / "by-hand")["model_sha256"]
        == (summary(tmp_path / "memory")["model_sha256"])
    )
    for place in ("by-hand", *(f"state/{name}.model" for name in ("a", "b", "a0", "b0"))):
        model = (tmp_path / place / "model.safetensors").read_bytes()
        assert model == (tmp_path / "memory" / "model.safetensors").read_bytes()


@pytest.mark.medium
def test_an_edge_needs_no_torch(tmp_path: Path) -> None:
    import subprocess
    import sys

    code = "import sys, edge.main; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=LIMIT_S).returncode == 0


@pytest.mark.slow
def test_the_example_of_ones_own_runs_as_processes(tmp_path: Path) -> None:
    root = Path(__file__).parents[2]
    topology = str(root / "examples" / "own" / "topology.yaml")
    done = hierfl("run", topology, "--out", str(tmp_path / "run"))
    assert done.returncode == 0, done.stderr
    assert summary(tmp_path / "run")["accuracy"] > 0.9
    assert summary(tmp_path / "run")["algorithm"] == "algo:SignLion"
