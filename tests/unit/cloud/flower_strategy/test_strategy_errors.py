"""An exception of a strategy becomes an error that shows the user's own line."""

import json

import pytest

from hierfl.cloud.flower_strategy.errors import report_strategy_errors
from hierfl.errors import ConfigError, DataError


def define_caller(package, folder, callee):
    """Return a function of `package` in `folder`, which calls `callee` with an empty string."""
    code = compile("lambda *_: callee('')", f"/{folder}/{package}.py", "eval")
    return eval(code, {"__name__": package, "callee": callee})


@pytest.mark.parametrize("error", [ValueError("no"), SystemExit("no")])
def test_the_error_has_the_action_the_line_and_the_hint(error):
    with pytest.raises(ConfigError) as raised, report_strategy_errors("mixing", "Stir."):
        raise error
    expected = ["cloud.strategy", f"mixing failed: {type(error).__name__}: no", __file__]
    assert all(part in str(raised.value) for part in [*expected, "raise error"])
    assert raised.value.hint == "Stir."
    assert raised.value.__cause__ is error


@pytest.mark.parametrize("error", [DataError("no rows"), KeyboardInterrupt()])
def test_our_own_errors_and_interrupts_pass(error):
    with pytest.raises(type(error)) as raised, report_strategy_errors("mixing"):
        raise error
    assert raised.value is error


@pytest.mark.parametrize(
    ("outer", "inner", "shown"),
    [
        (("mine", "home"), ("utils", "home"), "utils"),
        (("mine", "home"), ("scipy", "site-packages"), "mine"),
        (("mine", "home"), ("numpy", "home"), "mine"),
        (("mine", "site-packages"), ("scipy", "dist-packages"), "mine"),
        (("flwr", "site-packages"), ("mine", "site-packages"), "mine"),
        (("flwr", "site-packages"), ("numpy", "site-packages"), "decoder"),
    ],
)
def test_the_users_last_line_is_shown_or_else_the_last_of_all(outer, inner, shown):
    # As a decorator, it keeps this file out of the traceback.
    call = report_strategy_errors("mixing")(
        define_caller(*outer, define_caller(*inner, json.loads))
    )
    with pytest.raises(ConfigError, match=rf'{shown}\.py", line'):
        call()
