"""One experiment has one version of the user's code, and repeats the runs that have another."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from hierfl.code_copy import freeze_user_code
from hierfl.config import load_config
from hierfl.errors import RunFailed
from hierfl.experiments.code_versions import exclude_stale_runs
from hierfl.experiments.comparison import compare
from hierfl.experiments.equal_time import plan_timed_trials
from hierfl.experiments.reference_rows import REFERENCES_FORMAT, summarize_reference
from hierfl.experiments.stale_runs import move_stale_results_aside
from hierfl.experiments.table import ExperimentTable, build_sweep_table
from hierfl.experiments.trial_code import share_code_copy, warn_of_saved_files
from hierfl.experiments.trials import ExperimentTrial, make_trial, run_trials
from hierfl.loader import import_object
from hierfl.process.manager import ProcessManager
from hierfl.runs.code_record import describe_code_change, hash_user_sources, record_code
from hierfl.runs.folder import claim_run_folder
from hierfl.shipping.project_files import list_project_files
from tests.support.suite.expected_warnings import NO_BETTER_THAN_BASELINE, allow_warnings
from tests.unit.conftest import Run
from tests.unit.run_folders import write_run

NETWORK = """
from torch import nn
from edited_width import WIDTH

def build():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, WIDTH), nn.Linear(WIDTH, 10))
"""
OVERRIDES = ["model=edited_net:build", "data.dataset=digits", "edges=[{name: e, devices: 1}]"]


@pytest.fixture(autouse=True)
def _project(tree: Path) -> Iterator[None]:
    Path("edited_net.py").write_text(NETWORK)
    set_width(4)
    yield
    for name in ("edited_net", "edited_width"):
        sys.modules.pop(name, None)


def set_width(width: int) -> None:
    Path("edited_width.py").write_text(f"WIDTH = {width}\n")


def plan_trial(seed: int, lr: str = "0.1", runtime: str = "memory") -> ExperimentTrial:
    overrides = [*OVERRIDES, f"seed={seed}", f"runtime={runtime}"]
    setting = {"seed": str(seed), "lr": lr}
    return make_trial(Path("tree.yaml"), overrides, Path("out", f"{lr}-{seed}"), setting)


def store_run(seed: int, lr: str = "0.1") -> ExperimentTrial:
    trial = plan_trial(seed, lr)
    finished = write_run(Path(trial.folder.name), [seed / 4])
    with claim_run_folder(trial.config, trial.folder):
        (finished / "summary.json").rename(trial.folder / "summary.json")
        os.utime(trial.folder / "summary.json", (seed, seed))
    return trial


def build_table(*trials: ExperimentTrial) -> ExperimentTable:
    return build_sweep_table(exclude_stale_runs(trials))


def test_seeds_with_different_code_are_named_and_not_averaged() -> None:
    first = store_run(1)
    set_width(2)
    table = build_table(first, store_run(2))
    assert table.json_content[0]["accuracy"] == {"mean": None, "std": None, "of_seeds": [None, 0.5]}
    assert "has changed since the run (edited_width.py)" in table.failed["0.1-1"]


def write_settings(text: str) -> None:
    Path("edited_width").mkdir(exist_ok=True)
    Path("edited_width/__init__.py").write_text("WIDTH = 4")
    Path("edited_width/sizes.json").write_text(text)


def test_seeds_with_different_settings_are_not_averaged(capsys: pytest.CaptureFixture[str]) -> None:
    write_settings("32")
    os.utime("edited_width/sizes.json", (1, 1))
    with freeze_user_code(), warn_of_saved_files([plan_trial(1).config]):
        first = store_run(1)
        write_settings("1")
        assert "(edited_width/sizes.json)" in build_table(first, store_run(2)).failed["0.1-1"]
    assert "edited_width/sizes.json changed during" in capsys.readouterr().err


def test_edited_settings_of_a_flat_project_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    Path("configs").mkdir()
    files = {"sizes.json": "32", "configs/net.yaml": "a: 1", "other.yaml": "edges: [{devices: 2}]"}
    for name, text in files.items():
        Path(name).write_text(text)
        os.utime(name, (1, 1))
    with warn_of_saved_files([plan_trial(1).config]):
        for name in files:
            Path(name).touch()
    assert "warning: configs/net.yaml, sizes.json changed during" in capsys.readouterr().err


def test_a_record_without_settings_matches_unchanged_code() -> None:
    write_settings("32")
    first = store_run(1)
    record = json.loads((first.folder / "code.json").read_text())
    del record["files"]["edited_width/sizes.json"]  # as 0.7.0 wrote it
    (first.folder / "code.json").write_text(json.dumps(record))
    assert build_table(first, store_run(2)).records[0]["accuracy"] == 0.375


def test_the_copy_for_hosts_and_its_record_are_of_one_moment() -> None:
    write_settings("32")
    config = plan_trial(1).config
    with freeze_user_code():
        files, hashes = list_project_files(config).read_files(), hash_user_sources(config)
        write_settings("1")
        Path("edited_width/new notes.txt").touch()
        assert hash_user_sources(config) == hashes
        Path("edited_width/sizes.json").unlink()
        assert list_project_files(config).read_files() == files


def test_a_row_of_former_code_has_no_score() -> None:
    first = store_run(1)
    set_width(2)
    table = build_table(first, store_run(1, lr="0.2"))
    assert [record["accuracy"] for record in table.records] == [None, 0.25]
    assert [*table.failed] == ["0.1-1"]
    with pytest.raises(RunFailed, match=r"edited_width\.py changed during this command"):
        build_table(first)


def test_the_references_of_a_failed_run_are_not_shown_after_an_edit() -> None:
    trial = store_run(1)
    (trial.folder / "summary.json").unlink()
    references = {"alone": {}, "pooled": {"accuracy": 0.5}, "format": REFERENCES_FORMAT}
    (trial.folder / "references.json").write_text(json.dumps(references))
    assert summarize_reference([trial], "pooled", "accuracy")["mean"] == 0.5
    set_width(2)
    assert summarize_reference(exclude_stale_runs([trial]), "pooled", "accuracy")["mean"] is None


def test_all_files_of_a_stale_run_are_kept(capsys: pytest.CaptureFixture[str]) -> None:
    trial = store_run(1)
    (trial.folder / "logs").mkdir(exist_ok=True)
    for name in ("logs/run.log", "references.json", "model.safetensors", "hosts.json"):
        (trial.folder / name).write_text(name)
    files = [path for path in trial.folder.rglob("[!.]*") if path.is_file()]
    contents = {path.relative_to(trial.folder): path.read_bytes() for path in files}
    assert trial.is_done and not move_stale_results_aside(trial.config, trial.folder)
    set_width(2)
    assert not trial.is_done and move_stale_results_aside(trial.config, trial.folder)
    earlier = trial.folder / "earlier-1"
    assert {name: (earlier / name).read_bytes() for name in contents} == contents
    assert f"edited_width.py; the former results are kept in {earlier}" in capsys.readouterr().err
    assert not trial.read_summary() and not (trial.folder / "references.json").exists()
    assert not move_stale_results_aside(trial.config, trial.folder)


def test_rounds_are_fitted_to_the_time_again_after_an_edit() -> None:
    def plan(folder: Path, changes: Mapping[str, Sequence[str]]) -> list[ExperimentTrial]:
        return [
            make_trial(Path("tree.yaml"), [*OVERRIDES, *sets], folder / name, {"algorithm": name})
            for name, sets in changes.items()
        ]

    def run_pilots(trials: Sequence[ExperimentTrial], round_s: int) -> None:
        for trial in trials:
            move_stale_results_aside(trial.config, trial.folder)
            accuracies = [0.5] * trial.config.algorithm.rounds
            made = write_run(Path(f"made-{next(numbers)}"), accuracies, f"seed={round_s}")
            with claim_run_folder(trial.config, trial.folder):
                for name in ("summary.json", "metrics.jsonl"):
                    (made / name).rename(trial.folder / name)

    def fit_rounds(round_s: int) -> int:
        run = partial(run_pilots, round_s=round_s)
        (trial,) = plan_timed_trials(20, ["a"], Path("out"), plan, run)
        assert trial.is_done
        return trial.config.algorithm.rounds

    numbers = count()
    assert [fit_rounds(1), fit_rounds(2)] == [20, 20]
    set_width(2)
    assert fit_rounds(2) == 10
    assert json.loads(Path("out/a/earlier-1/summary.json").read_text())["rounds"] == 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "run"),
    [
        ("compare --algorithms ef-lion --seeds 1 --splits iid", "ef-lion-iid-1"),
        ("sweep --grid seed=1", "run"),
        ("tune --algorithm ef-lion --grid algorithm.lr=0.01", "rounds-2/algorithm.lr=0.01"),
    ],
)
def test_each_command_repeats_a_run_once_after_an_edit(hierfl: Run, command: str, run: str) -> None:
    sets = [word for text in OVERRIDES for word in ("--set", text)]
    for width in (4, 2, 2):
        set_width(width)
        done = hierfl(*command.split(), "tree.yaml", *sets, "--out", "out")
        assert done.code == 0, done.err
    summaries = sorted(Path("out", run).rglob("summary.json"))
    assert [json.loads(file.read_text())["parameters"] for file in summaries] == [310, 160]
    assert "starts again" not in done.err


@pytest.mark.slow
@allow_warnings(NO_BETTER_THAN_BASELINE)
def test_references_in_a_notebook_have_the_edited_code() -> None:
    leave_mark = "import os\nos.makedirs(f'imported-{WIDTH}-{os.getpid()}', exist_ok=True)"
    Path("edited_net.py").write_text(NETWORK + leave_mark)
    topology = load_config(Path("tree.yaml"), OVERRIDES)
    assert import_object("edited_net:WIDTH", "model") == 4
    set_width(2)
    compare(topology, algorithms="ef-lion", seeds=1, out="out", references=True, progress=False)
    assert Path(f"imported-2-{os.getpid()}").exists()
    assert import_object("edited_net:WIDTH", "model") == 4


def test_runs_of_different_releases_are_named() -> None:
    trials = [store_run(1), store_run(1, lr="0.2")]
    assert "releases" not in " ".join(build_table(*trials).notes)
    file = trials[0].folder / "config.yaml"
    file.write_text(re.sub("(?m)^release: .*", "release: 0.6.0", file.read_text()))
    assert "hierfl 0.6.0: 0.1-1." in build_table(*trials).notes


def test_a_run_without_a_record_counts() -> None:
    first = store_run(1)
    (first.folder / "code.json").unlink()
    assert record_code(first.config, first.folder, resumes=True) == []
    set_width(2)
    table = build_table(first, store_run(2))
    assert table.records[0]["accuracy"] == 0.375
    assert "Without a record of their code, so never repeated after an edit: 0.1-1." in table.notes


def test_other_line_ends_are_the_same_code() -> None:
    trial = store_run(1)
    Path("edited_width.py").write_bytes(b"WIDTH = 4\r\n\r\n")
    assert describe_code_change(trial.config, trial.folder) == ""


def test_a_run_that_resumes_with_other_code_warns_and_is_not_averaged() -> None:
    trial = store_run(1)
    set_width(2)
    assert "(edited_width.py)" in record_code(trial.config, trial.folder, resumes=True)[0]
    assert [*build_table(trial, store_run(2)).failed] == ["0.1-1"]


def test_an_apps_code_is_its_settings_and_packages_but_not_its_output() -> None:
    Path("app/pkg").mkdir(parents=True)
    Path("app/pyproject.toml").write_text('[tool.flwr.app.components]\nserverapp = "pkg.s:app"')
    for name in ("pkg/__init__.py", "pkg/s.py", "pkg/plugin.py", "plot.py", "final.pt"):
        Path("app", name).touch()
    Path("app.yaml").write_text("app: {path: app}\nedges: [{name: e, devices: 1}]")
    files = hash_user_sources(load_config(Path("app.yaml")))
    assert [*files] == ["pkg/__init__.py", "pkg/plugin.py", "pkg/s.py", "pyproject.toml"]


def test_a_copied_module_is_imported_under_its_own_path() -> None:
    with freeze_user_code():
        hash_user_sources(plan_trial(1).config)
        set_width(2)
        assert import_object("edited_net:WIDTH", "model") == 4
        assert Path("edited_net.py").samefile(import_object("edited_net:__file__", "model"))


def test_a_requeued_job_keeps_its_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    trial = plan_trial(1)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with pytest.raises(KeyboardInterrupt), share_code_copy({trial.folder: trial.config}):
        raise KeyboardInterrupt
    set_width(2)
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    with share_code_copy({trial.folder: trial.config}):
        assert list_project_files(trial.config).read_files()["edited_width.py"] == b"WIDTH = 4\n"
    assert not [*Path("out").iterdir()]


@pytest.mark.slow
def test_an_edit_does_not_reach_the_later_trials_of_a_command() -> None:
    trials = [plan_trial(1), plan_trial(2), plan_trial(3, runtime="process")]
    with freeze_user_code(), ProcessManager() as processes:
        for _ in run_trials(trials, 1, processes):
            set_width(2)
        assert not build_table(*trials).failed
    assert [trial.read_summary().parameters for trial in trials] == [65 * 4 + 5 * 10] * 3


@pytest.mark.slow
def test_an_unfinished_trial_of_other_code_starts_again(capsys: pytest.CaptureFixture[str]) -> None:
    trial = plan_trial(1, runtime="process")
    with ProcessManager() as processes:
        list(run_trials([trial], 1, processes))
        (trial.folder / "summary.json").unlink()
        set_width(2)
        list(run_trials([trial], 1, processes))
    assert "0.1-1 starts again, since its code has changed: edited_w" in capsys.readouterr().err
    assert trial.read_summary().parameters == 65 * 2 + 3 * 10


@pytest.mark.parametrize(
    ("layout", "old", "new"),
    [
        ("edited_width.py", "edited_net.py", "other.py"),
        ("edited_width.py", "edited_width.py", "other.py"),
        ("edited_width.py", "edited_width.py", "edited_width/__init__.py"),
        ("edited_width/__init__.py", "edited_width", "other"),
    ],
)
def test_a_module_that_is_renamed_comes_from_the_copy(layout, old, new) -> None:
    os.renames("edited_width.py", layout)
    config = plan_trial(1).config
    with freeze_user_code():
        hashes = hash_user_sources(config)
        Path(layout).write_text("WIDTH = 9")
        os.renames(old, new)
        assert import_object("edited_net:build", "model")()[1].out_features == 4
        assert hash_user_sources(config) == hashes
        assert list_project_files(config).read_files().keys() == hashes.keys()
