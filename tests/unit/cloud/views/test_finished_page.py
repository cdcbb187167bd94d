"""The page behind a published port, and the page that stays after a run."""

import json
from dataclasses import replace

import pytest

from hierfl.cloud.views.page.endpoint import open_page_endpoint
from hierfl.cloud.views.page.server import serve_finished_page
from hierfl.config import load_config
from hierfl.errors import ConfigError
from hierfl.records.metrics import Worst
from tests.unit.cloud.views.events import evaluated, finished
from tests.unit.cloud.views.page_client import events, get

SUMMARY = replace(finished().summary, worst=Worst("accuracy", 0.5, "east"))
NODE = {"name": "east-7", "state": "attached", "since": 0, "why": ""}
STATUS = {"name": "x", "training": True, "round": 10, "rounds": 10, "figures": "", "written": 0}
STATUS["edges"] = [NODE | {"name": "east", "devices": [NODE]}]
SHA256_OF_ABC = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"  # FIPS 180-2


@pytest.fixture
def run_folder(tmp_path):
    files = {
        "config.yaml": "edges: [{name: east, devices: 9, least: 1}]",
        "summary.json": json.dumps(SUMMARY.to_json()),
        "metrics.jsonl": json.dumps(evaluated(1).metrics.to_json()),
        "events.jsonl": '{"wall_s": 3.0, "node": "east-7", "what": "is here", "bad": false}',
        "status.json": json.dumps(STATUS),
        "report.html": "<p>the report",
        "model.safetensors": "abc",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    return tmp_path


def show(folder, published_at):
    """Return the context of the page, and the URL of its socket."""
    endpoint = open_page_endpoint("127.0.0.1:0", published_at)
    config = load_config(folder / "config.yaml")
    return serve_finished_page(config, endpoint, folder), f"http://{endpoint.address}/"


def test_the_page_of_a_finished_run_has_result_report_and_model(run_folder, capsys):
    page, url = show(run_folder, "127.0.0.1:8080")
    with page:
        assert capsys.readouterr().out == "page: http://localhost:8080/\n"
        _, whole = next(events(f"{url}events"))
        assert get(f"{url}report.html") == (200, "<p>the report")
        assert get(f"{url}model.safetensors") == (200, "abc")
        assert get(f"{url}config.yaml")[0] == 404
        assert get(url, Host="localhost:8080")[0] == 200
        assert get(f"{url}model.safetensors", Host="elsewhere.example")[0] == 400
    now = whole["now"]
    assert (now["phase"], now["round"], now["seconds"]) == ("done", 10, 83.4)
    assert SUMMARY.model_sha256 in now["result"]["text"]
    assert now["steps_per_s"] == SUMMARY.steps_per_s > 0
    assert now["result"]["checksums"] == [f"SHA-256 of model.safetensors: {SHA256_OF_ABC}"]
    assert [device["name"] for device in now["edges"][0]["devices"]] == ["east-7"]
    assert [event["text"] for event in whole["events"]] == ["is here", "the run is done"]
    assert "report.html" in json.dumps(whole["downloads"])
    assert "best" not in json.dumps(whole["downloads"])


@pytest.mark.parametrize(("host", "shown"), [("0.0.0.0", "localhost"), ("192.0.2.1", "192.0.2.1")])
def test_a_page_that_is_published_to_others_needs_its_token(run_folder, capsys, host, shown):
    page, url = show(run_folder, f"{host}:81")
    with page:
        address, query = capsys.readouterr().out.strip().split("?")
        assert address == f"page: http://{shown}:81/"
        for route in ("", "report.html", "model.safetensors"):
            assert get(f"{url}{route}")[0] == 403
            assert get(f"{url}{route}?{query}")[0] == 200


def test_a_damaged_summary_does_not_end_the_cloud(run_folder, caplog):
    (run_folder / "summary.json").write_text(json.dumps({"bytes": SUMMARY.bytes}))
    page, _ = show(run_folder, None)
    with page:
        assert "summary.json is incomplete" in caplog.text


def test_the_published_address_needs_a_port():
    with pytest.raises(ConfigError, match="--published-at localhost: should be host:port"):
        open_page_endpoint("127.0.0.1:0", "localhost")
