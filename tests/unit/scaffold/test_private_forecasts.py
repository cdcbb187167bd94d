"""What `init --epsilon` writes for a forecast."""

from hierfl.scaffold.privacy_settings import adjust_training_to_noise


def test_the_model_has_no_option_that_was_computed_from_the_rows():
    values = {"model": {"forecaster": {"min_step": 0.3}}, "evaluate": {}, "data": {"window": 8}}
    assert adjust_training_to_noise(values)["model"] == "forecaster"
