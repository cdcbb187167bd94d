"""`hierfl init --metered` learns as well as the vote at every step, with far less payload."""

from __future__ import annotations

import pytest

from hierfl import run
from tests.unit.conftest import Run


@pytest.mark.medium
@pytest.mark.parametrize("options", [[], ["--privacy", "secure-sum"]], ids=["open", "secure-sum"])
def test_the_same_accuracy_needs_a_tenth_of_the_payload(hierfl: Run, options: list[str]) -> None:
    results = []
    for name, more in {"vote": [], "metered": ["--metered"]}.items():
        assert hierfl("init", name, "--data", "digits", *options, *more).code == 0
        results.append(
            run(f"{name}/topology.yaml", runtime="memory", out=f"{name}/run", progress=False)
        )
    vote, metered = (result.bytes["device_up"] + result.bytes["device_down"] for result in results)
    assert metered < vote / 10
    assert results[1].summary["accuracy"] > results[0].summary["accuracy"] - 0.02


def test_validate_estimates_a_month(hierfl: Run) -> None:
    assert hierfl("init", "garden", "--metered").code == 0
    said = " ".join(
        hierfl("validate", "garden/topology.yaml", "--set", "repeat.every=12h").out.split()
    )
    assert "ef-fedavg" in said and "MB a month on a device's link: 60 runs of" in said


@pytest.mark.parametrize("options", [["--boards"], ["--epsilon=4", "--privacy=sign-dp"]])
def test_what_has_no_local_steps_is_refused_by_name(hierfl: Run, options: list[str]) -> None:
    result = hierfl("init", "garden", "--metered", *options)
    assert result.code == 2 and options[0].partition("=")[0] in result.err
