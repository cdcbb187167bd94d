"""`hierfl deploy fetch` brings results, and only results, and replaces none."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest

from hierfl.config import load_config
from hierfl.runs.descent import TracedModel
from hierfl.runs.device_models import choose_device_model
from hierfl.runs.model_choice import choose_model
from tests.unit.deploy.ssh.shelf import TREE, describe_model, hash_files, write_file
from tests.unit.run_folders import write_run

FETCH = ("deploy", "fetch", "tree.yaml", "--out", "out")
OUT = Path("out")


def read_models_in_use() -> set[str]:
    """Return the first letter of the models that `predict` and `start_from` take."""
    choice = choose_model(OUT, True)
    start = load_config(Path("tree.yaml"), ["start_from=out"]).start_from
    return {file.read_text().split()[-1][0] for file in (choice.folder / choice.file, start)}


def test_results_arrive_without_keys_data_and_state(shelf, hierfl, tmp_path) -> None:
    run = shelf.finish_run(7, describe_model("a"))
    wanted = {f"7/{name}" for name in hash_files(run)}
    for name in ("page.token", ".lock", "checkpoints/cloud.1.state", "best.json.part"):
        write_file(run / name, "private")
    (run / "link.csv").symlink_to(write_file(shelf.folder / "hub/state/data/log.csv", "private"))
    shelf.store_model("pi-1", "pi-1.model", describe_model("a"))
    shelf.begin_run(8)
    done = hierfl(*FETCH)
    assert done.code == 0 and "out has 1 run" in done.out
    assert hash_files(OUT).keys() - {".fetched.json", ".lock"} == wanted
    assert (OUT / "7/best.safetensors").read_bytes() == (run / "best.safetensors").read_bytes()
    assert load_config(OUT / "7/config.yaml").folder == tmp_path.resolve()
    assert read_models_in_use() == {"a"} and OUT.stat().st_mode & 0o077 == 0


def test_a_second_fetch_copies_only_what_is_new(shelf, hierfl) -> None:
    shelf.finish_run(1, describe_model("a"))
    hierfl(*FETCH)
    (OUT / "1/status.json").write_text("the owner's notes")
    assert "Nothing is new" in hierfl(*FETCH).out
    shutil.rmtree(shelf.runs / "1")  # `repeat.keep`
    count = len(hash_files(shelf.finish_run(2, describe_model("b", "a"))))
    assert f"Copied {count} new files" in hierfl(*FETCH).out
    assert (OUT / "1/status.json").read_text() == "the owner's notes"
    (OUT / "2/best.safetensors").unlink()
    assert "Copied 1 new file," in hierfl(*FETCH).out and read_models_in_use() == {"b"}


def test_an_unfinished_run_is_completed_later(shelf, hierfl) -> None:
    shelf.run_once_only()
    write_file(shelf.begin_run(".", 3) / "latest.safetensors", "so far")
    assert hierfl(*FETCH).code == 0 and (OUT / "1/latest.safetensors").exists()
    shelf.finish_run(".", describe_model("a"))
    assert "out has 1 run" in hierfl(*FETCH).out and read_models_in_use() == {"a"}


def test_the_loss_of_the_hub_loses_no_model(shelf, hierfl) -> None:
    shelf.finish_run(1, describe_model("a"))
    hierfl(*FETCH)
    first = hash_files(OUT / "1")
    shelf.store_model("pi-1", "pi-1.model", describe_model("c", "a", "b"))
    shelf.store_model("pi-2", "pi-2.model", describe_model("b", "a"))  # it has missed a night
    shelf.switch_off("hub")
    done = hierfl(*FETCH)
    assert done.code == 0 and "hub: error: cannot be reached" in done.err
    assert read_models_in_use() == {"c"}
    shelf.switch_off("pi-1")
    assert "Nothing is new" in hierfl(*FETCH).out and read_models_in_use() == {"c"}

    (shelf.folder / "hub/off").unlink()
    shutil.rmtree(shelf.runs)
    shelf.store_model("pi-2", "pi-2.model", describe_model("c", "a", "b"))
    assert hierfl(*FETCH).code == 0 and read_models_in_use() == {"c"}
    assert "b0000" in (OUT / "nodes/pi-2.model/model.safetensors").read_text()

    shelf.finish_run(1, describe_model("d", "a", "b", "c"))
    assert "The hub's run 1 is out/2" in hierfl(*FETCH).out
    assert read_models_in_use() == {"d"} and hash_files(OUT / "1") == first


def test_an_older_model_of_a_node_does_not_hide_the_last_run(shelf, hierfl) -> None:
    shelf.finish_run(2, describe_model("b", "a"))
    hierfl(*FETCH)
    shelf.store_model("pi-2", "pi-2.model", describe_model("a"))
    shelf.switch_off("hub")
    assert hierfl(*FETCH).code == 0 and read_models_in_use() == {"b"}


def test_a_kept_model_arrives_where_the_advice_says(shelf, hierfl) -> None:
    shelf.finish_run(1, describe_model("a"))
    kept = shelf.store_model("pi-2", "pi-2.kept-z0000000", describe_model("z", "y"))
    late = shelf.store_model("pi-1", "pi-1.model", describe_model("z", "y"))
    start = "--set start_from=results/nodes/pi-1.kept-z0000000"
    assert start in hierfl("deploy", "status", "tree.yaml").out
    assert start.replace("results", "out") in hierfl(*FETCH).out
    for name, source in (("pi-1", late), ("pi-2", kept)):
        weights = OUT / f"nodes/{name}.kept-z0000000/model.safetensors"
        assert weights.read_bytes() == (source / "model.safetensors").read_bytes()
        assert TracedModel.from_weights(weights).history.is_copy


def test_a_hub_that_has_started_from_scratch_is_noticed(shelf, hierfl) -> None:
    shelf.finish_run(2, describe_model("b", "a"))
    assert "warning" not in hierfl(*FETCH).out
    shutil.rmtree(shelf.runs)
    shelf.finish_run(1, describe_model("z"))
    assert (
        "that model: hierfl deploy tree.yaml --apply --set start_from=out/2" in hierfl(*FETCH).out
    )


def test_the_devices_own_models_go_with_their_run(shelf, hierfl) -> None:
    shelf.finish_run(1, describe_model("a"))
    write_file(shelf.finish_run(2, describe_model("b", "a")) / "config.yaml", TREE + "adapt: {}")
    own = shelf.store_model("pi-1", "pi-1.model", describe_model("b", "a"))
    shelf.store_model("pi-2", "pi-2.model", describe_model("a"))
    assert hierfl(*FETCH, "--set", "adapt={}").code == 0
    assert hash_files(choose_device_model(OUT, "pi-1").folder) == hash_files(own)
    assert [path.name for path in OUT.glob("*/checkpoints/*")] == ["pi-1.model"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("1/summary.json", "{}"),
        (".fetched.json", '{"federation": "other"}'),
        (".fetched.json", "{"),
    ],
)
def test_a_folder_with_other_results_is_refused(shelf, hierfl, name, content) -> None:
    shelf.finish_run(1, describe_model("a"))
    write_file(OUT / name, content)
    done = hierfl(*FETCH)
    assert done.code == 2 and "Give a new folder" in done.err and [*hash_files(OUT)] == [name]


def test_without_results_nothing_is_written(shelf, hierfl) -> None:
    done = hierfl(*FETCH)
    assert done.code == 1 and "no machine has a result yet" in done.err and not OUT.exists()


def test_the_files_of_a_server_app_arrive_without_its_data(shelf, hierfl) -> None:
    app = Path(__file__).parents[4] / "examples/flower-app"
    tree = TREE.replace("model: mlp\ndata: {dataset: digits}", f"app: {{path: {app}}}")
    Path("tree.yaml").write_text(tree)
    shelf.begin_run(".", 3)  # it has failed after saving
    for name in ("final model.pt", "data/rows.csv"):
        write_file(shelf.folder / "hub/state/work/cloud" / name, name)
    assert hierfl(*FETCH).code == 0
    assert [*hash_files(OUT / "1/app-files")] == ["final model.pt"]


def test_report_takes_the_folder(shelf, hierfl) -> None:
    for number in (1, 2):
        write_run(shelf.runs / str(number), [0.5, 0.8 + number / 100])
    hierfl(*FETCH)
    assert hierfl("report", OUT).code == 0
    report = (OUT / "report.html").read_text()
    assert "81.0" in report and "82.0" in report
    assert hierfl(*FETCH).code == 0


@pytest.mark.parametrize("name", ["my results", "a: b #c", "2027", "[x]", "~x", "-x", "it's", "no"])
def test_the_printed_commands_work_whatever_the_folder_is_called(shelf, hierfl, name) -> None:
    shelf.finish_run(1, describe_model("a"))
    text = hierfl("deploy", "fetch", "tree.yaml", f"--out=./{name}").out
    commands = {
        words[0]: words
        for line in text.splitlines()
        if ": hierfl " in line
        for words in [shlex.split(line.partition(": hierfl ")[2])]
    }
    start = load_config(Path("tree.yaml"), commands["deploy"][-1:]).start_from
    assert start.resolve() == Path(name, "1/best.safetensors").resolve()
    assert Path(commands["report"][1]).samefile(name) and commands["report"][1][0] != "-"


def test_the_advised_folder_can_be_fetched_into(shelf, hierfl) -> None:
    shelf.finish_run(1, describe_model("a"))
    write_file(Path("results/thesis.tex"), "")
    advice = hierfl("deploy", "remove", "tree.yaml").out.split("results here: hierfl ")[1]
    assert hierfl(*advice.splitlines()[0].split()).code == 0 and Path("results-2/1").is_dir()


def test_no_name_from_a_machine_leads_out_of_the_folder(shelf, hierfl) -> None:
    for name in ("pi-1.model", r"pi-1.kept-a\..\..\..\x", r"a\..\..\..\x.model", "pi-9.model"):
        shelf.store_model("pi-1", name, describe_model("a"))
    assert hierfl(*FETCH).code == 0
    assert [path.name for path in (OUT / "nodes").iterdir()] == ["pi-1.model"]
