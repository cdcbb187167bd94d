"""Figures for other programs, read with these programs' own libraries."""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from posixpath import normpath
from types import SimpleNamespace
from typing import Any

import pytest

from hierfl.cloud.exporters.factory import add_exporters
from hierfl.cloud.exporters.metric_definitions import (
    collect_exported_metrics,
    flatten_round_metrics,
)
from hierfl.cloud.exporters.run_parameters import list_run_parameters
from hierfl.cloud.views.background import BackgroundView
from hierfl.cloud.views.base import EdgePresence, Event, Problem, TrainingStarted, View
from hierfl.cloud.views.page import server
from hierfl.cloud.views.state import RunState
from hierfl.config import Config, load_config, make_config
from hierfl.deploy.doctor import workload
from hierfl.errors import ConfigError, RunFailed
from hierfl.planning.plan import resolve_config
from tests.support.machines.otlp_collector import collector, points
from tests.support.waiting.events import wait_until
from tests.unit.cloud.views.events import FORECAST, costing, evaluated, finished, here, step
from tests.unit.conftest import Run

ROOT = Path(__file__).parents[3]

EVENTS: list[Event] = [
    EdgePresence("east", True),
    here("east", "east-2"),
    TrainingStarted(FORECAST),
    step("east", 1, 1),
    evaluated(1, 0.5),
    evaluated(2, 0.75),
    finished(),
]


def asking(*sets: str) -> Config:
    return resolve_config(load_config(None, [f"metrics.{text}" for text in sets]))


class Told(View):
    """Passes on what fails."""

    def __init__(self, say: Callable[[str], object]) -> None:
        self._say = say

    def handle(self, event: Event) -> None:
        if isinstance(event, Problem):
            self._say(event.line)


def exported(config: Config, folder: Path, say: Callable[[str], object]) -> RunState:
    """Return the state of a run with its exporters, whose failures are said."""
    state = RunState(config, [Told(say)])
    add_exporters(state, folder)
    return state


def test_connections_to_prometheus_without_a_request_are_limited_and_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("prometheus_client")
    from hierfl.cloud.exporters import prometheus

    monkeypatch.setattr(server, "REQUEST_TIMEOUT_S", 0.3)
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 4)
    view = prometheus.PrometheusExporter(RunState(asking()), "127.0.0.1:0")
    with ExitStack() as stack:
        address = "127.0.0.1", view.port
        for idle in [stack.enter_context(socket.create_connection(address, 20)) for _ in range(6)]:
            with suppress(ConnectionResetError):
                assert idle.recv(1) == b""
        wait_until(lambda: answers(f"http://127.0.0.1:{view.port}/metrics"), 20)
    view.close()


def test_prometheus_scrapes_the_state_built_from_events(tmp_path: Path) -> None:
    parser = pytest.importorskip("prometheus_client.parser")
    from hierfl.cloud.exporters.prometheus import PrometheusExporter

    state = RunState(asking())
    view = PrometheusExporter(state, "127.0.0.1:0")
    for event in EVENTS:
        state.handle(event)
    with urllib.request.urlopen(f"http://127.0.0.1:{view.port}/metrics", timeout=20) as answer:
        text = answer.read().decode()
    view.close()
    found: dict[tuple[Any, ...], float] = {}
    for family in parser.text_string_to_metric_families(text):
        for sample in family.samples:
            labels = {key: value for key, value in sample.labels.items() if key != "federation"}
            assert sample.labels["federation"] == "demo"
            found[sample.name, *labels.values()] = sample.value
    assert found["hierfl_round",] == 2
    assert found["hierfl_steps_total",] == 8
    assert found["hierfl_metric", "accuracy"] == 0.75
    assert (
        found["hierfl_payload_bytes_total", "edge_up"]
        == FORECAST.sum_payload_bytes()["edge_up"] * 2 // 10
    )
    assert found["hierfl_edge_devices", "east"] == 2
    assert found["hierfl_edge_voters", "east"] == 3
    assert found["hierfl_done",] == 1
    page = (ROOT / "docs/reference/run-files.md").read_text()
    assert all(f"`{name}`" in page for name, *_ in found)
    dashboard = (ROOT / "deploy" / "grafana.json").read_text()
    used = set(re.findall(r"hierfl_\w+", dashboard)) - {"hierfl_federation"}
    assert used <= {name for name, *_ in found}
    assert len(json.loads(dashboard)["panels"]) > 5


def test_an_address_that_is_taken_is_one_line_and_no_run(hierfl: Run) -> None:
    pytest.importorskip("prometheus_client")
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(RunFailed, match=f"metrics.prometheus: cannot listen at {address}"):
            exported(asking(f"prometheus={address}"), Path(), print)
    with pytest.raises(ConfigError, match=r"metrics.prometheus: cannot listen at 192\.0\.2\.1:0"):
        exported(asking("prometheus=192.0.2.1:0"), Path(), print)


def test_tensorboard_reads_each_round(hierfl: Run) -> None:
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    sets = [
        "runtime=memory",
        "data.dataset=digits",
        "model=mlp",
        "algorithm.rounds=3",
        "metrics.tensorboard=true",
    ]
    options = [option for text in sets for option in ("--set", text)]
    assert hierfl("run", *options, "--out", "run").code == 0
    from hierfl import load_run

    run = load_run("run")
    events = EventAccumulator("run/tensorboard").Reload()
    for tag, column in {"model/accuracy": "accuracy", "training/loss": "train_loss"}.items():
        points = events.Scalars(tag)
        assert [point.step for point in points] == [1, 2, 3]
        assert [point.value for point in points] == pytest.approx(run.metrics.column(column))


@pytest.mark.parametrize(
    ("key", "module"),
    [
        ("prometheus=127.0.0.1:0", "prometheus"),
        ("tensorboard=true", "tensorboard"),
        ("mlflow=http://127.0.0.1:9", "mlflow"),
        ("wandb=garden", "wandb"),
        ("otlp=http://127.0.0.1:9", "otlp"),
    ],
)
def test_a_library_that_is_missing_is_named(
    key: str, module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library = {"prometheus": "prometheus_client", "otlp": "opentelemetry"}.get(module, module)
    for name in [*sys.modules]:
        if name == f"hierfl.cloud.exporters.{module}" or name.partition(".")[0] == library:
            monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ConfigError, match=f"metrics.{module}: .* is not installed") as error:
        exported(asking(key), tmp_path, print)
    assert str(error.value.hint).endswith(f" -m pip install 'hierfl[{module}]'")
    (found,) = workload.check_exporters(asking(key))
    assert f"hierfl[{module}]" in repr(found)


class Away(View):
    """An exporter whose server is away."""

    def handle(self, event: Event) -> None:
        raise ConnectionRefusedError(111, "Connection refused")


def test_a_failing_exporter_is_reported_once_and_harms_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    said = list[str]()
    view = BackgroundView(Away(), "metrics.away", said.append)
    for _ in range(3):
        for event in EVENTS:
            view.handle(event)
    view.close()
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert said == [
        "metrics.away failed: ConnectionRefusedError: [Errno 111] Connection refused; the run goes "
        "on"
    ]


# -- trackers: each figure of each round by the names of the documents ----------------------------


def expected(round_: int, name: str) -> float:
    """Return a figure of `evaluated`, by the trackers' name."""
    return flatten_round_metrics(evaluated(round_, 0.25 * round_).metrics)[name]


def test_names_that_trackers_do_not_allow_stay_apart() -> None:
    names = ["error <5", "error >5", "100 %", "a//b", "a/..", "F1.macro"]
    figures = {name: float(i) for i, name in enumerate(names)}
    found = flatten_round_metrics(replace(evaluated(1).metrics, figures=figures))
    models = {name: value for name, value in found.items() if name.startswith("model/")}
    assert [*models.values()] == [*figures.values()]
    assert {"model/100__", "model/F1.macro"} <= models.keys()
    assert all(re.fullmatch(r"[\w./-]+", name) and normpath(name) == name for name in models)


def test_every_name_of_the_trackers_is_documented() -> None:
    page = (ROOT / "docs/reference/run-files.md").read_text()
    for name in flatten_round_metrics(evaluated(1).metrics):
        group, _, rest = name.partition("/")
        wild = {"model": "NAME", "bytes": "LINK", "quorum": "EDGE"}.get(group, rest)
        assert f"`{group}/{wild}`" in page, name
    for figure in collect_exported_metrics(RunState(asking())):
        assert f"`{figure.name}{'_total' if figure.is_counter else ''}`" in page


def test_mlflow_has_each_round_and_one_run_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    uri = (tmp_path / "mlruns").as_uri()
    logged(uri, tmp_path, (1, 2))
    logged(uri, tmp_path, (3,))  # a cloud that is started again
    shown_by_mlflow(uri, (1, 2, 3))


def test_a_deletion_at_mlflow_loses_no_later_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    uri = (tmp_path / "mlruns").as_uri()
    client = mlflow.MlflowClient(uri)
    client.delete_experiment(client.create_experiment("demo"))
    (tmp_path / "mlflow.id").write_text("ab" * 16)  # a run of another server
    logged(uri, tmp_path, (1, 2, 3))
    (run,) = client.search_runs([client.get_experiment_by_name("demo-2").experiment_id])
    assert run.info.status == "FINISHED"
    for name in flatten_round_metrics(evaluated(1).metrics):
        assert len(client.get_metric_history(run.info.run_id, name)) == 3


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_mlflows_own_server_has_each_round_also_what_it_has_missed(tmp_path: Path) -> None:
    pytest.importorskip("mlflow.server")
    pytest.importorskip("sqlalchemy")
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
    uri, said = f"http://127.0.0.1:{port}", list[str]()
    view = exported(asking(f"mlflow={uri}"), tmp_path, said.append)
    view.handle(evaluated(1, 0.25))  # the server is away
    wait_until(lambda: said)
    with subprocess.Popen(
        [
            sys.executable,
            "-m",
            "mlflow",
            "server",
            "--host",
            "127.0.0.1",
            "--port",
            str(port),
            "--workers",
            "1",
            "--backend-store-uri",
            f"sqlite:///{tmp_path}/mlflow.db",
            "--artifacts-destination",
            str(tmp_path / "artifacts"),
        ],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        env={**os.environ, "MLFLOW_DISABLE_TELEMETRY": "true"},
    ) as tracker:
        try:
            wait_until(lambda: answers(f"{uri}/health"), 300)
            for event in (evaluated(2, 0.5), evaluated(3, 0.75), finished()):
                view.handle(event)
            join(view)
            shown_by_mlflow(uri, (1, 2, 3))
        finally:
            os.killpg(tracker.pid, signal.SIGTERM)
    assert len(said) == 1 and "Connection refused" in said[0]


def test_a_uri_that_mlflow_does_not_take_is_one_line(tmp_path: Path) -> None:
    pytest.importorskip("mlflow")
    with pytest.raises(ConfigError, match=r"metrics\.mlflow: .*") as error:
        exported(asking("mlflow=nonsense://nowhere"), tmp_path, print)
    assert "\n" not in error.value.message


def logged(uri: str, folder: Path, rounds: tuple[int, ...]) -> None:
    """Log rounds as one process of a cloud."""
    view = exported(asking(f"mlflow={uri}"), folder, pytest.fail)
    for round_ in rounds:
        view.handle(evaluated(round_, 0.25 * round_))
    if 3 in rounds:
        view.handle(finished())
    join(view)


def shown_by_mlflow(uri: str, rounds: tuple[int, ...]) -> None:
    """See that the server has one run with these rounds, as an experiment of the federation's."""
    import mlflow

    client = mlflow.MlflowClient(uri)
    experiment = client.get_experiment_by_name("demo")
    assert experiment is not None
    (run,) = client.search_runs([experiment.experiment_id])
    assert run.info.status == "FINISHED"
    assert run.data.tags["model_sha256"] == finished().summary.model_sha256
    assert run.data.params["algorithm.name"] == "ef-muon"
    assert not any(key.startswith(("metrics.", "notify", "security")) for key in run.data.params)
    for name in flatten_round_metrics(evaluated(1).metrics):
        points = client.get_metric_history(run.info.run_id, name)
        history = {point.step: point.value for point in points}
        assert history == pytest.approx({t: expected(t, name) for t in rounds})


def answers(url: str) -> bool:
    """Return whether a server says that it is well."""
    with suppress(OSError), urllib.request.urlopen(url, timeout=5) as answer:
        return bool(answer.status == 200)
    return False


def test_wandb_keeps_a_run_offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    (tmp_path / "notebook").mkdir()
    other = wandb.init(dir=tmp_path / "notebook", settings=wandb.Settings(silent=True))
    view = exported(asking("wandb=garden"), tmp_path, pytest.fail)
    for event in (TrainingStarted(FORECAST), evaluated(1), evaluated(2), finished()):
        view.handle(event)
    join(view)
    other.log({"loss": 1.0})  # fails if the run of the user's own code was finished
    wandb.teardown()
    (kept,) = tmp_path.glob("wandb/offline-run-*/run-*.wandb")
    data = kept.read_bytes()
    assert (tmp_path / "wandb.id").read_text().strip() in kept.name
    for name in (*flatten_round_metrics(evaluated(1).metrics), finished().summary.model_sha256):
        assert name.encode() in data, name


def test_wandb_gets_no_secret_of_the_command_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setattr("sys.argv", ["hierfl", "run", "--set", "notify=send --token t0ken-71"])
    view = exported(asking("wandb=garden"), tmp_path, pytest.fail)
    for event in (TrainingStarted(FORECAST), evaluated(1), finished()):
        view.handle(event)
    join(view)
    wandb.teardown()
    files = [file for file in tmp_path.glob("wandb/offline-run-*/**/*") if file.is_file()]
    assert files and not [file for file in files if b"t0ken-71" in file.read_bytes()]


def test_trackers_get_no_login_and_no_setting_of_a_node() -> None:
    run_config = {"api-key": "s3cret", "lr": 0.5}
    app = {"path": ".", "run_config": run_config, "node_config": {"a": {"pin": "s3cret"}}}
    config = make_config({"app": app, "edges": [{"name": "east", "devices": ["a"]}]})
    parameters = list_run_parameters(config)
    assert "s3cret" not in str(parameters) and parameters["app.run_config.lr"] == 0.5


def test_wandb_without_a_key_asks_nothing_and_says_how_to_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wandb = pytest.importorskip("wandb")
    monkeypatch.delenv("WANDB_API_KEY", raising=False)
    monkeypatch.delenv("WANDB_MODE", raising=False)
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setattr("wandb.util.prompt_choices", lambda *choices, **how: pytest.fail("asks"))
    wandb.teardown()
    said = list[str]()
    view = exported(asking("wandb=garden"), tmp_path, said.append)
    for event in (TrainingStarted(FORECAST), evaluated(1), finished()):
        view.handle(event)
    join(view)
    wandb.teardown()
    (kept,) = tmp_path.glob("wandb/offline-run-*")
    assert len(said) == 1 and "there is no API key" in said[0]
    assert f"`wandb sync {kept}`" in said[0]


def test_wandb_marks_a_run_that_does_not_finish_as_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wandb = pytest.importorskip("wandb")
    codes: list[int] = []
    runs: list[list[Event]] = [[TrainingStarted(FORECAST), finished()], [TrainingStarted(FORECAST)]]
    for events in runs:
        run = SimpleNamespace(summary={}, finish=lambda exit_code=0: codes.append(exit_code))
        monkeypatch.setattr(wandb, "login", lambda prompt: True)
        monkeypatch.setattr(wandb, "init", lambda run=run, **how: run)
        view = exported(asking("wandb=garden"), tmp_path, pytest.fail)
        for event in events:
            view.handle(event)
        join(view)
    assert codes == [0, 1]


@pytest.mark.medium
def test_an_opentelemetry_collector_is_sent_what_prometheus_scrapes() -> None:
    pytest.importorskip("opentelemetry.exporter.otlp.proto.http")
    with collector() as (url, requests):
        view = exported(asking(f"otlp={url}"), Path(), pytest.fail)
        for event in (*EVENTS[:-1], costing("east", "east-0"), EVENTS[-1]):
            view.handle(event)
        join(view)
    found = points(requests[-1])
    assert found["hierfl_round", "demo"] == 2
    assert found["hierfl_metric", "demo", "accuracy"] == 0.75
    assert found["hierfl_edge_devices", "demo", "east"] == 2
    assert found["hierfl_done", "demo"] == 1
    names = {name for name, *_ in found}
    assert names == {figure.name for figure in collect_exported_metrics(RunState(asking()))}
    counters = {
        metric.name: metric.sum.is_monotonic
        for scope in requests[-1].resource_metrics[0].scope_metrics
        for metric in scope.metrics
        if metric.WhichOneof("data") == "sum"
    }
    assert counters == {
        figure.name: True
        for figure in collect_exported_metrics(RunState(asking()))
        if figure.is_counter
    }


@pytest.mark.medium
@pytest.mark.parametrize("key", ["otlp", "mlflow", "wandb"])
def test_an_unreachable_server_is_reported_once_and_the_run_continues(
    key: str, hierfl: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("opentelemetry.exporter.otlp.proto.http" if key == "otlp" else key)
    monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    with socket.create_server(("127.0.0.1", 0)) as other:
        away = f"http://127.0.0.1:{other.getsockname()[1]}"
    monkeypatch.setenv("WANDB_BASE_URL", away)
    value = "garden" if key == "wandb" else away
    sets = [
        "runtime=memory",
        "data.dataset=digits",
        "model=mlp",
        "algorithm.rounds=3",
        f"metrics.{key}={value}",
    ]
    if key == "wandb":
        sys.modules["wandb"].teardown()  # it reads its environment once
        monkeypatch.setattr("hierfl.cloud.exporters.wandb.INIT_TIMEOUT_S", 1.0)
    done = hierfl("run", *(part for text in sets for part in ("--set", text)), "--out", "run")
    assert done.code == 0
    assert done.out.count(f"metrics.{key} failed: ") == 1, done.out
    assert "round 3/3" in done.out and "results: run" in done.out
    if key == "wandb":
        sys.modules["wandb"].teardown()
        assert [*Path("run/wandb").glob("offline-run-*")]


def join(state: RunState) -> None:
    """Close the views of a run, however long an exporter's library takes to begin."""
    state.close()
    view = state._views[-1]._view
    assert isinstance(view, BackgroundView)
    view._thread.join(60)
    assert not view._thread.is_alive()
