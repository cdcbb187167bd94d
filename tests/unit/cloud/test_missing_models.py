"""The warning on devices that lack the final model."""

from hierfl.cloud.missing_models import describe_missing_models
from hierfl.config import make_config


def test_only_devices_are_named_and_no_spare_name_that_was_never_used():
    config = make_config({"edges": [{"name": "east", "devices": 4, "least": 1}]})
    lacking = ["east", "east-0", "east-2", "east-3"]
    warning = describe_missing_models(config, lacking, {"east-0": 5, "east-2": 4, "east-3": 5}, 5)
    assert warning.startswith("east-0, east-2 had not received the final model")
    assert describe_missing_models(config, ["east", "east-3"], {"east-3": 5}, 5) == ""
