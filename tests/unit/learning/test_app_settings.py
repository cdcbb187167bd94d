"""How PyTorch is set up in a process that runs a Flower app."""

from __future__ import annotations

import pytest

SETUP = """
import importlib.util, os, sys
from hierfl.learning.runtime import torch_settings
from hierfl.process import core_shares
for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.pop(name, None)
torch_settings.count_usable_cores = core_shares.count_usable_cores = lambda: 8
core_shares.read_cpu_quota = lambda: float(sys.argv[1])
{before}
torch_settings.configure_torch_for_app()
"""


@pytest.mark.parametrize(
    ("quota", "before", "threads"),
    [("2.5", "", "2"), ("inf", "", "None"), ("1", "os.environ['OMP_NUM_THREADS'] = '5'", "5")],
)
def test_threads_follow_a_quota_without_an_import_of_torch(run_python, quota, before, threads):
    code = """
importlib.util.find_spec("torchvision")
print(os.environ.get("OMP_NUM_THREADS"), "torch" in sys.modules)
"""
    assert run_python(SETUP.format(before=before) + code, quota) == f"{threads} False"


@pytest.mark.slow(cases=None)
@pytest.mark.parametrize("before", ["", "import torch"])
def test_a_later_thread_can_import_torchvision_and_has_the_limit(run_python, before):
    code = """
from threading import Thread
def train():
    from torchvision.transforms import Normalize
    import torch
    print(Normalize(1, 2)(torch.zeros(1, 1, 1)).item(), torch.get_num_threads())
thread = Thread(target=train)
thread.start()
thread.join()
"""
    assert run_python(SETUP.format(before=before) + code, "1") == "-0.5 1"
