"""Runs on hosts leave no open file in the program that has started them."""

from __future__ import annotations

import gc
import os
import sys
from pathlib import Path

import pytest

import hierfl
from tests.support.waiting.events import wait_until
from tests.unit.deploy.ssh.trial_host import needs_root


@needs_root
@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_finished_failed_and_unreachable_runs(lab: Path, request) -> None:
    def run(out: str) -> None:
        hierfl.run("tree.yaml", out=out, hosts="hosts.yaml", progress=False)

    run("first")
    gc.disable()
    request.addfinalizer(gc.enable)
    before = len(os.listdir("/proc/self/fd"))
    run("finished")
    (lab / "fails-failed").touch()
    with pytest.raises(hierfl.HierflError, match="digits is missing"):
        run("failed")
    (lab / "off").touch()
    with pytest.raises(hierfl.HierflError, match="No route to host"):
        run("unreachable")
    wait_until(lambda: len(os.listdir("/proc/self/fd")) <= before)
