"""What `hierfl doctor` says on Raspberry Pis."""

from __future__ import annotations

import socket
import sys

import pytest

from hierfl.config import make_config
from hierfl.deploy.doctor import main, network

TOPOLOGY = {"edges": [{"name": "hall", "devices": ["pi"]}]}


def find(subject, node):
    findings = main.run_checks(make_config(TOPOLOGY), node)
    return next(finding for finding in findings if finding.subject == subject)


@pytest.mark.medium
@pytest.mark.parametrize(("mib", "severity"), [(416, "warning"), (906, "ok")])
def test_the_parents_on_a_machine_count_too(monkeypatch, mib, severity):
    monkeypatch.setattr(main, "_check_workload", lambda *_: ())
    monkeypatch.setattr(main, "read_total_memory", lambda: mib << 20)
    finding = find("size of this machine", "pi")
    assert finding.severity == severity
    assert "cloud, hall" in finding.text


@pytest.mark.medium
def test_an_edge_needs_no_pytorch(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    assert find("torch", "hall").severity == "ok"


@pytest.mark.parametrize("comment", ["", "# 'manage_etc_hosts' is True"])
def test_advice_on_the_hosts_file_outlasts_a_boot(monkeypatch, tmp_path, comment):
    monkeypatch.setattr(network, "HOSTS_FILE", tmp_path / "hosts")
    network.HOSTS_FILE.write_text(f"{comment}\n127.0.1.1 pi\n")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("127.0.1.1", 0))])
    line = network.check_host_name("pi", listens=True).format_line()
    assert ("/etc/cloud/templates" in line) == bool(comment)
