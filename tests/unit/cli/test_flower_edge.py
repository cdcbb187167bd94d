"""The options of `hierfl flower edge`."""

import pytest

from tests.support.machines.ports import reserve_address


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--one-bit --edge-rounds 1", "--one-bit: --edge-rounds and"),
        ("--nodes-csv nodes.csv --edge-rounds 2", "make an edge one client"),
        ("--each-client --exact-array 0", "needs --compress or --one-bit"),
        ("--compress --edge-rounds 2", "make an edge one client"),
        ("--each-client --compress --one-bit", "cannot be combined"),
        ("--each-client --edge-rounds 2", "make an edge one client"),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(hierfl, options, problem):
    addresses = "--listen", reserve_address(), "--server", reserve_address()
    done = hierfl("flower", "edge", *addresses, *options.split())
    assert done.code and problem in done.err
