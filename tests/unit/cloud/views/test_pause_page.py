"""The page between two repeated runs."""

import json

from hierfl.cloud.views.page.endpoint import open_page_endpoint
from hierfl.cloud.views.page.server import serve_page_between_runs
from tests.unit.cloud.views.events import CONFIG, evaluated, finished
from tests.unit.cloud.views.page_client import events, get


def write_last_run(folder, **summary):
    files = {
        "config.yaml": CONFIG.to_yaml(),
        "summary.json": json.dumps(finished().summary.to_json() | summary),
        "metrics.jsonl": json.dumps(evaluated(1).metrics.to_json()),
        "report.html": "<p>the report",
        "model.safetensors": "the weights",
    }
    for name, text in files.items():
        (folder / name).write_text(text)


def test_the_page_has_the_last_result_and_its_files(tmp_path):
    write_last_run(tmp_path)
    endpoint = open_page_endpoint("127.0.0.1:0")
    url = f"http://{endpoint.address}/"
    with endpoint.listener, serve_page_between_runs(CONFIG, endpoint, tmp_path, "run 2"):
        now = next(events(f"{url}events"))[1]["now"]
        assert get(f"{url}model.safetensors") == (200, "the weights")
    assert now["notice"]["lines"] == ["The last run: accuracy 87.31%, loss 0.3456 after 10 rounds"]
    assert now["result"]["files"] == [
        f"Report: {tmp_path / 'report.html'}",
        f"Model: {tmp_path / 'model.safetensors'}",
    ]


def test_a_model_that_was_rejected_is_not_offered(tmp_path):
    write_last_run(tmp_path, worse_than_former={"metric": "accuracy", "former": 0.9, "new": 0.87})
    endpoint = open_page_endpoint("127.0.0.1:0")
    url = f"http://{endpoint.address}/"
    with endpoint.listener, serve_page_between_runs(CONFIG, endpoint, tmp_path, "run 2"):
        whole = next(events(f"{url}events"))[1]
        assert get(f"{url}model.safetensors")[0] == 404
    assert [name for _, name in whole["downloads"]] == ["report.html", "metrics.jsonl"]
    result = whole["now"]["result"]
    assert result["files"] == [f"Report: {tmp_path / 'report.html'}"] and not result["checksums"]
    assert "the last one, which stays" in result["warnings"][0]
