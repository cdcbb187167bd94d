"""A GPU that the driver reports, but that the installed PyTorch cannot use."""

from __future__ import annotations

import pytest
import torch

from hierfl.apps import processes
from hierfl.config import load_config
from hierfl.deploy.doctor.workload import check_compute_devices
from hierfl.errors import ConfigError, RunFailed
from hierfl.learning.runtime import compute_device
from hierfl.learning.runtime.compute_device import select_compute_device, try_computing_on
from hierfl.process.log_throttle import WARNED_IN_PROCESS
from hierfl.process.manager import ProcessSpec

AUTO = load_config(None, ["device=auto"])
CUDA = load_config(None, ["device=cuda"])

NO_KERNEL = "CUDA error: no kernel image is available for execution on the device"


@pytest.fixture(autouse=True)
def one_reported_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    yield
    compute_device.find_gpu_problem.cache_clear()
    WARNED_IN_PROCESS.clear()


def answer_probes(monkeypatch, answer):
    """Replace the child process; return the list of the devices that it is asked to try."""
    tried = []
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    monkeypatch.setattr(
        compute_device, "run_in_subprocess", lambda _, name: tried.append(name) or answer
    )
    return tried


def test_auto_falls_back_with_one_line_and_one_probe(monkeypatch, caplog):
    tried = answer_probes(monkeypatch, NO_KERNEL)
    assert {select_compute_device(AUTO, name).type for name in AUTO.tree.devices} == {"cpu"}
    (line,) = caplog.text.splitlines()
    assert "the CPU is used" in line and NO_KERNEL in line
    assert tried == ["cuda:0"]


def test_doctor_warns_of_the_fallback_and_fails_for_cuda(monkeypatch):
    answer_probes(monkeypatch, NO_KERNEL)
    for config, severity in [(AUTO, "warning"), (CUDA, "failure")]:
        finding = check_compute_devices(config, ["east-0"])
        assert finding.severity == severity and NO_KERNEL in finding.text


@pytest.mark.parametrize(
    ("problem", "error"), [(NO_KERNEL, ConfigError), ("CUDA error: out of memory", RunFailed)]
)
def test_only_a_busy_gpu_is_worth_a_restart(monkeypatch, problem, error):
    answer_probes(monkeypatch, problem)
    with pytest.raises(error, match=f"east-0 cannot use cuda .*{problem}"):
        select_compute_device(CUDA, "east-0")
    assert check_compute_devices(CUDA, ["east-0"]).severity == "failure"


def test_the_cpu_needs_no_probe_and_auto_never_takes_mps(monkeypatch):
    tried = answer_probes(monkeypatch, "")
    assert select_compute_device(load_config(None), "east-0").type == "cpu"
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    assert select_compute_device(AUTO, "east-0").type == "cpu"
    assert not tried


def test_the_probe_computes_a_value():
    assert try_computing_on("cpu") == ""
    assert "nowhere" in try_computing_on("nowhere")


@pytest.mark.slow
@pytest.mark.skipif(torch.backends.cuda.is_built(), reason="needs a PyTorch without CUDA")
def test_a_real_child_process_finds_the_problem(caplog):
    assert select_compute_device(AUTO, "east-0").type == "cpu"
    assert "Torch not compiled with CUDA enabled" in caplog.text


def test_a_flower_app_gets_pytorchs_own_answer(tmp_path, monkeypatch):
    """With this variable, `torch.cuda.is_available()` is true even if the driver is too old."""
    variable = "PYTORCH_NVML_BASED_CUDA_CHECK"
    monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(processes, "PRELOADED_MODULES", ["json"])
    (tmp_path / "app.py").write_text(f"import os; print(os.environ.get('{variable}'))")
    with processes.create_app_processes(1) as manager:
        manager.start(ProcessSpec("device", "a", [str(tmp_path / "app.py")], tmp_path / "log"))
        assert manager.wait_for_next_exit().exit_code == 0
    assert (tmp_path / "log").read_text().strip() == "None"
