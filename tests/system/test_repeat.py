"""`repeat`: runs that follow each other, each from the last model and on the data of its time."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from hierfl import load_model
from hierfl.process.ports import PortReservations
from tests.support.nodes.harness import ENVIRONMENT, hierfl
from tests.support.nodes.warm_runs import make_node_command
from tests.support.samples.garden import TOPOLOGY, write
from tests.support.waiting.events import LIMIT_S, wait_until


@contextmanager
def start_repeating(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Start a command whose runs are forks; it is ended with the block at the latest."""
    with subprocess.Popen(
        make_node_command(*arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=ENVIRONMENT,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_the_next_run_has_new_data_and_the_last_model(tmp_path):
    write(tmp_path, 20)
    file, out = tmp_path / "t.yaml", tmp_path / "runs"
    file.write_text(f"{TOPOLOGY}runtime: memory\nedges: [{{name: house, devices: [pi-1, pi-2]}}]\n")
    with start_repeating("run", str(file), "--out", str(out)) as run:
        wait_until((out / "1/summary.json").exists)
        write(tmp_path, 50)
        wait_until((out / "3/summary.json").exists)
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=LIMIT_S)
    assert run.returncode == 130
    # Of 40 and of 100 rows, each is held out with a probability of 0.2.
    first, third = (load_model(out / name).facts.examples for name in "13")
    assert 24 <= first < 40 and 68 <= third < 100
    assert (first, third) == (34, 90), "the rows are seeded, and so is the split"
    assert load_model(out / "3").config.start_from == out / "2" / "model.safetensors"
    done = hierfl("status", str(out))
    assert done.stdout.count("run ") >= 3 and "mse" in done.stdout


@pytest.mark.slow
def test_a_run_stays_usable_when_those_before_it_are_deleted(tmp_path):
    write(tmp_path, 20)
    file, out = tmp_path / "t.yaml", tmp_path / "runs"
    file.write_text(f"{TOPOLOGY}runtime: memory\nedges: [{{name: house, devices: [pi-1, pi-2]}}]\n")
    keys = ("--set=repeat.keep=1", "--set=repeat.accept_worse=true")
    with start_repeating("run", str(file), "--out", str(out), *keys) as run:
        wait_until(lambda: any(out.glob("[3-9]/summary.json")) and not any(out.glob("[12]")))
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=LIMIT_S)
    assert load_model(out).facts.examples == 34
    for command in (("status",), ("export", "--out", str(tmp_path / "model"))):
        done = hierfl(*command, str(out))
        assert done.returncode == 0, done.stderr


@contextmanager
def nodes(folder: Path, repeat: str, *devices: str) -> Iterator[list[str]]:
    """Start each node of a federation once, and interrupt all at the end; yield their logs then."""
    file, log = folder / "t.yaml", list[str]()
    with PortReservations() as ports, ExitStack() as stack:
        places = [ports.reserve_port("", "127.0.0.1:0") for _ in range(2)]
        file.write_text(
            f"{TOPOLOGY.replace('{every: 1s}', repeat)}cloud: {{address: '{places[0]}'}}\n"
            f"edges: [{{name: house, address: '{places[1]}', devices: [{', '.join(devices)}]}}]\n"
        )
        where = ("--state", str(folder / "state"))
        running = [
            stack.enter_context(start_repeating("cloud", str(file), "--out", str(folder / "runs"))),
            stack.enter_context(start_repeating("edge", str(file), "--name", "house", *where)),
            *(
                stack.enter_context(start_repeating("device", str(file), "--name", name, *where))
                for name in devices
            ),
        ]
        yield log
        assert all(node.poll() is None for node in running)
        for node in running:
            node.send_signal(signal.SIGINT)
        said = [node.communicate(timeout=LIMIT_S)[1] for node in running]
        log.extend(said)


@pytest.mark.slow
def test_nodes_stay_for_the_next_run_and_keep_its_model(tmp_path):
    """Each is started once; one that was off takes part in the next run."""
    write(tmp_path, 20)
    with nodes(tmp_path, "{every: 1s}", "pi-1", "pi-2"):
        wait_until((tmp_path / "runs/2/summary.json").exists)
    kept = [load_model(tmp_path / f"state/{name}.model") for name in ("pi-1", "pi-2", "house")]
    assert kept[0].facts == kept[1].facts == kept[2].facts


@pytest.mark.slow
@pytest.mark.timeout(4 * LIMIT_S)
def test_a_run_begins_with_new_rows_and_without_a_device_that_has_other_columns(tmp_path):
    write(tmp_path, 20)
    write(tmp_path, 20, "pi-3")
    with nodes(tmp_path, "{when: {rows: 30}}", "pi-1", "pi-2", "pi-3") as log:
        wait_until((tmp_path / "runs/1/facts.json").exists)  # the first rows have been read
        write(tmp_path, 15, "pi-3", "soil", "light")
        write(tmp_path, 60)
        wait_until((tmp_path / "runs/2/summary.json").exists, 2 * LIMIT_S)  # rows are counted, too
    assert "the column 'heat' is missing at pi-3" in log[-1]
    assert load_model(tmp_path / "runs/2").facts.examples == 86  # about 0.8 of 120 seeded rows
