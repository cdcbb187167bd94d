"""The page between two repeated runs."""

import json

from hierfl.cloud.views.page.endpoint import open_page_endpoint
from hierfl.cloud.views.page.server import serve_page_between_runs
from tests.unit.cloud.views.events import CONFIG, evaluated, finished
from tests.unit.cloud.views.page_client import events, get


def test_the_page_has_the_last_result_and_its_files(tmp_path):
    files = {
        "config.yaml": CONFIG.to_yaml(),
        "summary.json": json.dumps(finished().summary.to_json()),
        "metrics.jsonl": json.dumps(evaluated(1).metrics.to_json()),
        "report.html": "<p>the report",
        "model.safetensors": "the weights",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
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
